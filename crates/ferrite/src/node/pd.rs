//! Runs the PD member of a process: its on-disk state, threads and listeners.

mod copy;
mod failed_stores;
pub(super) mod floor;
mod join_file;
mod prepared;
mod relocate;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::{ClusterId, ClusterLevel, MonoTime};
use dashboard::{Obstacle, Readiness};
use futures::FutureExt as _;
use kv_server::disk::fingerprint::Fingerprint;
use kv_server::pd_client::StorePd;
use net::listen::{self, Listener, Served};
use net::security::Security;
use pd::log::file::FileLog;
use pd::log::{Identity, Stored};
use pd::{ClusterRequest, Handle, MemberId, Options, Pd, Reply};
use pd_server::etcd;
use pd_server::http_api;
use pd_server::keyspace_ids::KeyspaceIds;
use pd_server::peers::bootstrap::{self, Bootstrap};
use pd_server::peers::{Links, Peers};
use pd_server::service;
use pd_server::{clock, gc_driver, health, offload};
use proto::ferrite_pd::Member;
use tls::Dialer;
use tokio::task::JoinHandle;
use tracing::{info, warn};

pub use self::prepared::{PdPorts, PreparedPd};
use super::{PD, PreparedStore, blocking, combined, exit_on_fatal_error, random_id};
use crate::config::{Config, strip_scheme};
use crate::encryption::{Encryption, Part};
use crate::failure::Failure;
use crate::status::{PdReport, Status, probes};

/// The interval between log messages while startup waits for a PD leader.
const LEADER_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long startup waits for a leader before it asks the other members for one, and the pause before it asks again.
const ASK_OTHERS_AFTER: Duration = Duration::from_secs(5);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A running PD member.
pub struct PdNode {
    /// The `host:port` that clients connect to.
    pub address: String,
    pd: Pd,
    listener: Listener,
    peer_listener: Option<Listener>,
    fingerprint: Fingerprint,
    /// Background tasks that are aborted when the member stops, such as advancing the GC safe point and registering this member.
    tasks: Vec<JoinHandle<()>>,
}

