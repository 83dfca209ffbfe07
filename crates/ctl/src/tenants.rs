//! `grants`, and the connection to PD's service for tenants.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use base::level::gates;
use client::{Api, ClientOptions, Pd, RawClient};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::ferrite_tenant::{
    Access, Change, ChangeRequest, DescribeRequest, DescribeResponse, Enforcement, Grant, GrantList, Policy, SetSecurity, Survey,
};
use proto::keyspacepb::KeyspaceMeta;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::output::Output;
use crate::text::Form;
use crate::{Args, advise};

/// PD waits twice for all nodes, for up to ten seconds each time.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_BYTES_MAX: usize = 128 << 20;

const IF_LEAKED: &str = "if one has leaked, see docs/operate/leaked-certificate.md";

const GRANT_EXAMPLES: &str = "\
Examples:
  ferrite ctl grants add shop-app write --keyspace shop     API V2
  ferrite ctl grants add reports read --prefix orders/      API V1
  ferrite ctl grants add elector write --etcd-prefix /election/

A certificate that is neither an admin nor a peer can use only what it is granted. The first grant closes a cluster that is still
open. See docs/operate/tenants.md.";

/// Give a certificate access to a keyspace (--keyspace) or to key prefixes.
#[derive(Debug, clap::Args)]
#[command(after_help = GRANT_EXAMPLES)]
pub struct GrantArgs {
    /// The common name of the certificate.
    name: String,
    /// It replaces the access of an earlier grant for the same keys.
    access: AccessArg,
    #[command(flatten)]
    prefixes: Prefixes,
}

/// Remove a certificate's grants: those for the given keyspace and prefixes, or else all. Exit code 1 if a node has not
/// confirmed it.
#[derive(Debug, clap::Args)]
pub struct RevokeArgs {
    /// The common name of the certificate.
    name: String,
    #[command(flatten)]
    prefixes: Prefixes,
}

/// List, add or remove grants, or turn their enforcement on or off.
#[derive(Debug, clap::Args)]
pub struct GrantsArgs {
    #[command(subcommand)]
    action: Option<GrantsAction>,
}

