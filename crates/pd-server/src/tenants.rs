//! `ferrite_tenant.Tenants`: changes grants and quotas, and distributes them to the stores (RFC 18).

mod lockout;
mod survey;

use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;

use base::level::gates;
use base::{Ts, runtime};
use futures::future::{join_all, select_ok};
use net::addr::strip_scheme;
use net::tenants::{Caller, Registry};
use pd::role::Roles;
use pd::{ClusterRequest, Handle, Liveness, Reply, Request, TenantRequest};
use proto::ferrite_pd::CreateKeyspace;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::tenant_node_client::TenantNodeClient;
use proto::ferrite_tenant::tenants_server::{Tenants, TenantsServer};
use proto::ferrite_tenant::*;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use tls::Dialer;
use tonic::{Request as Call, Response, Status};

use crate::jobs::roles;
use crate::keyspace_ids::KeyspaceIds;
use crate::service::error::to_status;
use crate::service::keyspace::keyspaces;
use crate::service::{ask, check_cluster_id, check_is_leader};

/// How long a node may take to confirm a change. Stores ask for changes every second.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that has not confirmed by then is also asked through this many stores, because only the link to it may be broken.
const RELAY_AFTER: Duration = Duration::from_secs(2);
const RELAYS_MAX: usize = 3;
/// A survey does without the nodes that take longer.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
const ERASE_INTERVAL: Duration = Duration::from_secs(2);

struct TenantService {
    handle: Handle,
    dialer: Dialer,
}

/// A store or a PD member.
struct Node {
    label: String,
    address: String,
}

pub fn server(handle: Handle, dialer: Dialer) -> TenantsServer {
    TenantsServer::new(TenantService { handle, dialer })
}

/// Keeps `registry` at the policy of this member's state. The policy changes on PD's thread, before the member responds with
/// anything that is newer. A member that knows no leader may be far behind, so it leaves a pending registry pending.
pub fn follow(handle: &Handle, registry: Registry) {
    let member = handle.downgrade();
    handle.on_status(Box::new(move || {
        let Some(status) = member.status() else { return false };
        if status.cluster.is_some() && (status.leader.is_some() || status.removed) {
            registry.install(&status.tenants);
        }
        true
    }));
}

/// Returns the policy, the keyspaces and their usage.
pub async fn describe(handle: &Handle) -> Result<DescribeResponse, pd::Error> {
    read(handle, TenantRequest::Describe).await
}