impl PdNode {
    /// Starts the member from its data, or as a new member if there is none. Waits until PD has a leader. `store` is that of the
    /// same process.
    pub async fn start(
        config: &Config,
        security: &Security,
        prepared: PreparedPd,
        store: Option<&PreparedStore>,
        status: &Arc<Status>,
    ) -> anyhow::Result<PdNode> {
        let (others, has_cluster) = (prepared.other_members(config), prepared.cluster().is_some());
        let PreparedPd {
            dir,
            ports,
            address,
            peer_address,
            mut me,
            plan,
            copy,
            ..
        } = prepared;
        let (dir, dialer) = (dir.as_path(), &security.dialer);
        kv_server::disk::private_dir::enforce(dir);
        let mut log = relocate::open_with_plan(config, &status.encryption, dir, &me, plan).await?;
        me.id = log.stored().identity.member.0;
        if config.pd.name.is_empty()
            && let Some(known) = pd::recovery::state(log.stored())?.members.remove(&MemberId(me.id))
        {
            me.name = known.name;
        }
        let findings = copy.unwrap_or_default();
        let handle = Handle::not_started(MemberId(me.id)).with_vote_floor(findings.floor);
        // The member may serve requests before it has replayed its log.
        if has_cluster {
            security.tenants.assume_unchanged();
        }
        pd_server::tenants::follow(&handle, security.tenants.clone());
        let (mode, identity) = (bootstrap_mode(config), initial_identity(config, log.stored()));
        let needs_group = identity.group == 0;
        let cluster = if needs_group {
            earlier_cluster(config, dir, &status.encryption).await?
        } else {
            None
        };
        let peers = Peers::new(handle.clone(), me.clone(), identity).with_store_cluster(cluster);
        let peers = peers.with_log(log.stored(), copy.is_some());
        let survey = health::LatestSurvey::default();
        let collector = dashboard::Collector::new(
            handle.clone(),
            dialer.clone(),
            survey.clone(),
            config.pd.gc_life_time.0,
            config.timings,
            dir,
        );
        let endpoint = gc_driver::LocalPdEndpoint {
            address: address.clone(),
            tls: security.client.clone(),
        };
        let encrypted = Part {
            dir: dir.to_owned(),
            keyring: log.keyring().clone(),
            store: None,
        };
        let pages = collector
            .routes()
            .merge(status.node_routes())
            .merge(encrypted.register(&address, status))
            .merge(failed_stores::routes(endpoint.clone()));
        let listener = serve(config, security, ports.client, &handle, &peers, pages, status)?;
        status.gateway.add_pd(&address);
        status.gateway.add_local(&address);
        status.agent.add_member(&address, handle.clone());
        let peer_listener = ports
            .peer
            .map(|port| serve_peers(config, security, port, &handle, &peers))
            .transpose()?;
        if needs_group {
            log = enter_group(log, config, cluster, &me, dialer).await?;
            peers.enter_group(log.stored().identity.clone());
            if log.stored().is_empty() {
                combined::wait_for_admission(config, security, &others, store).await?;
            }
        }
        let group = log.stored().identity.group;
        let options = Options {
            member: MemberId(me.id),
            name: me.name.clone(),
            client_urls: me.client_urls.clone(),
            peer_urls: me.peer_urls.clone(),
            cluster_id_if_new: random_id(),
            max_peer_count_if_new: config.pd.replicas as u32,
            settings_if_new: config.pd.initial_settings()?,
            split_keys_if_new: pd::SplitKeys {
                raw: config.pd.split_keys.clone(),
                txn: config.pd.split_txn_keys.clone(),
            },
            level_if_new: level_if_new(log.stored(), &me, dialer).await?,
            requires_grants_if_new: !config.security.open_access,
            merge_after: config.pd.merge_after.0,
            timings: config.timings,
        };
        let links = Links::new(group, dialer.url(&peer_address), dialer.clone());
        let fatal = Box::new(|error: &pd::log::Error| exit_on_fatal_error(PD, error));
        let started = base::WallTime::now();
        let pd = Pd::start(handle.clone(), log, options, links, random_id(), fatal);
        let register = bootstrap::register(handle.clone(), group, me.clone(), mode.urls(dialer), dialer.clone());
        let mut tasks = vec![tokio::spawn(register), offload::spawn(health::watch(handle.clone(), survey))];
        tasks.push(offload::spawn(collector.run()));
        tasks.push(tokio::spawn(encrypted.maintain(status.clone())));
        tasks.push(tokio::spawn(pd_server::jobs::watch(handle.clone())));
        tasks.push(tokio::spawn(pd_server::tenants::erase_removed(handle.clone())));
        // A member at a new address may have the wrong configuration, which its store must not register.
        let may_be_cut_off = config.server.role.has_store() && plan.is_none();
        let mut is_cut_off = false;
        tokio::select! {
            found = wait_for_leader(&handle) => found?,
            () = others_have_leader(&handle, dialer), if may_be_cut_off => {
                warn!("this PD member does not hear from the leader; the store starts through another member");
                status.readiness.set(Obstacle::MemberWithoutLeader, true);
                is_cut_off = true;
            }
        }
        if handle.status().removed {
            warn!("this PD member was removed; set server.role = \"store\" and pd.join to run only the store")
        } else {
            info!(%address, name = me.name, cluster_id = handle.cluster().0, "placement driver started")
        }
        if config.is_upstream {
            join_file::write(&config.server.data_dir, &handle.status().members).await;
        }
        let fingerprint = Fingerprint::of(dir);
        let (settled, renewals) = (
            copy::settle(fingerprint.clone(), findings, handle.clone()),
            fingerprint.clone().keep_renewed(),
        );
        if findings.floor.is_reached_by(handle.progress().log_end) {
            settled.await;
            tasks.push(tokio::spawn(renewals));
        } else {
            tasks.push(tokio::spawn(settled.then(|()| renewals)));
        }
        register_status(&handle, &address, status);
        status.part_ready(PD);
        tasks.push(tokio::spawn(watch_readiness(
            status.readiness.clone(),
            handle.clone(),
            is_cut_off,
        )));
        tasks.push(offload::spawn(pd_server::distribute::run(handle.clone())));
        tasks.push(tokio::spawn(pd_server::leader_priority::run(handle.clone(), dialer.clone())));
        tasks.push(tokio::spawn(clock::watch(handle.clone(), started)));
        tasks.push(offload::spawn(gc_driver::run(handle, endpoint, config.pd.gc_life_time.0)));
        Ok(PdNode {
            address,
            pd,
            listener,
            peer_listener,
            fingerprint,
            tasks,
        })
    }

    pub fn handle(&self) -> &pd::Handle {
        self.pd.handle()
    }

    pub fn bound(&self) -> SocketAddr {
        self.listener.address
    }

    pub async fn stop(self, drain: Duration) {
        self.tasks.iter().for_each(JoinHandle::abort);
        let listeners = self.peer_listener.into_iter().chain([self.listener]);
        futures::future::join_all(listeners.map(|listener| listener.stop(drain))).await;
        // Dropping PD joins its threads, which finish their writes in flight.
        let (pd, fingerprint) = (self.pd, self.fingerprint);
        let stop = move || {
            drop(pd);
            // A copy remains one until it has caught up.
            if fingerprint.is_copy().is_ok_and(|is_copy| !is_copy) {
                fingerprint.renew();
            }
        };
        let _joined = tokio::task::spawn_blocking(stop).await;
    }
}

