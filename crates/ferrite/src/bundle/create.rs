//! `bundle create`: writes the bundles and the admin's profile, and keeps what the next run needs.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail, ensure};
use issuer::{Issuer, Subject};

use super::directory::{ADMIN_PROFILE, CERTIFICATES, Directory, PLAN, RESTORE, UPDATE_COPY};
use super::plan::{ADMIN, ENTRY_PORT, MONITOR, PD_PORT, Plan, SOURCE};
use super::standby::Primary;
use super::zones::ZoneArg;
use crate::config::ApiVersion;

const KEEP_SAFE: &str = "\
Keep this directory secret, and keep a copy in a safe place. These files cannot be recreated:
  master.key     the data cannot be read without it
  backup.key     no backup can be restored without it
  certificates/  its CA renews the certificates, and can give anyone access
  cluster.toml   it lists the hosts for the next run";

/// Write a bundle for each node and a profile for the administrator, without connecting to anything.
///
/// Repeat it in the same directory to renew all certificates, or to add hosts. It never replaces the CA or an encryption key.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// Host names or IP addresses. Three of a new cluster also run PD: the first ones in different zones. Further names for a
    /// node's certificate, such as a load balancer's, follow `=`.
    #[arg(value_name = "HOST[=NAME,...]")]
    hosts: Vec<Subject>,
    /// A zone and its hosts. Repeat it until every host has one. PD members and replicas are spread over the zones.
    #[arg(long = "zone", value_name = "ZONE=HOST,...")]
    zones: Vec<ZoneArg>,
    /// Run a PD member on this host too. For a new cluster, only these hosts run one.
    #[arg(long = "pd-member", value_name = "HOST", value_delimiter = ',')]
    pd_members: Vec<String>,
    /// Give a host another name or IP address. It keeps its data, its zone and its PD member.
    #[arg(long = "rename", value_name = "OLD=NEW", value_parser = parse_rename)]
    renames: Vec<(String, String)>,
    /// The directory of the cluster of which this one is a standby. Both get the same CA, backup key and destination, and new bundles.
    #[arg(long, value_name = "DIR")]
    standby_of: Option<PathBuf>,
    /// Directory for the bundles, the keys and the CA.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// API version; cannot change later [default: v2].
    #[arg(long, value_enum)]
    api_version: Option<ApiVersion>,
    /// The agents' destination `backups`: a bucket such as s3://bucket/ferrite, or a directory that all nodes share. For your
    /// own S3 server, append `?endpoint=https://HOST:PORT`.
    #[arg(long, value_name = "URL")]
    backup_to: Option<String>,
    /// Validity of the certificates in days.
    #[arg(long, value_name = "NUMBER", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

pub fn run(args: &CreateArgs) -> Result<()> {
    let dir = Directory::create(&args.dir)?;
    let mut primary = args.standby_of.as_deref().map(Primary::open).transpose()?;
    let existing = dir.read_plan()?;
    // The profile is written last, so an interrupted first run still counts as the first.
    let (is_new, is_first) = (existing.is_none(), !dir.join(ADMIN_PROFILE).exists());
    // A bundle may have the last copy of the keys.
    let has_bundles = args.hosts.iter().any(|host| dir.bundle_path(&host.name).exists());
    ensure!(
        !is_new || (is_first && !has_bundles),
        "{} is missing; {RESTORE}",
        dir.join(PLAN).display()
    );
    let lacked_zones = existing.as_ref().is_some_and(|plan| plan.zones.is_empty());
    let mut plan = existing.map_or_else(|| new_plan(args, primary.as_ref()), Ok)?;
    update_plan(&mut plan, args, &dir, is_new)?;
    if let Some(primary) = &mut primary {
        primary.admit(&dir, &mut plan)?;
        primary.share_authority(&dir, is_new)?;
    }
    let commands = write_files(&dir, &plan, args, is_new)?;
    let primary_commands = primary.as_ref().map(Primary::write).transpose()?;

    eprintln!(
        "Wrote the bundles and {ADMIN_PROFILE}, with certificates for {} days.",
        args.days
    );
    eprintln!("{}", if is_first { KEEP_SAFE } else { UPDATE_COPY });
    if let Some(warning) = plan.warning() {
        eprintln!("{warning}");
    }
    if let Some(source) = &plan.primary
        && let Some(host) = plan.hosts.iter().find(|host| !source.agents.contains(host))
    {
        eprintln!("Warning: the agent on {host} cannot read the primary until you repeat the command with --standby-of.");
    }
    if !args.renames.is_empty() {
        eprintln!("First stop each renamed node; see docs/operate/change-address.md.");
    }
    eprintln!("Install the bundles in this order:{commands}");
    if lacked_zones && !plan.zones.is_empty() {
        eprintln!(
            "Then restart one node at a time, and spread the replicas:\n  ferrite ctl placement scheduler location-labels zone,host"
        );
    }
    if let Some(commands) = primary_commands {
        let profile = dir.join(ADMIN_PROFILE);
        eprintln!("Also update your copy of the primary's directory, and install its bundles:{commands}");
        eprintln!(
            "Then start the standby:\n  ferrite ctl --profile {} standby start {SOURCE}",
            profile.display()
        );
    }
    if let Some(primary) = &primary
        && plan.backup_to.is_some()
        && plan.backup_to == primary.plan.backup_to
        && primary.has_other_backup_key(&dir)?
    {
        eprintln!("Warning: the primary's schedules cannot continue here with another backup.key; see docs/operate/standby.md.");
    }
    // A standby inherits its schedules.
    if args.backup_to.is_some() && primary.is_none() {
        eprintln!("Then schedule backups:");
        eprintln!("  ferrite ctl backup schedule create nightly --to backups --every 24h --continuous --keep 14d");
    }
    Ok(())
}

