//! The part that runs in every PD member. It polls all agents, and keeps the cluster's state and history.

pub mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::{Timings, WallTime};
use bytes::Bytes;
use futures::future::join_all;
use net::addr::strip_scheme;
use parking_lot::Mutex;
use pd::Handle;
use pd_server::health::LatestSurvey;
use serde::{Deserialize, Serialize};
use tls::Dialer;
use tokio::sync::Notify;

use crate::agent::{CLOCK_PATH, REPORT_PATH, Report};
use crate::client::{self, TIMEOUT};
use crate::health::links::Observations;
use crate::heat::{Heat, KeyLoad};
use crate::history::{History, Point};
use crate::jobs::JobsView;
use crate::journal::{Journal, Progress};
use crate::node_history::NodeHistory;
use crate::repair::Repair;
use crate::topology::{Reader, Store, Topology};
use crate::voters::{self, VoterSets};
use crate::{BrokenLink, Client, Error, Health, STARTUP_INTERVAL, WriteState, Zone, blocking, health};

/// Followers forward the paths below `/pd/` to the leader.
pub const TOPOLOGY_PATH: &str = "/pd/api/dashboard/topology";
/// One failed poll can be a restart or an election. This many in a row are a fault.
pub const FAILURES_MAX: u32 = 2;
pub const JOURNAL_PATH: &str = "/dashboard/node/journal";
/// After a first failure, an extra round follows this soon. An election takes one to two seconds.
const CONFIRM_AFTER: Duration = Duration::from_secs(2);
/// A starting member waits this many of its short rounds for a leader before it records events.
const STARTUP_ROUNDS: u32 = 10;
/// A request waits this long for the current jobs, and otherwise shows those of the last round.
const JOBS_TIMEOUT: Duration = Duration::from_millis(500);
/// The journal is saved at least this often, because it counts rounds.
const SAVE_ROUNDS: u64 = 60;

/// The verdict and the size of the cluster, for gateways and `ferrite ctl status`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Summary {
    pub health: Health,
    /// Addresses of the PD members.
    pub members: Vec<String>,
    pub members_up: usize,
    /// Addresses of the stores.
    pub stores: Vec<String>,
    pub stores_up: usize,
    pub regions: usize,
    /// False for a member that is cut off from the PD leader. Another one may know more.
    pub is_current: bool,
    pub broken_links: Vec<BrokenLink>,
    pub zones: Vec<Zone>,
    pub repair: Repair,
    /// `primary`, `standby` or `fenced`, once a PD leader has reported it.
    pub role: Option<String>,
    /// The latest rehearsal of each schedule, in words.
    #[serde(default)]
    pub rehearsals: Vec<String>,
}

impl Summary {
    /// Where PD members and status ports serve it.
    pub const PATH: &str = "/dashboard/api/summary";
}

#[derive(Clone, Default, Serialize)]
pub struct Member {
    pub name: String,
    pub address: String,
    pub is_leader: bool,
    #[serde(skip)]
    pub id: u64,
    /// Where it takes Raft messages.
    #[serde(skip)]
    pub peer_address: String,
    #[serde(skip)]
    pub is_learner: bool,
    /// It runs this collector.
    #[serde(skip)]
    pub is_me: bool,
}

impl Member {
    /// Names the member in a message.
    pub fn label(&self) -> String {
        format!("{} ({})", self.name, self.address)
    }
}

/// What polling has shown about one address.
#[derive(Clone, Default)]
pub struct Node {
    /// Polls in a row that failed, also through the other members.
    pub failures: u32,
    /// Polls in a row at which this member did not reach it.
    pub direct_failures: u32,
    /// The latest one.
    pub report: Option<Report>,
    /// The node's clock is at least this far ahead of the collector's, or behind if negative.
    pub clock_offset_ms: i64,
    /// Polls in a row at which it was not ready.
    pub unready_polls: u32,
}

impl Node {
    /// Returns the node after a successful poll.
    fn with_report(&self, report: Option<Report>, clock_offset_ms: i64) -> Node {
        let is_ready = report.as_ref().is_none_or(|report| report.state.obstacles.is_empty());
        Node {
            failures: 0,
            direct_failures: 0,
            report,
            clock_offset_ms,
            unready_polls: if is_ready { 0 } else { self.unready_polls + 1 },
        }
    }
}