async fn open(dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<FileLog> {
    let (dir, member_if_new, encryption) = (dir.to_owned(), MemberId(random_id()), encryption.clone());
    let opened = blocking(move || {
        let failed = |source| Failure::PdData {
            dir: dir.clone(),
            source,
        };
        Ok(FileLog::open_with(&dir, member_if_new, encryption.open_pd(&dir)?).map_err(failed)?)
    });
    opened.await
}

fn serve(
    config: &Config,
    security: &Security,
    port: std::net::TcpListener,
    handle: &Handle,
    peers: &Peers,
    pages: axum::Router,
    status: &Arc<Status>,
) -> anyhow::Result<Listener> {
    let routes = etcd::add(service::services(handle.clone()), handle.clone())
        .add_service(peers.clone().into_server())
        .add_service(status.grpc_health())
        .add_service(crate::diagnostics::server())
        .add_service(pd_server::backups::server(handle.clone()))
        .add_service(pd_server::restore::server(handle.clone()))
        .add_service(pd_server::tenants::server(handle.clone(), security.dialer.clone()))
        .add_service(net::tenants::confirm_server(security.tenants.clone()))
        .into_axum_router()
        .merge(http_api::routes(handle.clone(), crate::COMMIT))
        .merge(pages)
        .merge(status.pd_routes())
        .fallback(listen::unknown_route)
        .layer(axum::Extension(KeyspaceIds::new(security.dialer.clone())));
    let routes = service::forward::layer(offload::layer(routes), handle.clone(), security.dialer.clone());
    let served = Served {
        routes: pd_server::tidb::extend(routes, handle.clone(), security.dialer.clone()),
        extra_protocol: Some(service::tso::frames(handle.clone())),
        policy: config.access_policy(security),
        ..Served::default()
    };
    listen::serve(port, served, config.server.connections_max, security.acceptor.clone()).context("serve the placement driver")
}

/// Serves only the service that members call on each other.
fn serve_peers(
    config: &Config,
    security: &Security,
    port: std::net::TcpListener,
    handle: &Handle,
    peers: &Peers,
) -> anyhow::Result<Listener> {
    let routes = tonic::service::Routes::new(peers.clone().into_server())
        .into_axum_router()
        .fallback(listen::unknown_route);
    let served = Served {
        routes: service::forward::layer(routes, handle.clone(), security.dialer.clone()),
        policy: config.access_policy(security),
        ..Served::default()
    };
    listen::serve(port, served, config.server.connections_max, security.acceptor.clone()).context("serve PD's peer port")
}

fn bootstrap_mode(config: &Config) -> Bootstrap {
    let founders = config.pd.founders();
    if !config.pd.join.is_empty() {
        Bootstrap::Join(config.pd.join.iter().map(|addr| strip_scheme(addr).to_owned()).collect())
    } else if founders.len() < 2 {
        Bootstrap::Single
    } else {
        Bootstrap::InitialCluster(founders)
    }
}

/// Returns the cluster that a member without data in `dir` must join: that of the store beside it, or else the node's last one.
async fn earlier_cluster(config: &Config, dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<Option<ClusterId>> {
    match super::store::stored_cluster(&dir.with_file_name("store"), encryption).await? {
        None => super::cluster_file::read(config),
        of_store => Ok(of_store),
    }
}

/// Returns the identity with which the member starts. Its group is 0 if the member must look for one.
fn initial_identity(config: &Config, stored: &Stored) -> Identity {
    let mut identity = stored.identity.clone();
    // A member that has received nothing from its group looks for it again, because recovery may have replaced it.
    if stored.is_empty() && !matches!(bootstrap_mode(config), Bootstrap::Single) {
        identity.group = 0;
    }
    identity
}

/// Adds a member without data to its Raft group. An initial member waits for the other initial members. `cluster` is that of the
/// process's store.
async fn enter_group(
    mut log: FileLog,
    config: &Config,
    cluster: Option<ClusterId>,
    me: &Member,
    dialer: &Dialer,
) -> anyhow::Result<FileLog> {
    if !matches!(bootstrap_mode(config), Bootstrap::Single) && log.is_new() {
        // Persist the member ID first, because other members will rely on it.
        log = write(log, Stored::joining(MemberId(me.id), 0, Vec::new())).await?;
    }
    let stored = initial_log(config, cluster, me, dialer).await?;
    // Keep the term and the vote if an earlier start joined the same group.
    if stored.identity == log.stored().identity {
        return Ok(log);
    }
    write(log, stored).await
}

/// Waits until the other members determine the first log of `me`. Fails if none of them belongs to `cluster`.
async fn initial_log(config: &Config, cluster: Option<ClusterId>, me: &Member, dialer: &Dialer) -> Result<Stored, Failure> {
    let found = bootstrap::initial_log(&bootstrap_mode(config), me, cluster, dialer).await;
    let (data_dir, cluster) = (config.server.data_dir.clone(), cluster.unwrap_or_default());
    let Some((stored, members)) = found else {
        let file = config.server.cluster_file.clone();
        let is_missing = !data_dir.join("store").exists() && !file.as_os_str().is_empty();
        return Err(if is_missing {
            Failure::DataMissing { data_dir, cluster, file }
        } else {
            Failure::PdLost { data_dir, cluster }
        });
    };
    floor::check_group(&members, dialer).await?;
    Ok(stored)
}

/// Returns the level of the cluster that this member may yet have to initialize.
async fn level_if_new(stored: &Stored, me: &Member, dialer: &Dialer) -> anyhow::Result<ClusterLevel> {
    if stored.is_empty() || pd::recovery::state(stored)?.cluster.is_some() {
        return Ok(ClusterLevel::OLDEST);
    }
    // The upgrade tests create an unfinished upgrade this way when they have no binary of the previous release.
    if cfg!(debug_assertions) && std::env::var_os("FERRITE_TEST_PREVIOUS_LEVEL").is_some() {
        return Ok(ClusterLevel::OLDEST);
    }
    Ok(bootstrap::founding_level(&stored.identity.founders, me, dialer).await)
}

async fn write(mut log: FileLog, stored: Stored) -> anyhow::Result<FileLog> {
    let begun = blocking(move || {
        log.begin(stored).context("write the initial PD state")?;
        Ok(log)
    });
    begun.await
}

/// Waits until the cluster has an ID and a leader with an up-to-date log. Also returns if this member was removed, because it
/// would never learn of a leader.
async fn wait_for_leader(handle: &Handle) -> anyhow::Result<()> {
    loop {
        let handle = handle.clone();
        let found = blocking(move || {
            let deadline = MonoTime::now() + LEADER_LOG_INTERVAL;
            let leads = |status: &pd::Status| {
                status.cluster.is_some() && status.leader.is_some() && status.cluster_level >= ClusterLevel::OLDEST
            };
            Ok(handle.wait_for(deadline, |status| status.removed || leads(status)))
        });
        if found.await? {
            return Ok(());
        }
        info!(
            "PD has no leader yet: a majority of its members must be up and connected, and with TLS list each other in \
             security.peer-allowed-cn; if their data is lost, run `ferrite ctl offline unsafe-recover-pd` on a survivor"
        );
    }
}

/// Completes once a leader is reachable that still lists this member, although this member does not hear from it.
async fn others_have_leader(handle: &Handle, dialer: &Dialer) {
    loop {
        tokio::time::sleep(ASK_OTHERS_AFTER).await;
        let status = handle.status();
        let Some(me) = status.member(status.me).filter(|_| status.cluster.is_some()) else {
            continue;
        };
        for member in &status.members {
            if let Some(url) = member.client_urls.first().filter(|_| member.id != me.id)
                && let Some(link) = StorePd::try_connect(Some(status.cluster), url, dialer).await
                && link.endpoints().iter().any(|url| me.client_urls.contains(url))
            {
                return;
            }
        }
    }
}

/// A member that `is_cut_off` at its start gets no grace period: it is not ready before it has heard from a leader.
async fn watch_readiness(readiness: Arc<Readiness>, handle: Handle, is_cut_off: bool) {
    while is_cut_off && handle.status().leader.is_none() && !handle.status().removed {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
    probes::watch_member(readiness, handle).await;
}

fn register_status(handle: &Handle, address: &str, status: &Status) {
    let (address, handle) = (address.to_owned(), handle.clone());
    status.add_part(move |mut report| {
        let (address, handle) = (address.clone(), handle.clone());
        async move {
            let (stores, regions) = count(&handle).await.unwrap_or_default();
            let members = handle.status();
            let leader = members.leader.and_then(|leader| members.member(leader));
            report.cluster_id = handle.cluster().to_string();
            report.pd = Some(PdReport {
                address,
                leader: leader.map(|leader| leader.name.clone()).unwrap_or_default(),
                members: members.members.len() as u64,
                stores,
                regions,
            });
            report
        }
    });
}

/// Returns the number of stores in the cluster, and the number of regions that have a leader.
async fn count(handle: &pd::Handle) -> Option<(u64, u64)> {
    match service::ask(handle, ClusterRequest::AllStores).await.ok()? {
        Reply::Stores(stores) => Some((stores.len() as u64, stores.iter().map(|view| view.load.leaders).sum())),
        other => unreachable!("a reply to another request: {other:?}"),
    }
}