#[derive(Debug, clap::Subcommand)]
enum GrantsAction {
    /// List the grants (the default).
    List,
    Add(GrantArgs),
    Remove(RevokeArgs),
    /// Close an open cluster, and enforce the grants. Exit code 1 if a node has not confirmed it.
    ///
    /// Where the lists of peers and admins are empty, the nodes and the caller keep their roles.
    On,
    /// Let every client certificate use all data. The grants are kept, and new ones do not turn enforcement on.
    Off {
        /// Confirm the change.
        #[arg(long, required = true)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum AccessArg {
    Read,
    /// Includes reading.
    Write,
}

#[derive(Debug, clap::Args)]
struct Prefixes {
    /// The raw and transactional keys with this prefix. Can be repeated. An empty prefix means all keys.
    #[arg(long, value_name = "KEY")]
    prefix: Vec<String>,
    /// The etcd keys with this prefix. Can be repeated.
    #[arg(long, value_name = "KEY")]
    etcd_prefix: Vec<String>,
}

/// A connection to the PD leader.
pub(crate) struct Link {
    client: TenantsClient<Channel>,
    pd: Pd,
    cluster_id: u64,
    timeout: Duration,
    ignores_role: bool,
    /// The nodes that a warning has named. A command may make several changes.
    warned: BTreeSet<String>,
    /// A node that may be running has not confirmed a change.
    pub is_node_cut_off: bool,
}

async fn grant(args: &Args, form: Form, grant: &GrantArgs) -> anyhow::Result<bool> {
    let mut link = Link::connect(args).await?;
    let scopes = link.scopes(args, form, &grant.prefixes).await?;
    ensure!(
        !scopes.is_empty(),
        "specify what to grant with --keyspace, --prefix or --etcd-prefix"
    );
    let access = match grant.access {
        AccessArg::Read => Access::Read,
        AccessArg::Write => Access::Write,
    };
    let before = link.grant(&grant.name, scopes, access).await?;
    warn_of_earlier_certificates(&grant.name, before);
    Ok(true)
}

/// Follows every grant but a cluster's first, because PD does not know whether the name has lost one before, or why.
pub(crate) fn warn_of_earlier_certificates(name: &str, before: Enforcement) {
    if before != Enforcement::Unset {
        eprintln!("the grant also applies to any earlier certificate of {name:?} that is not revoked; {IF_LEAKED}");
    }
}

async fn revoke(args: &Args, form: Form, revoke: &RevokeArgs) -> anyhow::Result<bool> {
    let mut link = Link::connect(args).await?;
    let scopes = link.scopes(args, form, &revoke.prefixes).await?;
    let all = scopes.is_empty().then_some(None);
    let scopes = scopes.into_iter().map(Some).chain(all);
    let is_confirmed = link.change(Kind::Revoke(list(&revoke.name, scopes, Access::None))).await?;
    eprintln!(
        "the certificates of {:?} remain valid, and a new grant gives them access again; {IF_LEAKED}",
        revoke.name
    );
    Ok(is_confirmed)
}

pub async fn grants(args: &Args, out: &mut Output<impl Write>, grants: &GrantsArgs) -> anyhow::Result<bool> {
    match &grants.action {
        Some(GrantsAction::Add(addition)) => return grant(args, out.form, addition).await,
        Some(GrantsAction::Remove(removal)) => return revoke(args, out.form, removal).await,
        _ => {}
    }
    let mut link = Link::connect(args).await?;
    match grants.action {
        Some(GrantsAction::On) => return close(&mut link).await,
        Some(GrantsAction::Off { .. }) => return link.change(Kind::Enforce(Enforcement::Off.into())).await.map(|_| true),
        None | Some(GrantsAction::List | GrantsAction::Add(_) | GrantsAction::Remove(_)) => {}
    }
    let described = link.describe().await?;
    let policy = described.policy.unwrap_or_default();
    let is_enforced = described.requires_grants || policy.enforces_grants();
    let row = |grant: &Grant| {
        let (kind, scope) = match grant.scope.as_ref()? {
            Scope::Keyspace(id) => {
                let keyspace = described.keyspaces.iter().find(|keyspace| keyspace.id == *id)?;
                ("keyspace", keyspace.name.clone().into())
            }
            Scope::Prefix(prefix) => ("prefix", out.form.key(prefix)),
            Scope::EtcdPrefix(prefix) => ("etcd-prefix", out.form.value(prefix)),
        };
        Some(vec![
            ("name", grant.name.clone().into()),
            ("access", grant.access().as_str_name().to_lowercase().into()),
            ("kind", kind.into()),
            ("scope", scope),
            ("enforced", is_enforced.into()),
        ])
    };
    let rows = policy.grants.iter().filter_map(row).collect();
    out.table(rows)?;
    if !is_enforced {
        eprintln!("grants are not enforced: every client certificate can use all data");
    } else if policy.grants.is_empty() {
        eprintln!("grants are enforced, and there are none: only admins and peers can use data");
    }
    for (role, names) in [("peer", &policy.security().peers), ("admin", &policy.security().admins)] {
        if is_enforced && !names.is_empty() {
            eprintln!("an empty security.{role}-allowed-cn stands for {}", quoted(names));
        }
    }
    Ok(true)
}

async fn close(link: &mut Link) -> anyhow::Result<bool> {
    let (policy, survey) = link.survey().await?;
    let is_confirmed = link.change(Kind::Enforce(Enforcement::On.into())).await?;
    let denied = ungranted(&policy, &survey);
    if !denied.is_empty() && !policy.enforces_grants() {
        eprintln!("these clients now need `ferrite ctl grants add`: {}", quoted(&denied));
    }
    Ok(is_confirmed)
}

/// Returns the names that have connected, and have neither a role nor a grant.
pub(crate) fn ungranted(policy: &Policy, survey: &Survey) -> Vec<String> {
    let granted = BTreeSet::from_iter(policy.grants.iter().map(|grant| &grant.name));
    Vec::from_iter(survey.client_names.iter().filter(|name| !granted.contains(name)).cloned())
}

/// A name comes from a certificate, and may have any characters.
pub(crate) fn quoted(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("{name:?}"))).join(", ")
}