/// The cluster after one round of polling.
#[derive(Clone, Default)]
pub struct Cluster {
    /// Zero before the first round.
    pub time_ms: u64,
    /// The last one that a PD leader provided.
    pub topology: Topology,
    /// Empty unless a store is behind.
    pub voter_sets: VoterSets,
    /// Rounds in a row without a PD leader.
    pub leader_failures: u32,
    pub members: Vec<Member>,
    pub nodes: BTreeMap<String, Node>,
    pub links: Observations,
    pub journal: Journal,
    pub timings: Timings,
}

impl Cluster {
    pub fn responds(&self, address: &str) -> bool {
        self.nodes.get(address).is_none_or(|node| node.failures < FAILURES_MAX)
    }

    /// Returns true unless this member failed to reach the node in the last round.
    fn is_direct(&self, address: &str) -> bool {
        self.nodes.get(address).is_none_or(|node| node.direct_failures == 0)
    }

    /// Returns true if the store started from an old copy of its disk, and still has replicas that do not vote.
    pub fn is_behind(&self, store: &Store) -> bool {
        self.write_state(&store.address).quarantined_replicas > 0
    }

    /// The latest report of a node that responds.
    pub fn report(&self, address: &str) -> Option<&Report> {
        self.nodes.get(address)?.report.as_ref().filter(|_| self.responds(address))
    }

    /// What impairs the writes of a node that responds.
    pub fn write_state(&self, address: &str) -> WriteState {
        let state = self.report(address).map(|report| &report.state);
        state.and_then(|state| state.writes.get(address)).cloned().unwrap_or_default()
    }

    /// Each process that responded in this round, once, under its store's address if it has one.
    pub fn processes(&self) -> impl Iterator<Item = (&String, &Node, &Report)> {
        let mut seen = BTreeSet::new();
        self.addresses().filter_map(move |address| {
            let node = self.nodes.get(address).filter(|node| node.failures == 0)?;
            let report = node.report.as_ref()?;
            seen.insert(report.process).then_some((address, node, report))
        })
    }

    /// Returns the address under which [`Cluster::processes`] lists the process at `address`.
    pub fn process_address<'a>(&'a self, address: &'a str) -> &'a str {
        let process = |address: &str| Some(self.nodes.get(address)?.report.as_ref()?.process);
        let first = process(address).and_then(|own| self.addresses().find(|other| process(other) == Some(own)));
        first.map_or(address, String::as_str)
    }

    /// The address and the label of each store, and then of each PD member.
    pub fn labels(&self) -> impl Iterator<Item = (&String, String)> {
        let stores = self.topology.stores.iter().map(|store| (&store.address, store.label()));
        stores.chain(self.members.iter().map(|member| (&member.address, member.label())))
    }

    /// While regions are closed, returns a value that changes with each step of a flashback.
    pub fn flashback_progress(&self) -> Option<Progress> {
        let closed = self.topology.regions_closed as u64;
        let reports = self.nodes.values().filter_map(|node| node.report.as_ref());
        let steps = reports.map(|report| report.gauges.flashback_steps).fold(0, u64::wrapping_add);
        (closed > 0).then(|| Progress("flashback".to_owned(), (closed << 32) ^ steps))
    }

    /// Returns how long the value has been the same. Time in which no collector ran does not count.
    pub fn unchanged_for(&self, progress: &Progress) -> Duration {
        self.timings
            .dashboard_poll
            .saturating_mul(self.journal.unchanged_rounds(progress))
    }

    pub fn health(&self) -> Health {
        Health::of(health::findings(self), &self.journal)
    }

    /// Records what has changed since the previous round.
    pub fn update_journal(&mut self) {
        let findings = health::findings(self);
        let mut journal = std::mem::take(&mut self.journal);
        journal.update(self, &findings);
        self.journal = journal;
    }

    pub fn summary(&self) -> Summary {
        let stores = &self.topology.stores;
        Summary {
            role: self.topology.jobs.role.clone(),
            rehearsals: self.topology.jobs.rehearsals.clone(),
            health: self.health(),
            members: self.members.iter().map(|member| member.address.clone()).collect(),
            members_up: self.members.iter().filter(|member| self.runs(&member.address)).count(),
            stores: stores.iter().map(|store| store.address.clone()).collect(),
            stores_up: stores.iter().filter(|store| self.is_up(store)).count(),
            regions: self.topology.regions,
            is_current: self.leader_failures == 0,
            broken_links: self.listed_links(),
            zones: self.zones(),
            repair: self.topology.repair,
        }
    }

