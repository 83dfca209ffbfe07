//! `bundle create`: writes the bundles and the admin's profile, and keeps what the next run needs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::WallTime;
use crypto::{KeySource, MasterKey};
use issuer::{Issuer, Subject, private_file};

use super::plan::{ADMIN, ENTRY_PORT, MONITOR, PD_PORT, Plan};
use super::zones::{PD_MEMBERS, ZoneArg, Zones};
use super::{AGENT_CONFIG, Bundle, CA, FORMAT, KEYS, SERVER_CONFIG, identity_files, lock};
use crate::config::ApiVersion;

const PLAN: &str = "cluster.toml";
const PLAN_HEADER: &str = "# The input of `ferrite bundle create`. See docs/reference/bundles.md.\n";
const ADMIN_PROFILE: &str = "admin.profile";
const RESTORE: &str = "put your copy back, or use another directory for a new cluster";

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
    /// Directory for the bundles, the keys and the CA.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// API version; cannot change later [default: v2].
    #[arg(long, value_enum)]
    api_version: Option<ApiVersion>,
    /// The agents' destination `backups`: a bucket such as s3://bucket/ferrite, or a directory that all nodes share.
    #[arg(long, value_name = "URL")]
    backup_to: Option<String>,
    /// Validity of the certificates in days.
    #[arg(long, value_name = "NUMBER", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

pub fn run(args: &CreateArgs) -> Result<()> {
    let (dir, _lock) = (&args.dir, lock(&args.dir)?);
    let existing = read_plan(dir)?;
    // The profile is written last, so an interrupted first run still counts as the first.
    let (is_new, is_first) = (existing.is_none(), !dir.join(ADMIN_PROFILE).exists());
    // A bundle may have the last copy of the keys.
    let has_bundles = args.hosts.iter().any(|host| bundle_path(dir, &host.name).exists());
    ensure!(
        !is_new || (is_first && !has_bundles),
        "{} is missing; {RESTORE}",
        dir.join(PLAN).display()
    );
    let lacked_zones = existing.as_ref().is_some_and(|plan| plan.zones.is_empty());
    let plan = updated_plan(existing, args)?;
    let certificates = dir.join("certificates");
    let issuer = match Issuer::open(&certificates)? {
        Some(issuer) => issuer,
        None if is_new => Issuer::create(&certificates)?,
        None => bail!("{} has no CA; {RESTORE}", certificates.display()),
    };
    let mut shared = BTreeMap::from([(CA.to_owned(), private_file::read(&certificates.join(CA))?)]);
    for name in KEYS {
        shared.insert(name.to_owned(), key(&dir.join(name), is_new)?);
    }
    private_file::write(&dir.join(PLAN), &format!("{PLAN_HEADER}{}", toml::to_string(&plan)?))?;

    let mut commands = String::new();
    for host in &plan.hosts {
        let given = args.hosts.iter().find(|subject| subject.name == *host);
        issuer.issue(given.unwrap_or(&Subject::named(host)), args.days)?;
        let (path, mut bundle) = (bundle_path(dir, host), bundle_of(&plan, host, &certificates, shared.clone())?);
        if let Ok(previous) = private_file::read(&path).and_then(|text| Bundle::parse(&text)) {
            bundle.created_ms = bundle.created_ms.max(previous.created_ms.saturating_add(1));
        }
        private_file::write(&path, &bundle.to_text())?;
        let path = path.strip_prefix(".").unwrap_or(&path).display();
        commands += &format!("\n  ssh root@{host} ferrite bundle install < {path}");
    }
    issuer.issue(&Subject::named(MONITOR), args.days)?;
    let (admin, _) = issuer.issue(&Subject::named(ADMIN), args.days)?;
    let settings = [("endpoints", PD_PORT), ("entry-endpoints", ENTRY_PORT)];
    let settings = settings.map(|(name, port)| (name, plan.members(port).join(",")));
    issuer::write_profile(&dir.join(ADMIN_PROFILE), &settings, &admin)?;

    eprintln!(
        "Wrote the bundles and {ADMIN_PROFILE}, with certificates for {} days.",
        args.days
    );
    if is_first {
        eprintln!("{KEEP_SAFE}");
    } else if !args.hosts.is_empty() || !args.zones.is_empty() || args.backup_to.is_some() {
        eprintln!("Update your safe copy of this directory.");
    }
    if plan.pd_members.len() < PD_MEMBERS {
        eprintln!("Warning: with fewer than {PD_MEMBERS} PD members, the cluster stops when one of them fails.");
    } else if let Some(zone) = plan.zones.needed_by(&plan.pd_members) {
        eprintln!(
            "Warning: PD has no majority without the zone {zone}. Its members need three zones; see docs/operate/place-replicas.md."
        );
    }
    eprintln!("Install the bundles in this order:{commands}");
    if lacked_zones && !plan.zones.is_empty() {
        eprintln!("Then restart one node at a time, and spread the replicas:\n  ferrite ctl scheduler location-labels zone,host");
    }
    if args.backup_to.is_some() {
        eprintln!("Then schedule backups:\n  ferrite ctl backup schedule create nightly --to backups --every 24h --keep 14d");
    }
    Ok(())
}