fn parse_rename(text: &str) -> Result<(String, String)> {
    let (old, new) = text.split_once('=').context("expected two hosts, such as db-1=db-5")?;
    Ok((old.to_owned(), new.to_owned()))
}

/// A standby must serve the same clients as its primary.
fn new_plan(args: &CreateArgs, primary: Option<&Primary>) -> Result<Plan> {
    ensure!(
        !args.hosts.is_empty(),
        "{} does not exist; name the hosts of a new cluster, or pass an existing cluster's directory as --dir",
        args.dir.join(PLAN).display()
    );
    let of_primary = primary.map(|primary| primary.plan.api_version);
    Ok(Plan::new(of_primary.or(args.api_version).unwrap_or(ApiVersion::V2)))
}

fn update_plan(plan: &mut Plan, args: &CreateArgs, dir: &Directory, is_new: bool) -> Result<()> {
    ensure!(
        args.api_version.is_none_or(|version| version == plan.api_version),
        "the cluster has API {}, which cannot change; omit --api-version",
        plan.api_version.name()
    );
    plan.known_hosts.extend(plan.hosts.clone());
    let known = plan.known_hosts.clone();
    for (old, new) in &args.renames {
        plan.rename_host(old, new)?;
    }
    let listed = plan.hosts.clone();
    for subject in args.hosts.iter().filter(|subject| !listed.contains(&subject.name)) {
        plan.add_host(&subject.name);
    }
    plan.backup_to = args.backup_to.clone().or(plan.backup_to.take());
    plan.zones.update(&plan.hosts, &args.zones)?;
    args.pd_members.iter().for_each(|host| plan.add_member(host));
    if is_new && plan.pd_members.is_empty() {
        plan.pd_members = plan.zones.choose_members(&plan.hosts);
    }
    plan.check()?;
    for host in &plan.hosts {
        ensure!(
            !dir.has_tenant(host),
            "a tenant is named {host}, and would get the rights of a node; use the host's full name or its IP address"
        );
        ensure!(
            is_new || known.contains(host) || !dir.certificate_path(host).exists(),
            "the owner of certificates/{host}.pem would get the rights of a node; if that is this host, add it to `hosts` in \
             {PLAN}, and otherwise use the host's full name or its IP address"
        );
    }
    Ok(())
}

/// Returns the commands that install the bundles.
fn write_files(dir: &Directory, plan: &Plan, args: &CreateArgs, is_new: bool) -> Result<String> {
    let certificates = dir.join(CERTIFICATES);
    let issuer = match Issuer::open(&certificates)? {
        Some(issuer) => issuer,
        None if is_new => Issuer::create(&certificates)?,
        None => bail!("{} has no CA; {RESTORE}", certificates.display()),
    };
    dir.ensure_keys(is_new)?;
    dir.write_plan(plan)?;
    for host in &plan.hosts {
        issuer.issue(&subject_of(host, args, dir)?, args.days)?;
    }
    let commands = dir.write_bundles(plan)?;
    issuer.issue(&Subject::client(MONITOR), args.days)?;
    let (admin, _) = issuer.issue(&Subject::client(ADMIN), args.days)?;
    let settings = [("endpoints", PD_PORT), ("entry-endpoints", ENTRY_PORT)];
    let settings = settings.map(|(name, port)| (name, plan.members(port).join(",")));
    issuer::write_profile(&dir.join(ADMIN_PROFILE), &settings, &admin)?;
    Ok(commands)
}

/// A renamed host keeps the further names of its certificate, such as a load balancer's.
fn subject_of(host: &str, args: &CreateArgs, dir: &Directory) -> Result<Subject> {
    if let Some(given) = args.hosts.iter().find(|subject| subject.name == host) {
        return Ok(given.clone());
    }
    let Some((old, _)) = args.renames.iter().find(|(_, new)| new == host) else {
        return Ok(Subject::named(host));
    };
    let mut names = tls::authority::hosts(&dir.certificate_path(old)).unwrap_or_default();
    names.retain(|name| name != old);
    format!("{host}={}", names.join(","))
        .parse()
        .map_err(|error: String| anyhow!(error))
}