    fn has_unconfirmed_fault(&self) -> bool {
        self.leader_failures == 1 || self.nodes.values().any(|node| node.failures == 1 || node.unready_polls == 1)
    }

    fn set_topology(&mut self, mut topology: Topology) {
        if !self.members.iter().any(|member| member.is_leader) {
            // Another member has relayed it. One that has missed a change of the members must leave the status to the others.
            if !self.members.iter().map(|member| &member.id).eq(&topology.members) {
                self.leader_failures += 1;
                return;
            }
            self.members
                .iter_mut()
                .for_each(|member| member.is_leader = member.id == topology.leader);
        }
        // A new PD leader has not surveyed the zones yet.
        if topology.zones.label.is_empty() && topology.leader != 0 {
            topology.zones = std::mem::take(&mut self.topology.zones);
        }
        // A new PD leader knows a store's disk only after its next heartbeat.
        for store in topology
            .stores
            .iter_mut()
            .filter(|store| store.disk_used == 0 && store.disk_free == 0)
        {
            if let Some(old) = self.topology.stores.iter().find(|old| old.id == store.id) {
                (store.disk_used, store.disk_free) = (old.disk_used, old.disk_free);
            }
        }
        (self.topology, self.leader_failures) = (topology, 0);
    }

    fn addresses(&self) -> impl Iterator<Item = &String> {
        let stores = self.topology.stores.iter().map(|store| &store.address);
        stores.chain(self.members.iter().map(|member| &member.address))
    }
}

struct Poll {
    /// The node's unparsed report and its clock offset.
    direct: Result<(Bytes, i64), Error>,
    /// Its report, as another member has fetched it.
    relayed: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Regular,
    /// Checks whether a failure lasts. It adds nothing to the history.
    Confirming,
}

pub struct Collector {
    pub(crate) pd: Handle,
    pub(crate) client: Client,
    pub(crate) reader: Reader,
    pub(crate) history: Mutex<History>,
    pub(crate) node_history: Mutex<NodeHistory>,
    pub(crate) heat: Mutex<Heat>,
    cluster: Mutex<Arc<Cluster>>,
    journal_file: PathBuf,
    journal_changed: Notify,
}

impl Collector {
    /// `dir` is the PD member's directory.
    pub fn new(
        pd: Handle,
        dialer: Dialer,
        survey: LatestSurvey,
        gc_life_time: Duration,
        timings: Timings,
        dir: &Path,
    ) -> Arc<Collector> {
        let has_tls = dialer.is_secure();
        Arc::new(Collector {
            pd,
            client: Client::new(dialer),
            reader: Reader::new(survey, gc_life_time, has_tls),
            history: Mutex::default(),
            node_history: Mutex::default(),
            heat: Mutex::default(),
            cluster: Mutex::new(Arc::new(Cluster {
                timings,
                ..Cluster::default()
            })),
            journal_file: dir.join("events.json"),
            journal_changed: Notify::new(),
        })
    }

    /// Polls until aborted, or until this member is removed.
    pub async fn run(self: Arc<Self>) {
        let path = self.journal_file.clone();
        let journal = blocking(move || Journal::load(&path)).await;
        Arc::make_mut(&mut *self.cluster.lock()).journal = journal;
        tokio::select! {
            () = self.collect() => {}
            () = self.save_journal() => {}
        }
    }

    async fn collect(self: &Arc<Self>) {
        let mut pause = STARTUP_INTERVAL;
        while !self.pd.status().removed {
            tokio::time::sleep(pause).await;
            let cluster = self.round(Round::Regular).await;
            if cluster.topology.stores.is_empty() {
                pause = STARTUP_INTERVAL;
                continue;
            }
            if cluster.has_unconfirmed_fault() {
                tokio::time::sleep(CONFIRM_AFTER).await;
                self.round(Round::Confirming).await;
            }
            // Rounds start in the middle of the timeline's slots, so that each slot gets one.
            let interval_ms = cluster.timings.dashboard_poll.as_millis() as u64;
            pause = Duration::from_millis(interval_ms - (WallTime::now().0 + interval_ms / 2) % interval_ms);
        }
    }

