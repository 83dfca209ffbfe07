//! `certificates`: issues the certificates that `[security]` requires, from the cluster's own CA, and revokes them.

pub(crate) mod revoke;

use std::io::Write;
use std::path::{Path, PathBuf};

use issuer::{Issuer, Subject};
use serde_json::json;

use super::output::Output;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl security certificates db-1 db-2 db-3          three nodes
  ferrite ctl security certificates --client admin,shop     two clients
  ferrite ctl security certificates db-4=db-4.example.com,10.0.0.4
  ferrite ctl security certificates --days 90 db-1          renew db-1, without a restart
  ferrite ctl security certificates revoke leaked.pem       lock out one certificate

docs/operate/secure.md explains how to install the files.";

/// Create server and client certificates, or revoke them.
///
/// Creating them needs no cluster. The first call also creates a CA. Its key, `ca.key`, can grant anyone access: do
/// not copy it to the servers.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, subcommand_negates_reqs = true, disable_help_subcommand = true)]
pub struct CertificatesArgs {
    /// Directory for the certificates and the CA.
    #[arg(long, value_name = "DIR", default_value = "certificates")]
    dir: PathBuf,
    /// Validity in days.
    #[arg(long, value_name = "NUMBER", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// The common names of people and applications, whose certificates are not valid for a server.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = Subject::parse_client)]
    client: Vec<Subject>,
    /// The host names of nodes. Add a node's other names and IP addresses after `=`. A renewed certificate keeps its kind.
    #[arg(required_unless_present = "client", value_name = "NAME[=HOST,...]")]
    names: Vec<Subject>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    Revoke(revoke::RevokeArgs),
    /// List the revoked certificates.
    Revoked,
}

/// Runs `certificates`.
pub async fn run(args: &crate::Args, out: &mut Output<impl Write>, certificates: &CertificatesArgs) -> anyhow::Result<bool> {
    match &certificates.action {
        None => issue(out, certificates),
        Some(Action::Revoke(revocation)) => revoke::run(args, out, revocation, &certificates.dir).await,
        Some(Action::Revoked) => revoke::list(args, out).await,
    }
}

fn issue(out: &mut Output<impl Write>, args: &CertificatesArgs) -> anyhow::Result<bool> {
    let issuer = open_or_create(&args.dir)?;
    let mut rows = Vec::new();
    for subject in args.names.iter().chain(&args.client) {
        let (files, hosts) = issuer.issue(subject, args.days)?;
        rows.push(vec![
            ("name", json!(subject.name)),
            ("hosts", json!(hosts)),
            ("ca_path", json!(files.ca)),
            ("cert_path", json!(files.cert)),
            ("key_path", json!(files.key)),
        ]);
    }
    out.table(rows)?;
    Ok(true)
}

fn open_or_create(dir: &Path) -> anyhow::Result<Issuer> {
    if let Some(known) = Issuer::open(dir)? {
        return Ok(known);
    }
    let made = Issuer::create(dir)?;
    eprintln!(
        "created a CA in {}; use it for all certificates of this cluster, and do not copy ca.key to the servers",
        dir.display()
    );
    Ok(made)
}
