//! `tenant create` and `tenant replace`: give an application a keyspace, a grant, a certificate and a profile.
//!
//! Each step keeps what already exists, so a repetition finishes an interrupted command, and renews the certificate.
//! `replace` revokes the earlier certificates before it grants anything, so no interruption gives them access.

use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::WallTime;
use bytes::Bytes;
use client::{Api, ClientOptions, Profile, RawClient};
use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use issuer::{Issuer, Subject, write_profile};
use net::revoked::certificate_of;
use net::security::SecurityConfig;
use proto::ferrite_pd::MakeKeyspaceRequest;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Certificate, Enforcement, Grant, Policy, Revocation};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use serde_json::{Value, json};

use crate::certificates::revoke;
use crate::output::Output;
use crate::schedule::asked;
use crate::tenants::Link;
use crate::{Args, endpoints};

/// How long to wait for the other members once one has sent its configuration.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  ferrite ctl tenant create shop                      the keyspace shop, and shop.profile
  ferrite ctl tenant create worker --keyspace shop    a second application in that keyspace
  ferrite ctl tenant replace shop                     a new shop.profile, after a leak
  ferrite ctl --profile shop.profile put greeting hello

The first grant of a cluster locks out the applications that have none. See docs/operate/tenants.md.";

/// Give an application a keyspace, a grant, a certificate and a profile.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct TenantArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a tenant, and write NAME.profile. Repeat it to renew the certificate.
    ///
    /// The tenant can write to the keyspace NAME, or to that of --keyspace. On API V1, it gets the keys that start with NAME/.
    Create(ProfileArgs),
    /// Write a new NAME.profile, and lock out all earlier ones. Exit code 1 if a node has not confirmed it.
    ///
    /// The application fails until it has the new profile. The tenant keeps its grants. If it has none left, it can write to its
    /// keyspace or prefix again.
    Replace(ProfileArgs),
}

#[derive(Debug, clap::Args)]
struct ProfileArgs {
    /// Up to 64 letters, digits, `-` and `_`, starting with a letter.
    #[arg(value_parser = parse_name)]
    name: String,
    /// The directory that contains `certificates`, and that gets the profile [default: that of --profile, or the current one].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Validity of the certificate in days.
    #[arg(long, value_name = "NUMBER", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

/// What the cluster and the operator's directory know about a name before the command.
struct Tenant<'a> {
    name: &'a str,
    profile: Option<Profile>,
    /// The last one that the directory has issued.
    certificate: Option<Certificate>,
    policy: Policy,
    keyspaces: Vec<KeyspaceMeta>,
}

/// The keys that a profile opens.
struct Home {
    /// `None` on API V1.
    keyspace: Option<String>,
    prefix: Bytes,
    scope: Scope,
}