impl Link {
    pub async fn connect(args: &Args) -> anyhow::Result<Link> {
        // Here, `--keyspace` names the subject of the command.
        let options = ClientOptions {
            api: Api::V1,
            ..crate::options(args)
        };
        let connected = RawClient::connect(&crate::endpoints(args), options).await;
        let cluster = connected.map_err(|error| advise(error.into()))?;
        let (pd, dialer) = (cluster.pd(), cluster.pd().dialer());
        let leader = pd
            .members()
            .await?
            .leader
            .context("PD has no leader; see `ferrite ctl member`")?;
        let url = leader.client_urls.first().context("the leader has no address")?;
        let channel = dialer
            .connect(pd.leader_endpoint(url)?.connect_timeout(crate::CONNECT_TIMEOUT))
            .await;
        let channel = channel.with_context(|| format!("connect to the leader at {url}"))?;
        Ok(Link {
            client: TenantsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX),
            pd: pd.clone(),
            cluster_id: pd.cluster_id(),
            timeout: args.timeout.0,
            ignores_role: args.ignore_role,
            warned: BTreeSet::new(),
            is_node_cut_off: false,
        })
    }

    pub async fn describe(&mut self) -> anyhow::Result<DescribeResponse> {
        let cluster_id = self.cluster_id;
        let request = DescribeRequest {
            cluster_id,
            ..DescribeRequest::default()
        };
        call(self.timeout, self.client.describe(request)).await
    }

    /// Returns the policy, and what the nodes report. A leader of the previous release does not ask them.
    pub async fn survey(&mut self) -> anyhow::Result<(Policy, Survey)> {
        let request = DescribeRequest {
            cluster_id: self.cluster_id,
            surveys_nodes: true,
            ..DescribeRequest::default()
        };
        let described = call(self.timeout + SURVEY_TIMEOUT, self.client.describe(request)).await?;
        Ok((described.policy.unwrap_or_default(), described.survey.unwrap_or_default()))
    }

    /// Like [`Link::change`], for the record of encryption.
    pub async fn set_encryption(&mut self, encryption: Enforcement) -> anyhow::Result<bool> {
        self.pd.cluster_level().await?.require(gates::SECURITY_RECORD)?;
        let set = SetSecurity {
            encryption: Some(encryption.into()),
            ..SetSecurity::default()
        };
        self.change(Kind::SetSecurity(set)).await
    }

    /// Applies a change. Returns false, after a warning, if a node has not confirmed it.
    pub async fn change(&mut self, kind: Kind) -> anyhow::Result<bool> {
        if matches!(kind, Kind::RemoveKeyspace(_)) {
            let allowed = self.pd.cluster_level().await?.require(gates::KEYSPACE_GRACE);
            allowed.map_err(|error| anyhow!("{error}; to do without it, pass --erase-now"))?;
        }
        let request = ChangeRequest {
            ignores_role: Some(self.ignores_role),
            cluster_id: self.cluster_id,
            change: Some(Change {
                kind: Some(kind),
                ..Change::default()
            }),
        };
        let changed = call(self.timeout + CHANGE_TIMEOUT, self.client.change(request)).await?;
        for node in changed.unconfirmed.iter().filter(|&node| self.warned.insert(node.clone())) {
            eprintln!(
                "warning: {node} has not confirmed the change. If it is stopped, it loads the change before it serves again. If it is \
                 only cut off from PD, it keeps the previous rules until it reconnects."
            );
        }
        self.is_node_cut_off |= changed.stopped.len() < changed.unconfirmed.len();
        Ok(changed.unconfirmed.is_empty())
    }

    /// Adds grants, and says whether they are enforced. Returns the enforcement before the change.
    pub async fn grant(&mut self, name: &str, scopes: Vec<Scope>, access: Access) -> anyhow::Result<Enforcement> {
        let before = self.describe().await?;
        self.change(Kind::Grant(list(name, scopes.into_iter().map(Some), access)))
            .await?;
        let enforcement = before.policy.unwrap_or_default().enforcement();
        match enforcement {
            Enforcement::Unset if !before.requires_grants => {
                eprintln!("grants are now enforced: other certificates need one too, except for admins and peers")
            }
            Enforcement::Off => eprintln!("grants are not enforced: run `ferrite ctl grants on` when all are in place"),
            Enforcement::Unset | Enforcement::On => {}
        }
        Ok(enforcement)
    }

    /// Looks up a keyspace by its name or id.
    pub async fn keyspace(&mut self, name: &str) -> anyhow::Result<KeyspaceMeta> {
        let all = self.describe().await?.keyspaces;
        ensure!(
            !all.is_empty(),
            "keyspaces require API V2, which this cluster does not use: grant a --prefix instead"
        );
        let found = all
            .into_iter()
            .find(|keyspace| keyspace.name == name || name.parse() == Ok(keyspace.id));
        found.with_context(|| format!("keyspace `{name}` does not exist: `ferrite ctl keyspace` lists them"))
    }

    async fn scopes(&mut self, args: &Args, form: Form, prefixes: &Prefixes) -> anyhow::Result<Vec<Scope>> {
        let mut scopes = Vec::new();
        if let Some(name) = &args.keyspace {
            ensure!(
                prefixes.prefix.is_empty(),
                "--prefix cannot be combined with --keyspace: a grant covers a whole keyspace"
            );
            scopes.push(Scope::Keyspace(self.keyspace(name).await?.id));
        }
        for prefix in &prefixes.prefix {
            scopes.push(Scope::Prefix(form.parse_key(prefix)?));
        }
        for prefix in &prefixes.etcd_prefix {
            scopes.push(Scope::EtcdPrefix(form.parse(prefix)?));
        }
        Ok(scopes)
    }
}

async fn call<A>(timeout: Duration, call: impl Future<Output = Result<Response<A>, Status>>) -> anyhow::Result<A> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(anyhow!(
            "only Ferrite's PD supports grants, quotas and the states of keyspaces"
        )),
        Ok(Err(status)) if std::error::Error::source(&status).is_some() => Err(anyhow!(
            "lost the connection to the PD leader ({}): a change may have been applied; run the command again",
            status.message()
        )),
        Ok(Err(status)) => Err(anyhow!("{}", status.message())),
        Err(_) => Err(anyhow!(
            "the PD leader did not respond within {timeout:?}: a change may still be applied"
        )),
    }
}

pub(crate) fn list(name: &str, scopes: impl Iterator<Item = Option<Scope>>, access: Access) -> GrantList {
    let grant = |scope| Grant {
        name: name.to_owned(),
        scope,
        access: access.into(),
    };
    GrantList {
        grants: scopes.map(grant).collect(),
    }
}