    /// Runs apart from the rounds, so that a stalled disk does not stop them.
    async fn save_journal(&self) {
        loop {
            self.journal_changed.notified().await;
            let (cluster, path) = (self.cluster.lock().clone(), self.journal_file.clone());
            if let Err(error) = blocking(move || cluster.journal.save(&path)).await {
                tracing::warn!(path = %self.journal_file.display(), %error, "cannot save the dashboard's events");
            }
        }
    }

    pub(crate) fn cluster(&self) -> Result<Arc<Cluster>, Error> {
        match self.cluster.lock().clone() {
            _ if self.pd.status().removed => Err(Error::new(axum::http::StatusCode::GONE, "this PD member was removed")),
            cluster if cluster.time_ms == 0 => Err(Error::unavailable("this PD member is starting")),
            cluster => Ok(cluster),
        }
    }

    /// Like [`Collector::cluster`], with the jobs as they are now. Advice about a job must not outlast its record.
    pub(crate) async fn cluster_with_current_jobs(&self) -> Result<Arc<Cluster>, Error> {
        let mut cluster = self.cluster()?;
        if let Ok(Ok(jobs)) = tokio::time::timeout(JOBS_TIMEOUT, JobsView::read(&self.pd)).await
            && jobs != cluster.topology.jobs
        {
            Arc::make_mut(&mut cluster).topology.jobs = jobs;
        }
        Ok(cluster)
    }

    /// Sends a request to the PD leader, which may be this member. The other members forward it if this one is cut off.
    pub(crate) async fn ask_leader(&self, path: &str) -> Result<Bytes, Error> {
        let leader = self.members().into_iter().find(|member| member.is_leader);
        let cluster = self.cluster.lock().clone();
        if leader.as_ref().is_none_or(|leader| !cluster.is_direct(&leader.address))
            && let Some(body) = self.ask_others(&cluster, path).await
        {
            return Ok(body);
        }
        let leader = leader.ok_or_else(|| Error::unavailable("PD has no leader"))?;
        self.client.get(&leader.address, path, TIMEOUT).await
    }

    fn members(&self) -> Vec<Member> {
        let status = self.pd.status();
        let members = status.members.iter().filter_map(|member| {
            let client_url = member.client_urls.first()?;
            Some(Member {
                name: member.name.clone(),
                address: strip_scheme(client_url).to_owned(),
                is_leader: status.leader == Some(pd::MemberId(member.id)),
                id: member.id,
                peer_address: strip_scheme(member.peer_urls.first().unwrap_or(client_url)).to_owned(),
                is_learner: member.is_learner,
                is_me: member.id == status.me.0,
            })
        });
        members.collect()
    }

    async fn round(self: &Arc<Self>, round: Round) -> Arc<Cluster> {
        let mut cluster = Cluster::clone(&self.cluster.lock());
        (cluster.time_ms, cluster.members) = (WallTime::now().0, self.members());
        let is_starting = cluster.topology.stores.is_empty();
        let topology = self.ask_leader(TOPOLOGY_PATH).await.and_then(|body| client::parse(&body));
        match topology {
            Ok(topology) => cluster.set_topology(topology),
            Err(_) => cluster.leader_failures += 1,
        }
        self.update_voter_sets(&mut cluster).await;
        let addresses: Vec<String> = cluster.addresses().cloned().collect();
        let peer_addresses = cluster.members.iter().map(|member| &member.peer_address);
        self.client
            .retain(&Vec::from_iter(addresses.iter().chain(peer_addresses).cloned()));
        let polls = join_all(addresses.iter().map(|address| self.poll(&cluster, address)));
        let links = futures::future::join(self.links_of_others(&cluster), self.closed_peer_ports(&cluster));
        let (polls, links, (leader, others)) = tokio::join!(polls, links, self.other_journals());
        (cluster.links.of_others, cluster.links.closed_peer_ports) = links;
        cluster.journal = cluster.journal.best(leader, others, is_starting);
        let collector = self.clone();
        blocking(move || collector.record(round, cluster, addresses.into_iter().zip(polls))).await
    }

    /// Keeps the previous sets if the leader does not provide them.
    async fn update_voter_sets(&self, cluster: &mut Cluster) {
        if !cluster.topology.stores.iter().any(|store| cluster.is_behind(store)) {
            cluster.voter_sets.clear();
        } else if cluster.leader_failures == 0
            && let Ok(body) = self.ask_leader(voters::LEADER_PATH).await
            && let Ok(sets) = client::parse(&body)
        {
            cluster.voter_sets = sets;
        }
    }