pub async fn run(args: &Args, out: &mut Output<impl Write>, command: &TenantArgs) -> Result<bool> {
    let (Action::Create(profile) | Action::Replace(profile)) = &command.action;
    let (ProfileArgs { name, dir, days }, replaces) = (profile, matches!(command.action, Action::Replace(_)));
    let admin = args.profile.as_ref().map(Profile::load).transpose()?;
    let dir = dir.clone().or_else(|| Some(admin.as_ref()?.path.parent()?.to_owned()));
    let dir = dir.unwrap_or_else(|| ".".into());
    let issuer = open_issuer(args, &dir.join("certificates"))?;
    // The cluster does not know a new host until the bundles are installed.
    ensure!(
        !dir.join(format!("{name}.bundle")).exists(),
        "{name} is the name of a node; choose another name"
    );
    let path = dir.join(format!("{name}.profile"));
    let configs = member_configs(args).await?;
    configs.iter().try_for_each(|(_, config)| check_roles(config, name))?;
    let mut link = Link::connect(args).await?;
    // An empty list stands for names that the configuration does not show.
    check_has_no_role(name, &link.survey().await?.1.role_names)?;
    let described = link.describe().await?;
    let tenant = Tenant {
        name,
        profile: path.exists().then(|| Profile::load(&path)).transpose()?,
        certificate: issuer.latest(name).map(certificate_of),
        policy: described.policy.unwrap_or_default(),
        keyspaces: described.keyspaces,
    };
    let Home { keyspace, prefix, scope } = tenant.find_home(args, &mut link, replaces).await?;
    let (scopes, cutoff) = (tenant.scopes(), tenant.cutoff());
    let mut is_confirmed = true;
    if replaces {
        let cluster = crate::connect_for_job(args).await?;
        is_confirmed = revoke::apply(args, &cluster, Revocation::of_name(name, cutoff.0), false).await?;
    } else if !scopes.contains(&scope) {
        tenant.check_may_grant()?;
    }
    // An admin may have reduced the grants of a tenant that still has some.
    let is_reduced = replaces && !scopes.is_empty() && !scopes.contains(&scope);
    if !is_reduced && !scopes.contains(&scope) {
        let before = link.grant(name, vec![scope], Access::Write).await?;
        if !replaces {
            crate::tenants::warn_of_earlier_certificates(name, before);
        }
    }

    // The admin's profile may name a load balancer.
    let entries = admin.map(|admin| admin.entry_endpoints).filter(|entries| !entries.is_empty());
    let entries = entries.unwrap_or_else(|| {
        configs
            .iter()
            .filter_map(|(member, config)| entry_of(member, config))
            .collect()
    });
    let settings = [
        ("endpoints", args.pd_addr.clone()),
        ("entry-endpoints", entries.join(",")),
        ("keyspace", keyspace.clone().unwrap_or_default()),
    ];
    write_profile(
        &path,
        &settings,
        &issuer.issue_after(&Subject::client(name), *days, cutoff)?.0,
    )?;
    let is_used = |endpoint: &String| endpoints(args).contains(&endpoint.as_str()) || entries.contains(endpoint);
    if let Some(kept) = tenant.profile.filter(|kept| replaces && !kept.endpoints.iter().any(is_used)) {
        eprintln!(
            "warning: {file} keeps the endpoints {}, which this command did not use. If they are another cluster's, as after a \
             switchover, edit them, and run `ferrite ctl security certificates revoke --name {name} --keep {file}` in that \
             cluster too",
            kept.endpoints.join(","),
            file = path.display()
        );
    }
    if is_reduced {
        eprintln!("warning: {name} has other grants, but none for the keys of its profile; add it with `ferrite ctl grants add`");
    } else {
        let read = read_with(args, &Profile::load(&path)?, prefix.clone()).await;
        read.with_context(|| {
            format!(
                "the tenant exists, but a read with {} failed; repeat the command",
                path.display()
            )
        })?;
    }
    let scope = keyspace.map_or(("prefix", out.form.key(&prefix)), |keyspace| ("keyspace", json!(keyspace)));
    out.card(vec![
        ("name", json!(name)),
        scope,
        ("profile", json!(path.display().to_string())),
    ])?;
    Ok(is_confirmed)
}

fn open_issuer(args: &Args, dir: &Path) -> Result<Issuer> {
    const ADVICE: &str = "pass the directory of this cluster's `ferrite bundle create` as --dir";
    let tls = crate::options(args)
        .tls
        .context("tenants require TLS; pass --profile admin.profile")?;
    let issuer = Issuer::open(dir)?.with_context(|| format!("{} has no CA; {ADVICE}", dir.display()))?;
    ensure!(
        issuer.is_trusted_by(&tls.authority)?,
        "{} has another CA; {ADVICE}",
        dir.display()
    );
    Ok(issuer)
}

/// Returns the configuration of each endpoint that responds. There is at least one.
async fn member_configs(args: &Args) -> Result<Vec<(&str, Value)>> {
    let client = &dashboard::Client::new(crate::entry::dialer(args).await?);
    let ask = |member| async move {
        let config = client.get(member, "/debug/support/config", args.timeout.0).await?;
        anyhow::Ok((
            member,
            serde_json::from_slice::<Value>(&config).context("read the cluster's roles")?,
        ))
    };
    let (first, others) = select_ok(endpoints(args).into_iter().map(|member| ask(member).boxed_local())).await?;
    let others = join_all(others.into_iter().map(|other| tokio::time::timeout(STRAGGLER_TIMEOUT, other))).await;
    let mut configs = Vec::from_iter(others.into_iter().flatten().flatten().chain([first]));
    configs.sort_by_key(|(member, _)| *member);
    Ok(configs)
}

