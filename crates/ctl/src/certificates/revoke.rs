//! `certificates revoke` and `certificates revoked`.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base::WallTime;
use net::revoked::certificate_of;
use proto::ferrite_tenant::{Certificate, Revocation};
use recovery::Connections;
use serde_json::{Value, json};
use tls::{Credential, NodeCertificate, Pem};

use crate::Args;
use crate::output::{Output, precise_time};
use crate::tenants::Link;

/// The start of the year 2000. A certificate that does not record its time of issue states an earlier one.
const DATED_FROM_MS: u64 = 946_684_800_000;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl security certificates revoke leaked.profile                       one certificate
  ferrite ctl security certificates revoke --name ada                           all of ada's
  ferrite ctl security certificates revoke --name admin --keep admin.profile    earlier ones

For a tenant, use `ferrite ctl tenant replace`. See docs/operate/leaked-certificate.md.";

/// Lock out certificates permanently, and close their connections. Exit code 1 if a node has not confirmed it, or if
/// another cluster is the primary.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct RevokeArgs {
    /// The certificate, or a profile that contains it.
    #[arg(required_unless_present = "name", conflicts_with_all = ["name", "keep"])]
    file: Option<PathBuf>,
    /// Revoke all certificates that were issued so far for this common name. Later ones work.
    #[arg(long)]
    name: Option<String>,
    /// With --name, revoke only those that were issued before this certificate or profile.
    #[arg(long, value_name = "FILE")]
    keep: Option<PathBuf>,
    /// Also lock out a running node. The cluster loses that node, as if it had failed.
    #[arg(long)]
    force: bool,
    /// Accept a --name that has no grant, role or certificate here, and has not connected since the nodes started.
    #[arg(long, requires = "name")]
    allow_unknown: bool,
}

/// `dir` has the certificates that the operator has issued.
pub async fn run(args: &Args, out: &mut Output<impl Write>, revoke: &RevokeArgs, dir: &Path) -> Result<bool> {
    let tls = crate::options(args)
        .tls
        .context("certificates require TLS; pass --profile admin.profile")?;
    let name = revoke.name.as_deref().unwrap_or_default();
    let revocation = match (&revoke.file, &revoke.keep) {
        (Some(file), _) => Revocation::of_certificate(&read(file, &tls.authority)?),
        (None, Some(file)) => {
            let (kept, file) = (read(file, &tls.authority)?, file.display());
            ensure!(
                kept.names.iter().any(|own| own == name),
                "{file} is not a certificate of {name:?}; check --name and --keep"
            );
            ensure!(
                kept.issued_ms >= DATED_FROM_MS,
                "{file} does not record when it was issued; renew it with this release first"
            );
            Revocation::of_name(name, kept.issued_ms)
        }
        (None, None) => {
            ensure!(!name.is_empty(), "--name is empty; pass the common name of the certificates");
            ensure!(
                revoke.allow_unknown || is_known(args, name, dir).await?,
                "nothing was revoked: {name:?} has no grant, role or certificate in {}, and has not connected since the nodes \
                 started; check the name, or pass --allow-unknown",
                dir.display()
            );
            Revocation::of_name(name, WallTime::now().0 + 1)
        }
    };
    let cluster = crate::connect_for_job(args).await?;
    let is_confirmed = apply(args, &cluster, revocation.clone(), revoke.force).await?;
    out.card(fields(&revocation))?;
    Ok(is_confirmed)
}

async fn is_known(args: &Args, name: &str, dir: &Path) -> Result<bool> {
    let beside_profile = args.profile.as_ref().map(client::Profile::load).transpose()?;
    let beside_profile = beside_profile.map(|profile| profile.path.with_file_name("certificates"));
    let mut dirs = beside_profile.iter().map(PathBuf::as_path).chain([dir]);
    if dirs.any(|dir| dir.join(format!("{name}.pem")).exists()) {
        return Ok(true);
    }
    let (policy, survey) = Link::connect(args).await?.survey().await?;
    let granted = policy.grants.iter().map(|grant| &grant.name);
    let mut names = granted
        .chain(policy.revocations.iter().map(|entry| &entry.name))
        .chain(&survey.role_names)
        .chain(&survey.client_names);
    Ok(names.any(|known| known == name))
}

/// Returns false, after a warning, if a node or the primary may lack the revocation.
pub async fn apply(args: &Args, cluster: &Connections, revocation: Revocation, force: bool) -> Result<bool> {
    // A repetition by name alone would also revoke a certificate that was handed out in the meantime.
    let check = match revocation.serial.as_str() {
        "" => format!(
            "run `ferrite ctl security certificates revoke --name {} --keep FILE` with its new profile or certificate. Omit \
             --keep only if it has none",
            revocation.name
        ),
        _ => "repeat the command".to_owned(),
    };
    let unconfirmed = recovery::access::revoke(cluster, vec![revocation], force).await?;
    if !unconfirmed.is_empty() {
        eprintln!(
            "warning: the revocation is recorded, but not confirmed by {}. A node accepts the certificate until it reaches PD. \
             Start, reconnect or remove each one, and then {check}.",
            unconfirmed.join(", ")
        );
    }
    Ok(crate::role::has_reached_primary(args).await && unconfirmed.is_empty())
}

pub async fn list(args: &Args, out: &mut Output<impl Write>) -> Result<bool> {
    let policy = Link::connect(args).await?.describe().await?.policy.unwrap_or_default();
    let row = |entry: &Revocation| [fields(entry), vec![("ca", json!(entry.authority))]].concat();
    out.table(policy.revocations.iter().map(row).collect())?;
    Ok(true)
}

fn fields(entry: &Revocation) -> Vec<(&'static str, Value)> {
    let (serial, time) = match entry.serial.as_str() {
        "" => ("all", Some(precise_time(WallTime(entry.issued_before_ms)))),
        serial => (serial, None),
    };
    vec![
        ("name", json!(entry.name)),
        ("serial", json!(serial)),
        ("issued_before", json!(time)),
    ]
}

/// Rejects a CA's certificate and that of another cluster, whose revocation would succeed without any effect.
fn read(path: &Path, trusted: &Pem) -> Result<Certificate> {
    let file = Pem::from(path);
    ensure!(
        NodeCertificate::load(&file, trusted)?.is_trusted(),
        "{file} is not the certificate of a client or a node of this cluster, or lacks its intermediate CA; check the file"
    );
    Ok(certificate_of(Credential::load(&file)?))
}