    /// Returns the journals of the leader and of the remaining members. A follower needs only the leader's, unless that is still
    /// starting.
    async fn other_journals(&self) -> (Option<Journal>, Vec<Journal>) {
        let status = self.pd.status();
        let leader = status.leader.filter(|leader| *leader != status.me);
        if let Some(leader) = leader.and_then(|leader| status.member(leader)) {
            match self.journal_of(leader).await {
                Err(Error::Rejected { .. }) => {}
                outcome => return (outcome.ok(), Vec::new()),
            }
        }
        let others = status.members.iter().filter(|member| member.id != status.me.0);
        let journals = join_all(others.map(|member| self.journal_of(member))).await;
        (None, journals.into_iter().flatten().collect())
    }

    async fn journal_of(&self, member: &proto::ferrite_pd::Member) -> Result<Journal, Error> {
        let address = member.client_urls.first().map_or("", |url| strip_scheme(url));
        self.client.json(address, JOURNAL_PATH, TIMEOUT).await
    }

    async fn poll(&self, cluster: &Cluster, address: &str) -> Poll {
        let (direct, relayed) = tokio::join!(self.poll_directly(address), self.maybe_relay(cluster, address, REPORT_PATH));
        Poll { direct, relayed }
    }

    async fn poll_directly(&self, address: &str) -> Result<(Bytes, i64), Error> {
        let report = self.client.get(address, REPORT_PATH, TIMEOUT).await?;
        let sent = WallTime::now().0 as i64;
        let clock: i64 = self.client.json(address, CLOCK_PATH, TIMEOUT).await?;
        // The node read its clock during the round trip, so a slow response is never mistaken for skew.
        let nearest = clock.max(sent).min(WallTime::now().0 as i64);
        Ok((report, clock.saturating_sub(nearest)))
    }

    fn record(&self, round: Round, mut cluster: Cluster, polls: impl Iterator<Item = (String, Poll)>) -> Arc<Cluster> {
        let mut previous = std::mem::take(&mut cluster.nodes);
        let mut keys = BTreeMap::new();
        for (address, poll) in polls {
            let old = previous.remove(&address).unwrap_or_default();
            let (direct_failures, old_offset_ms) = (old.direct_failures + 1, old.clock_offset_ms);
            let mut node = match (poll.direct, poll.relayed) {
                (Ok((body, clock_offset_ms)), _) => old.with_report(client::parse(&body).ok(), clock_offset_ms),
                (Err(Error::Rejected { .. }), _) => Node::default(),
                (Err(Error::Unreachable { .. }), Some(body)) => Node {
                    direct_failures,
                    ..old.with_report(client::parse(&body).ok(), old_offset_ms)
                },
                (Err(Error::Unreachable { .. }), None) => Node {
                    direct_failures,
                    failures: old.failures + 1,
                    ..old
                },
            };
            if let Some(report) = node.report.as_mut().filter(|report| !report.keys.is_empty()) {
                keys.insert(report.process, std::mem::take(&mut report.keys));
            }
            cluster.nodes.insert(address, node);
        }
        cluster.update_links();
        if round == Round::Regular {
            self.record_history(&cluster, keys.into_values().flatten().collect());
        }
        let has_stores = !cluster.topology.stores.is_empty();
        cluster.journal.rounds += u64::from(has_stores && round == Round::Regular);
        if has_stores || cluster.leader_failures >= STARTUP_ROUNDS {
            cluster.update_journal();
        }
        let cluster = Arc::new(cluster);
        let old = std::mem::replace(&mut *self.cluster.lock(), cluster.clone());
        let (old, new) = (&old.journal, &cluster.journal);
        if old.events != new.events || old.rounds / SAVE_ROUNDS != new.rounds / SAVE_ROUNDS {
            self.journal_changed.notify_one();
        }
        cluster
    }

    fn record_history(&self, cluster: &Cluster, keys: Vec<KeyLoad>) {
        let disk_used = cluster.topology.stores.iter().map(|store| store.disk_used).sum();
        let mut point = Point {
            time_ms: cluster.time_ms,
            disk_used,
            ..Point::default()
        };
        cluster
            .processes()
            .for_each(|(_, _, report)| point.rates.add(&report.rates, 1.0));
        self.history.lock().push(point);
        self.node_history.lock().push(cluster);
        self.heat.lock().push(cluster.time_ms, &keys);
    }
}