/// Returns the entry port of the node at `endpoint`, if that is the node's PD port. Another port is an entry port already, or is
/// forwarded.
fn entry_of(endpoint: &str, config: &Value) -> Option<String> {
    let (host, port) = endpoint.rsplit("://").next()?.rsplit_once(':')?;
    let (pd_host, pd_port) = config["pd"]["addr"].as_str()?.rsplit_once(':')?;
    let (entry_host, entry_port) = config["server"]["entry-addr"].as_str()?.rsplit_once(':')?;
    let is_everywhere = entry_host
        .trim_matches(['[', ']'])
        .parse()
        .is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let host = if is_everywhere || entry_host == pd_host {
        host
    } else {
        entry_host
    };
    (port == pd_port).then(|| format!("{host}:{entry_port}"))
}

/// Fails unless a certificate with this name would be an ordinary client, which grants confine.
fn check_roles(config: &Value, name: &str) -> Result<()> {
    let security: SecurityConfig = serde_json::from_value(config["security"].clone()).context("read the cluster's roles")?;
    if let Some(obstacle) = security.grant_obstacle() {
        anyhow::bail!("the cluster cannot confine a tenant, because {obstacle}");
    }
    let roles = [
        security.peer_allowed_cn,
        security.admin_allowed_cn,
        security.metrics_allowed_cn,
    ];
    check_has_no_role(name, &roles.concat())?;
    ensure!(
        security.cert_allowed_cn.is_empty() || security.cert_allowed_cn.iter().any(|listed| listed == name),
        "{name} could not connect; first add it to security.cert-allowed-cn on every node"
    );
    Ok(())
}

fn check_has_no_role(name: &str, role_names: &[String]) -> Result<()> {
    ensure!(
        role_names.iter().all(|listed| listed != name),
        "{name} is the name of a node, an admin or a reader of metrics; choose another name, or after a leak see \
         docs/operate/leaked-certificate.md"
    );
    Ok(())
}