async fn read(handle: &Handle, request: TenantRequest) -> Result<DescribeResponse, pd::Error> {
    match ask(handle, Request::Tenants(request)).await? {
        Reply::Tenants(described) => Ok(*described),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

/// Returns up to `limit` enabled keyspaces that have reached their space quota.
pub async fn full(handle: &Handle, limit: usize) -> Result<Vec<KeyspaceMeta>, pd::Error> {
    ask(handle, Request::Tenants(TenantRequest::Full { limit }))
        .await
        .map(keyspaces)
}

/// Returns the keyspaces that are in their grace period, and their usage.
pub async fn removed(handle: &Handle) -> Result<DescribeResponse, pd::Error> {
    read(handle, TenantRequest::Removed).await
}

/// Erases the removed keyspaces whose grace period has ended, while this member leads. Runs until aborted.
pub async fn erase_removed(handle: Handle) {
    loop {
        runtime::sleep(ERASE_INTERVAL).await;
        if check_is_leader(&handle).is_err() {
            continue;
        }
        let erasable = ask(&handle, Request::Tenants(TenantRequest::Erasable)).await;
        for KeyspaceMeta { id, name, .. } in erasable.map(keyspaces).unwrap_or_default() {
            // A standby waits for its primary, and any cluster for the jobs on the keyspace.
            if change(&handle, Kind::EraseKeyspace(id)).await.is_ok() {
                tracing::info!(id, name, "erasing a removed keyspace, whose grace period has ended");
            }
        }
    }
}

/// Creates a keyspace for an admin, if the cluster's role allows it. Unless the command has an ID, `ids` chooses an empty one.
pub(crate) async fn create_keyspace(
    handle: &Handle,
    ids: Option<&KeyspaceIds>,
    command: CreateKeyspace,
) -> Result<Reply, pd::Error> {
    roles(handle).await?.check_new_keyspace()?;
    let create = async |command| ask(handle, creation(handle, command).await?).await;
    if let Some(ids) = ids.filter(|_| command.id == 0)
        && let Some(id) = ids.take(handle).await?
    {
        let created = create(CreateKeyspace { id, ..command }).await;
        if created.is_err() {
            ids.give_back(id).await;
        }
        return created;
    }
    create(command).await
}

/// Returns the request that creates a keyspace now.
pub(crate) async fn creation(handle: &Handle, command: CreateKeyspace) -> Result<Request, pd::Error> {
    let ts = timestamp(handle).await?.0;
    Ok(Request::CreateKeyspace(CreateKeyspace { ts, ..command }))
}

/// Applies an admin's change, if the role allows it. Returns the keyspace whose state or configuration it has changed.
pub(crate) async fn change(handle: &Handle, kind: Kind) -> Result<Option<KeyspaceMeta>, pd::Error> {
    check_change(handle, &kind).await?;
    apply(handle, kind).await
}

/// Checks an admin's change against the roles and the jobs.
async fn check_change(handle: &Handle, kind: &Kind) -> Result<(), pd::Error> {
    let jobs = crate::jobs::read(handle).await?;
    Roles::of(&jobs).check_change(kind, handle.cluster().0, &handle.status().tenants)?;
    match kind {
        Kind::SetState(change) if change.state() == KeyspaceState::Archived => jobs.check_removal(change.keyspace),
        Kind::RemoveKeyspace(RemoveKeyspace { keyspace, .. }) | Kind::EraseKeyspace(keyspace) => jobs.check_removal(*keyspace),
        _ => Ok(()),
    }
}

async fn apply(handle: &Handle, kind: Kind) -> Result<Option<KeyspaceMeta>, pd::Error> {
    let request = TenantRequest::Change(kind, timestamp(handle).await?);
    Ok(keyspaces(ask(handle, Request::Tenants(request)).await?).pop())
}

/// A change gets its timestamp before it takes effect, so it precedes every commit that depends on it.
async fn timestamp(handle: &Handle) -> Result<Ts, pd::Error> {
    match ask(handle, Request::Tso { count: 1 }).await? {
        Reply::Timestamps { last, .. } => Ok(last),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

#[tonic::async_trait]
impl Tenants for TenantService {
    async fn change(&self, call: Call<ChangeRequest>) -> Result<Response<ChangeResponse>, Status> {
        let (caller, request) = (Caller::of(&call), call.into_inner());
        self.check_cluster(request.cluster_id)?;
        let kind = request.change.and_then(|change| change.kind);
        let mut kind = kind.ok_or_else(|| Status::invalid_argument("this version does not support that change"))?;
        let obeys_role = !request.ignores_role.unwrap_or(false);
        if obeys_role {
            check_change(&self.handle, &kind).await.map_err(to_status)?;
        }
        let nodes = self.nodes().await?;
        if let Kind::SetSecurity(set) = &mut kind {
            set.roles = None;
        }
        let before = self.handle.status().tenants.clone();
        let is_closed = before.enforces_grants() && caller.are_grants_enforced();
        if !is_closed && starts_enforcement(&kind, before.enforcement(), &caller) {
            self.check_can_enforce(&nodes).await?;
            self.keep_roles(&nodes, &caller).await?;
            // That takes long enough for a switchover, whose last recovery point would lack this change.
            if obeys_role {
                check_change(&self.handle, &kind).await.map_err(to_status)?;
            }
        }
        if let Kind::RevokeCertificates(request) = &mut kind {
            self.prepare_revocation(request, &caller, &nodes).await?;
        }
        apply(&self.handle, kind).await.map_err(to_status)?;
        let confirmed = self.confirm_policy(&nodes).await;
        let mut response = ChangeResponse {
            enforcement: self.handle.status().tenants.enforcement,
            ..ChangeResponse::default()
        };
        for (node, outcome) in nodes.into_iter().zip(confirmed) {
            let Err(status) = outcome else { continue };
            response.stopped.extend(is_refused(&status).then(|| node.label.clone()));
            response.unconfirmed.push(node.label);
        }
        Ok(Response::new(response))
    }

    async fn describe(&self, call: Call<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        self.check_cluster(call.get_ref().cluster_id)?;
        let caller = Caller::of(&call);
        let obstacle = caller.grant_obstacle().unwrap_or_default().to_owned();
        let has_state = call.get_ref().has_state;
        let request = match call.get_ref().events_after_ts.map(Ts) {
            Some(after) => TenantRequest::Events { after, has_state },
            None => TenantRequest::Describe,
        };
        let mut described = read(&self.handle, request).await.map_err(to_status)?;
        let requires_grants = caller.are_grants_enforced();
        if let Some(policy) = &mut described.policy {
            // A job needs what is in effect. That depends on TLS too, and during an upgrade on `server.require-grants`.
            if policy.enforcement() == Enforcement::Unset && policy.enforces_grants() != requires_grants {
                policy.security.get_or_insert_default().requires_grants = requires_grants;
            }
            if call.get_ref().surveys_nodes {
                let nodes = self.nodes().await?;
                let reports = self.query(&nodes, SURVEY_TIMEOUT).await;
                let implied = if requires_grants {
                    policy.security().clone()
                } else {
                    survey::roles_to_keep(&reports, &names_of(&caller))
                };
                described.survey = Some(survey::combine(&reports, &implied));
            }
        }
        Ok(Response::new(DescribeResponse {
            obstacle,
            requires_grants,
            ..described
        }))
    }

    async fn sync(&self, call: Call<SyncRequest>) -> Result<Response<SyncResponse>, Status> {
        self.check_cluster(call.get_ref().cluster_id)?;
        let request = Request::Tenants(TenantRequest::Sync(call.into_inner()));
        match ask(&self.handle, request).await.map_err(to_status)? {
            Reply::TenantSync(response) => Ok(Response::new(*response)),
            other => unreachable!("unexpected reply type: {other:?}"),
        }
    }
}

impl TenantService {
    fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        check_is_leader(&self.handle)?;
        check_cluster_id(&self.handle, cluster_id)
    }

    async fn nodes(&self) -> Result<Vec<Node>, Status> {
        let stores = match ask(&self.handle, ClusterRequest::AllStores).await.map_err(to_status)? {
            Reply::Stores(views) => views.into_iter().map(|view| view.store),
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        let stores = stores.filter(|store| !pd::state::is_tombstone(store)).map(|store| Node {
            label: format!("store {} at {}", store.id, store.address),
            address: store.address,
        });
        let status = self.handle.status();
        let members = status.members.iter().map(|member| Node {
            label: format!("PD member {}", member.name),
            address: member.client_urls.first().cloned().unwrap_or_default(),
        });
        Ok(stores.chain(members).collect())
    }

    async fn prepare_revocation(&self, request: &mut RevokeCertificates, caller: &Caller, nodes: &[Node]) -> Result<(), Status> {
        let reports = self.query(nodes, CONFIRM_TIMEOUT).await.into_iter();
        let running = Vec::from_iter(reports.filter_map(|(label, response)| Some((label, response?))));
        lockout::prepare(request, caller.certificate().as_ref(), &running, runtime::wall()).map_err(Status::failed_precondition)
    }

    /// A node that cannot tell tenants from admins would lock both out, and one that is cut off would go on serving everybody.
    async fn check_can_enforce(&self, nodes: &[Node]) -> Result<(), Status> {
        let request = ConfirmRequest {
            records_roles: self.records_security(),
            ..ConfirmRequest::default()
        };
        let outcomes = join_all(nodes.iter().map(|node| self.confirm(node, request))).await;
        for (node, outcome) in nodes.iter().zip(outcomes) {
            let obstacle = match outcome {
                Ok(response) if response.obstacle.is_empty() => continue,
                Ok(response) => format!("{}; see docs/operate/tenants.md", response.obstacle),
                Err(status) => format!("it does not respond ({}); start or remove it", status.message()),
            };
            return Err(Status::failed_precondition(format!(
                "{} cannot enforce grants: {obstacle}",
                node.label
            )));
        }
        Ok(())
    }

    fn records_security(&self) -> bool {
        self.handle.status().cluster_level.has(gates::SECURITY_RECORD)
    }

    /// Records the roles that empty lists give to the nodes and to the caller. That is a change of its own, so that their
    /// connections have the new roles before they need them.
    async fn keep_roles(&self, nodes: &[Node], caller: &Caller) -> Result<(), Status> {
        if !self.records_security() || caller.certificate().is_none() {
            return Ok(());
        }
        let reports = self.query(nodes, CONFIRM_TIMEOUT).await;
        let silent = |label: &str| Status::failed_precondition(format!("{label} does not respond; start or remove it"));
        if let Some((label, _)) = reports.iter().find(|(_, response)| response.is_none()) {
            return Err(silent(label));
        }
        let (kept, policy) = (
            survey::roles_to_keep(&reports, &names_of(caller)),
            self.handle.status().tenants.clone(),
        );
        if (&kept.peers, &kept.admins) != (&policy.security().peers, &policy.security().admins) {
            let set = SetSecurity {
                roles: Some(kept),
                ..SetSecurity::default()
            };
            apply(&self.handle, Kind::SetSecurity(set)).await.map_err(to_status)?;
        }
        // A node without the names would reject its peers, from which it may have to learn them.
        let confirmed = self.confirm_policy(nodes).await;
        let unconfirmed = nodes.iter().zip(confirmed).find(|(_, outcome)| outcome.is_err());
        unconfirmed.map_or(Ok(()), |(node, _)| Err(silent(&node.label)))
    }

    async fn query<'a>(&self, nodes: &'a [Node], timeout: Duration) -> Vec<survey::Report<'a>> {
        let query = ConfirmRequest {
            is_query: true,
            ..ConfirmRequest::default()
        };
        let ask = async |node: &'a Node| {
            let response = runtime::timeout(timeout, self.confirm_by_any_path(&node.address, query)).await;
            (node.label.as_str(), response.ok().and_then(Result::ok))
        };
        join_all(nodes.iter().map(ask)).await
    }

    /// Waits until each node has the current policy.
    async fn confirm_policy(&self, nodes: &[Node]) -> Vec<Result<ConfirmResponse, Status>> {
        let request = ConfirmRequest {
            version: self.handle.status().tenants.version,
            ..ConfirmRequest::default()
        };
        join_all(nodes.iter().map(|node| self.confirm(node, request))).await
    }

    async fn confirm(&self, node: &Node, request: ConfirmRequest) -> Result<ConfirmResponse, Status> {
        let confirmed = runtime::timeout(CONFIRM_TIMEOUT, self.confirm_by_any_path(&node.address, request)).await;
        confirmed.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
    }

    /// An error is that of the direct path.
    async fn confirm_by_any_path(&self, address: &str, request: ConfirmRequest) -> Result<ConfirmResponse, Status> {
        let mut direct = pin!(self.send_confirm(address, None, request));
        let relayed = self.confirm_through_stores(strip_scheme(address), request);
        match runtime::timeout(RELAY_AFTER, &mut direct).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(status)) => runtime::timeout(RELAY_AFTER, relayed).await.ok().flatten().ok_or(status),
            Err(_) => tokio::select! {
                biased;
                outcome = direct => outcome,
                Some(response) = relayed => Ok(response),
            },
        }
    }

    async fn confirm_through_stores(&self, target: &str, request: ConfirmRequest) -> Option<ConfirmResponse> {
        let Ok(Reply::Stores(mut views)) = ask(&self.handle, ClusterRequest::AllStores).await else {
            return None;
        };
        views.retain(|view| {
            view.liveness == Liveness::Up && !pd::state::is_tombstone(&view.store) && view.store.address != target
        });
        let relays = client::relay::probe::relays_among(views.into_iter().map(|view| view.store).collect());
        let mut attempts = Vec::new();
        for relay in relays.iter().take(RELAYS_MAX) {
            attempts.push(Box::pin(self.send_confirm(relay, Some(target), request)));
        }
        if attempts.is_empty() {
            return None;
        }
        Some(select_ok(attempts).await.ok()?.0)
    }

    async fn send_confirm(
        &self,
        address: &str,
        target: Option<&str>,
        request: ConfirmRequest,
    ) -> Result<ConfirmResponse, Status> {
        let endpoint = self.dialer.endpoint(address);
        let endpoint = endpoint.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = TenantNodeClient::new(self.dialer.channel(endpoint));
        let request = tls::forwarded_to(target, request);
        client.confirm(request).await.map(Response::into_inner)
    }
}

/// Returns true if nothing listens at the node's address.
fn is_refused(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
    causes.any(|cause| cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused))
}

fn names_of(caller: &Caller) -> Vec<String> {
    caller.certificate().map(|certificate| certificate.names).unwrap_or_default()
}

fn starts_enforcement(change: &Kind, current: Enforcement, caller: &Caller) -> bool {
    match change {
        Kind::SetSecurity(set) => set.requires_grants() && current == Enforcement::Unset && caller.certificate().is_some(),
        Kind::Grant(_) => current == Enforcement::Unset,
        Kind::Enforce(wanted) => *wanted == i32::from(Enforcement::On) && current != Enforcement::On,
        Kind::Adopt(Adoption { policy, .. }) => {
            current == Enforcement::Unset && policy.as_ref().is_some_and(|saved| saved.enforcement() == Enforcement::On)
        }
        Kind::Revoke(_)
        | Kind::RevokeCertificates(_)
        | Kind::SetQuota(_)
        | Kind::SetState(_)
        | Kind::PatchConfig(_)
        | Kind::RemoveKeyspace(_)
        | Kind::EraseKeyspace(_) => false,
    }
}