fn bundle_path(dir: &Path, host: &str) -> PathBuf {
    dir.join(format!("{host}.bundle"))
}

fn read_plan(dir: &Path) -> Result<Option<Plan>> {
    let path = dir.join(PLAN);
    let parsed = private_file::read_optional(&path)?.map(|text| toml::from_str(&text));
    parsed
        .transpose()
        .map_err(|error| anyhow!("{}: {}", path.display(), error.message()))
}

/// New hosts come last, because the other nodes must allow a name before its node starts.
fn updated_plan(existing: Option<Plan>, args: &CreateArgs) -> Result<Plan> {
    let mut hosts = Vec::from_iter(args.hosts.iter().map(|subject| subject.name.clone()));
    let is_new = existing.is_none();
    let mut plan = match existing {
        Some(plan) => plan,
        None if hosts.is_empty() => bail!(
            "{} does not exist; name the hosts of a new cluster, or pass an existing cluster's directory as --dir",
            args.dir.join(PLAN).display()
        ),
        None => Plan {
            api_version: args.api_version.unwrap_or(ApiVersion::V2),
            hosts: Vec::new(),
            pd_members: Vec::new(),
            zones: Zones::default(),
            backup_to: None,
            known_hosts: BTreeSet::from_iter(hosts.clone()),
        },
    };
    ensure!(
        args.api_version.is_none_or(|version| version == plan.api_version),
        "the cluster has API {}, which cannot change; omit --api-version",
        plan.api_version.name()
    );
    hosts.retain(|host| !plan.hosts.contains(host));
    plan.hosts.extend(hosts.clone());
    plan.backup_to = args.backup_to.clone().or(plan.backup_to);
    plan.zones.update(&plan.hosts, &args.zones)?;
    if is_new {
        plan.pd_members = plan.zones.choose_members(&plan.hosts);
    }
    plan.check()?;
    if let Some(host) = plan
        .hosts
        .iter()
        .find(|host| args.dir.join(format!("{host}.profile")).exists())
    {
        bail!("a tenant is named {host}, and would get the rights of a node; use the host's full name or its IP address");
    }
    for host in hosts.iter().filter(|host| !plan.known_hosts.contains(*host)) {
        ensure!(
            !args.dir.join(format!("certificates/{host}.pem")).exists(),
            "the owner of certificates/{host}.pem would get the rights of a node; if that is this host, add it to `hosts` in \
             {PLAN}, and otherwise use the host's full name or its IP address"
        );
    }
    plan.known_hosts.extend(plan.hosts.clone());
    Ok(plan)
}

/// Returns the text of a valid key. Only a new cluster gets a new one.
fn key(path: &Path, is_new: bool) -> Result<String> {
    if private_file::read_optional(path)?.is_none() {
        ensure!(is_new, "{} is missing; {RESTORE}", path.display());
        let mut bytes = [0_u8; 32];
        let read = File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes));
        read.context("read /dev/urandom")?;
        private_file::write(path, &(bytes.map(|byte| format!("{byte:02x}")).concat() + "\n"))?;
    }
    MasterKey::load(&KeySource::File { path: path.to_owned() })?;
    private_file::read(path)
}

fn bundle_of(plan: &Plan, host: &str, certificates: &Path, mut files: BTreeMap<String, String>) -> Result<Bundle> {
    for name in identity_files(host) {
        let text = private_file::read(&certificates.join(&name))?;
        files.insert(name, text);
    }
    files.insert(SERVER_CONFIG.to_owned(), plan.server_config(host));
    files.insert(AGENT_CONFIG.to_owned(), plan.agent_config(host));
    Ok(Bundle {
        format: FORMAT,
        host: host.to_owned(),
        hosts: plan.hosts.clone(),
        known_hosts: plan.known_hosts.clone(),
        created_ms: WallTime::now().0,
        files,
    })
}