impl Tenant<'_> {
    fn scopes(&self) -> Vec<Scope> {
        let own = self.policy.grants.iter().filter(|grant| grant.name == self.name);
        own.filter_map(|grant| grant.scope.clone()).collect()
    }

    /// Returns a time after all known certificates and revocations of the name, even if this machine's clock is behind.
    fn cutoff(&self) -> WallTime {
        let revoked = self.policy.revocations.iter().filter(|entry| entry.name == self.name);
        let issued = self.certificate.as_ref().map(|certificate| certificate.issued_ms + 1);
        let known = revoked.map(|entry| entry.issued_before_ms).chain(issued);
        WallTime(known.fold(WallTime::now().0, u64::max))
    }

    /// Fails if a grant might undo a revocation, after which a leaked profile would work again.
    fn check_may_grant(&self) -> Result<()> {
        let name = self.name;
        let may_be_revoked = self.certificate.is_some() && self.policy.enforcement() != Enforcement::Unset;
        ensure!(
            self.profile.is_none() && !may_be_revoked,
            "{name} already has a certificate, whose grant was revoked or never given. Run `ferrite ctl tenant replace {name}` \
             to lock out all earlier profiles and write a new one. If none has leaked, `ferrite ctl grants add` gives them all \
             access"
        );
        Ok(())
    }

    /// Creates the keyspace of a new tenant.
    async fn find_home(&self, args: &Args, link: &mut Link, must_exist: bool) -> Result<Home> {
        let (name, scopes, previous) = (self.name, self.scopes(), self.profile.as_ref());
        let has_files = previous.is_some() || self.certificate.is_some();
        ensure!(
            !must_exist || has_files || !scopes.is_empty() || self.keyspaces.iter().any(|keyspace| keyspace.name == name),
            "{name} has no grant, keyspace, profile or certificate; check the name with `ferrite ctl grants`, or run \
             `ferrite ctl security certificates revoke --name {name} --allow-unknown` and then `ferrite ctl tenant create {name}`"
        );
        let is_granted = |keyspace: &&KeyspaceMeta| scopes.contains(&Scope::Keyspace(keyspace.id));
        let granted = Vec::from_iter(
            self.keyspaces
                .iter()
                .filter(is_granted)
                .map(|keyspace| keyspace.name.as_str()),
        );
        let wanted = match (
            args.keyspace.as_deref(),
            previous.and_then(|profile| profile.keyspace.as_deref()),
        ) {
            (Some(given), Some(kept)) => {
                ensure!(
                    given == kept || link.keyspace(given).await?.name == kept,
                    "{name}.profile has another keyspace; omit --keyspace, or use `ferrite ctl grants add` to add one"
                );
                kept
            }
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => {
                // The profile may have moved to the application, which would find a new keyspace empty.
                ensure!(
                    granted.is_empty() || granted.contains(&name),
                    "{name} already has a grant for {}; pass the keyspace of its profile as --keyspace",
                    granted.join(" and ")
                );
                name
            }
        };
        let is_wanted = |keyspace: &KeyspaceMeta| keyspace.name == wanted || wanted.parse() == Ok(keyspace.id);
        if !self.keyspaces.is_empty() && !self.keyspaces.iter().any(is_wanted) {
            ensure!(
                !must_exist,
                "keyspace `{wanted}` does not exist; pass the keyspace of {name} as --keyspace, or create it first"
            );
            self.check_may_grant()?;
        }
        let keyspace = find_or_create_keyspace(args, link, wanted).await?;
        let prefixes = scopes.iter().filter_map(|scope| match scope {
            Scope::Prefix(prefix) => Some(prefix.clone()),
            _ => None,
        });
        let own = Bytes::from(format!("{name}/"));
        let prefix = prefixes.min_by_key(|prefix| *prefix != own).unwrap_or(own);
        let covers =
            |grant: &&Grant| matches!(&grant.scope, Some(Scope::Prefix(other)) if !other.is_empty() && prefix.starts_with(other));
        let other = self.policy.grants.iter().find(covers);
        if let Some(Grant { name: other, .. }) = other.filter(|_| keyspace.is_none() && scopes.is_empty() && !must_exist) {
            anyhow::bail!("the grant of {other:?} covers the prefix {name}/; choose another name");
        }
        let scope = keyspace
            .as_ref()
            .map_or(Scope::Prefix(prefix.clone()), |found| Scope::Keyspace(found.id));
        Ok(Home {
            keyspace: keyspace.map(|found| found.name),
            prefix,
            scope,
        })
    }
}

/// Returns `None` on API V1.
async fn find_or_create_keyspace(args: &Args, link: &mut Link, name: &str) -> Result<Option<KeyspaceMeta>> {
    let options = ClientOptions {
        api: Api::V1,
        ..crate::options(args)
    };
    let client = RawClient::connect(&endpoints(args), options).await?;
    let api = crate::inspect::api_version(client.pd()).await?;
    if api.context("the cluster has no store yet; see `ferrite ctl status`")? != "v2" {
        ensure!(args.keyspace.is_none(), "only API V2 has keyspaces; omit --keyspace");
        return Ok(None);
    }
    let all = link.describe().await?.keyspaces;
    if name.parse::<u32>().is_err() && all.iter().all(|keyspace| keyspace.name != name) {
        let request = MakeKeyspaceRequest {
            cluster_id: client.pd().cluster_id(),
            name: name.to_owned(),
            id: 0,
        };
        asked(&client, |mut link| async move { link.make_keyspace(request).await }).await?;
    }
    let keyspace = link.keyspace(name).await?;
    ensure!(
        keyspace.state() == KeyspaceState::Enabled,
        "keyspace `{name}` is disabled or removed; see `ferrite ctl keyspace`"
    );
    Ok(Some(keyspace))
}

async fn read_with(args: &Args, profile: &Profile, key: Bytes) -> Result<(), client::Error> {
    let options = ClientOptions {
        deadline: args.timeout.0,
        ..profile.options()
    };
    let client = RawClient::connect(&endpoints(args), options).await?;
    client.get(key).await.map(drop)
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_plain && text.starts_with(char::is_alphabetic) && text.len() <= 64 && !text.eq_ignore_ascii_case("ca") {
        Ok(text.to_owned())
    } else {
        Err("expected up to 64 letters, digits, `-` and `_` that start with a letter, other than `ca`")
    }
}
