//! Tests of several stores that run on threads in one process.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::*;
use crate::command::ConfKind;
use crate::log::{EngineLog, LogConfig};
use crate::region::AdminError;
use crate::store;
use engine::{Cf, MemEngine};
use proto::metapb::{Peer as PeerMeta, Region, RegionEpoch};

mod full_disk;
mod log_budget;
mod memory;
mod observers;
mod sessions;
mod slow;
mod split_peers;
mod threads;

/// Delivers to stores of the same test by direct call.
#[derive(Default)]
struct Net {
    stores: RwLock<BTreeMap<u64, RaftStore>>,
    cut: RwLock<Option<u64>>,
    /// The store whose disk is slow.
    slow: Arc<AtomicU64>,
    groups: slow::Groups,
    /// Replaces the usual length of a tick.
    tick: Option<base::TimeSpan>,
    /// Replaces the usual election timeout.
    election_ticks: Option<u32>,
    log: LogConfig,
}

struct Link {
    net: Arc<Net>,
    from: u64,
}

impl Link {
    fn open(&self, to: u64) -> Option<RaftStore> {
        let cut = *self.net.cut.read();
        let dead = cut == Some(to) || cut == Some(self.from);
        self.net.stores.read().get(&to).filter(|_| !dead).cloned()
    }
}

impl Transport for Link {
    fn send(&self, messages: Vec<RaftMessage>) {
        for message in messages {
            let to = message.to.as_ref().map_or(0, |to| to.store_id);
            if let Some(store) = self.open(to) {
                store.post_messages(vec![message]);
            }
        }
    }

    fn send_snapshot(&self, message: RaftMessage, key: crate::snapshot::Key, _: bool, done: Box<dyn FnOnce(bool) + Send>) {
        let source = self.net.stores.read().get(&self.from).cloned();
        let target = self.open(message.to.as_ref().map_or(0, |to| to.store_id));
        base::thread::spawn("snap-test", move || {
            let carry = || -> Option<()> {
                let target = target?;
                let mut receiving = target.receive_snapshot(&message).ok()?;
                let made = source?.snapshots().made(key)?;
                made.read(0, &mut |part| receiving.part(&part)).ok()?;
                receiving.finish().ok()?;
                target.on_messages(vec![message]);
                Some(())
            };
            done(carry().is_some());
        });
    }

    fn cancel_snapshots(&self, _: StoreId) {}
}

struct Quiet;

impl Reporter for Quiet {
    fn report(&self, _: Report) {}
    fn split_wanted(&self, _: SplitWanted) {}
    fn forget(&self, _: RegionId) {}
    fn ask_membership(&self, _: RaftMessage) {}
}

fn regions(stores: u64) -> Vec<Region> {
    let ranges = [("", "m"), ("m", "")];
    let make = |(at, (start, end)): (usize, &(&str, &str))| Region {
        id: at as u64 + 1,
        start_key: start.to_string().into(),
        end_key: end.to_string().into(),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: (1..=stores)
            .map(|s| PeerMeta {
                id: 10 * (at as u64 + 1) + s,
                store_id: s,
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    ranges.iter().enumerate().map(make).collect()
}

fn start_store(net: &Arc<Net>, dir: &Path, id: u64, regions: &[Region]) -> RaftStore {
    let engine: Arc<dyn Engine> = Arc::new(threads::BlockingEngine {
        engine: MemEngine::new(),
        store: id,
        slow: net.slow.clone(),
    });
    let dir = dir.join(id.to_string());
    let log = EngineLog::open(&dir.join("log"), &net.log, Box::new(|error| panic!("{error}"))).expect("open log");
    let log: Arc<dyn RaftLog> = Arc::new(slow::Log::new(log, id, net.slow.clone(), net.groups.clone()));
    store::write_ident(&*engine, ClusterId(7), StoreId(id)).expect("ident");
    store::write_regions(&*engine, &*log, StoreId(id), regions).expect("regions");
    let config = Config {
        tick: net.tick.unwrap_or(base::TimeSpan::millis(20)),
        // A long timeout keeps a briefly stalled thread from deposing the leader that a test uses.
        election_ticks: net.election_ticks.unwrap_or(50),
        lease: base::TimeSpan::millis(160),
        log_entries_max: 50,
        flush_interval: base::TimeSpan::millis(100),
        hibernate_after: base::TimeSpan::millis(200),
        // The first store has the threads of a small machine, and the others more.
        raft_threads: 3 * id as u32 - 2,
        apply_threads: 3 * id as u32 - 2,
        ..Config::default()
    };
    let started = RaftStore::start(Parts {
        garbage: digest::NO_GARBAGE,
        store: StoreId(id),
        cluster: ClusterId(7),
        config,
        entry_memory: ByteSize::mib(16),
        engine,
        log,
        snapshots: Arc::new(FileSnapshots::open(&dir.join("snap")).expect("open snapshots")),
        staging: Arc::<engine::staging::MemStaging>::default(),
        space: Space::default(),
        transport: Arc::new(Link {
            net: net.clone(),
            from: id,
        }),
        reporter: Arc::new(Quiet),
        answer: Box::new(|answer| answer()),
        seed: id,
        fatal: Box::new(|error| panic!("store died: {}", base::log::chain(error))),
    });
    let started = started.expect("start");
    net.stores.write().insert(id, started.clone());
    started
}

struct Cluster {
    net: Arc<Net>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts `stores` stores, of which the first `members` have the regions' peers.
    fn new(stores: u64, members: u64) -> Cluster {
        Cluster::on(Net::default(), stores, members)
    }

    /// Starts three stores with the first region. The first store leads it, and no election timeout passes, however long the
    /// machine stalls. It begins as the only voter, because the others would not vote for a timeout after their start.
    fn without_elections() -> Cluster {
        let net = Net {
            election_ticks: Some(1_000_000),
            ..Net::default()
        };
        let cluster = Cluster::on(net, 3, 1);
        cluster.must_put("a", "1");
        for store in [2, 3] {
            cluster.must_change(RegionId(1), vec![one(ConfKind::AddLearner, 1, store)]);
            must("the snapshot", || cluster.holds(store, "a").then_some(()));
            cluster.must_change(RegionId(1), vec![one(ConfKind::AddVoter, 1, store)]);
        }
        cluster.must_put("aa", "1");
        must("all replicas", || {
            (1..=3).all(|store| cluster.holds(store, "aa")).then_some(())
        });
        cluster
    }

    fn on(net: Net, stores: u64, members: u64) -> Cluster {
        testkit::reserve_core();
        let cluster = Cluster {
            net: Arc::new(net),
            dir: tempfile::tempdir().expect("temp dir"),
        };
        for id in 1..=stores {
            let held = if id <= members { regions(members) } else { Vec::new() };
            start_store(&cluster.net, cluster.dir.path(), id, &held);
        }
        cluster
    }

    fn stores(&self) -> Vec<RaftStore> {
        self.net.stores.read().values().cloned().collect()
    }

    fn leader_of(&self, region: RegionId) -> Option<(RaftStore, Arc<Region>)> {
        let cut = *self.net.cut.read();
        let live = self.stores().into_iter().filter(|store| Some(store.store_id().0) != cut);
        live.filter_map(|store| {
            let led = store.led_regions().into_iter().find(|r| r.id == region.0)?;
            Some((store, led))
        })
        .next()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for store in self.stores() {
            store.stop().expect("stop");
        }
        self.net.stores.write().clear();
    }
}

/// Only detects a hang.
const PATIENCE: Duration = Duration::from_secs(120);

/// Polls `attempt` until it returns a value.
fn must<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = MonoTime::now() + PATIENCE;
    let pause = crossbeam_channel::tick(Duration::from_millis(5));
    while MonoTime::now() < deadline {
        if let Some(value) = attempt() {
            return value;
        }
        pause.recv().expect("a tick channel never closes");
    }
    panic!("timed out waiting for {what}");
}

fn region_of(key: &str) -> RegionId {
    RegionId(if key < "m" { 1 } else { 2 })
}

fn wait<T: Send + 'static>(call: impl FnOnce(Box<dyn FnOnce(T) + Send>)) -> Option<T> {
    let (send, receive) = crossbeam_channel::bounded(1);
    call(Box::new(move |value| drop(send.send(value))));
    receive.recv_timeout(PATIENCE).ok()
}

impl Cluster {
    fn ctx(&self, region: &Region) -> Context {
        Context {
            region: RegionId(region.id),
            epoch: region.region_epoch.unwrap_or_default(),
            ..Context::default()
        }
    }

    fn must_put(&self, key: &str, value: &str) {
        must("a put", || {
            let (store, region) = self.leader_of(region_of(key))?;
            let change = Modify::Put {
                cf: engine::Cf::Default,
                key: key.to_owned().into(),
                value: value.to_owned().into(),
            };
            let deadline = MonoTime::now() + Duration::from_secs(1);
            wait(|reply| store.write(&self.ctx(&region), vec![change], deadline, reply))?.ok()
        });
    }

    fn must_get(&self, key: &str) -> Option<String> {
        must("a get", || {
            let (store, region) = self.leader_of(region_of(key))?;
            let snapshot = wait(|reply| store.snapshot(&self.ctx(&region), MonoTime::now(), reply))?.ok()?;
            let value = snapshot.get(engine::Cf::Default, key.as_bytes()).expect("read");
            Some(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
        })
    }

    /// Returns true if the store's engine has the key, whether or not the store leads.
    fn holds(&self, store: u64, key: &str) -> bool {
        let store = self.net.stores.read().get(&store).cloned().expect("known store");
        store
            .engine()
            .get(engine::Cf::Default, &engine::keys::data_key(key.as_bytes()))
            .expect("read")
            .is_some()
    }

    fn must_change(&self, region: RegionId, changes: Vec<ConfOne>) {
        must("a change of membership", || {
            let (store, meta) = self.leader_of(region)?;
            let epoch = meta.region_epoch.unwrap_or_default();
            wait::<std::result::Result<(), AdminError>>(|reply| store.change_membership(region, epoch, changes.clone(), reply))?
                .ok()
        });
    }
}

fn one(kind: ConfKind, region: u64, store: u64) -> ConfOne {
    ConfOne {
        kind: kind as i32,
        peer: Some(PeerMeta {
            id: 10 * region + store,
            store_id: store,
            ..Default::default()
        }),
    }
}

/// Splits region 1 at these keys.
fn must_split(cluster: &Cluster, keys: &[&str]) {
    must("a split", || {
        let (store, region) = cluster.leader_of(RegionId(1))?;
        let one = |(at, key): (usize, &&str)| SplitOne {
            key: key.to_string().into(),
            region_id: 100 + at as u64,
            peer_ids: region
                .peers
                .iter()
                .map(|peer| 1000 + 10 * at as u64 + peer.store_id)
                .collect(),
        };
        let parts = keys.iter().enumerate().map(one).collect();
        let epoch = region.region_epoch.unwrap_or_default();
        wait::<std::result::Result<(), AdminError>>(|reply| store.split(RegionId(1), epoch, parts, reply))?.ok()
    });
}

#[test]
fn region_splits_on_all_stores_and_keeps_serving() {
    let cluster = Cluster::new(3, 3);
    for i in 0..30 {
        cluster.must_put(&format!("a{i:02}"), &i.to_string());
    }
    must_split(&cluster, &["a10", "a20"]);
    for (region, start, end) in [(100, "", "a10"), (101, "a10", "a20"), (1, "a20", "m")] {
        let (store, led) = must("a leader of each part", || cluster.leader_of(RegionId(region)));
        assert_eq!((&led.start_key[..], &led.end_key[..]), (start.as_bytes(), end.as_bytes()));
        assert_eq!(led.region_epoch.map(|epoch| epoch.version), Some(3));
        let snapshot = must("a read", || {
            wait(|reply| store.snapshot(&cluster.ctx(&led), MonoTime::now(), reply))?.ok()
        });
        let key = if start.is_empty() { "a05" } else { start }.to_owned();
        let found = snapshot.get(engine::Cf::Default, key.as_bytes()).expect("read");
        assert!(found.is_some(), "{key} in region {region}");
        let change = Modify::Put {
            cf: engine::Cf::Default,
            key: key.into(),
            value: "new".into(),
        };
        let wrote = must("a write", || {
            let deadline = MonoTime::now() + PATIENCE;
            wait(|reply| store.write(&cluster.ctx(&led), vec![change.clone()], deadline, reply))
        });
        assert_eq!(wrote, Ok(()));
    }
    for store in cluster.stores() {
        must("all parts on every store", || (store.counts().0 == 4).then_some(()));
    }
    let (store, led) = must("a leader", || cluster.leader_of(RegionId(1)));
    let old = Context {
        epoch: RegionEpoch { conf_ver: 1, version: 1 },
        ..cluster.ctx(&led)
    };
    match wait(|reply| store.snapshot(&old, MonoTime::now(), reply)) {
        Some(Err(KvError::EpochNotMatch { current })) => {
            let mut ids: Vec<_> = current.iter().map(|region| region.id).collect();
            ids.sort();
            assert_eq!(ids, [1, 100, 101], "the regions that now cover the old range");
        }
        other => panic!("unexpected result: {:?}", other.map(|read| read.map(drop))),
    }
}

/// Returns the digests of a region's replicas at one log index.
fn digests(cluster: &Cluster, region: RegionId, number: u64) -> Vec<digest::Digest> {
    must("an entry that asks for digests", || {
        let (store, _) = cluster.leader_of(region)?;
        let request = digest::Request {
            number,
            ..Default::default()
        };
        wait::<std::result::Result<(), AdminError>>(|reply| store.begin_digest(region, request, reply))?.ok()
    });
    let stores = cluster.stores();
    let digest = |store: &RaftStore| must("a digest", || store.digest(region, number)).expect("no corruption");
    stores.iter().map(digest).collect()
}

#[test]
fn digests_match_under_concurrent_writes() {
    let cluster = Cluster::new(3, 3);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for i in 0.. {
                if is_over.load(Ordering::Acquire) {
                    break;
                }
                cluster.must_put(&format!("a{}", i % 50), &i.to_string());
            }
        });
        for number in 1..=20 {
            let all = digests(&cluster, RegionId(1), number);
            assert!(all.iter().all(|digest| *digest == all[0]), "{all:?}");
        }
        is_over.store(true, Ordering::Release);
    });
    // The digests detect data that no log entry wrote.
    let mut stray = engine::Batch::new();
    stray.put(engine::Cf::Default, engine::keys::data_key(b"b"), "stray");
    cluster.stores()[1].engine().write(stray).expect("memory takes it");
    let all = digests(&cluster, RegionId(1), 21);
    assert_eq!(all[0], all[2]);
    assert_eq!(
        (all[1].index, all[1].families[0].keys),
        (all[0].index, all[0].families[0].keys + 1)
    );
}

#[test]
fn writes_reach_all_stores_and_reads_see_them() {
    let cluster = Cluster::new(3, 3);
    for i in 0..20 {
        cluster.must_put(&format!("a{i}"), &i.to_string());
        cluster.must_put(&format!("x{i}"), &i.to_string());
    }
    for i in 0..20 {
        assert_eq!(cluster.must_get(&format!("a{i}")), Some(i.to_string()));
        assert_eq!(cluster.must_get(&format!("x{i}")), Some(i.to_string()));
    }
    assert_eq!(cluster.must_get("b"), None);
    for store in 1..=3 {
        must("replication", || cluster.holds(store, "x19").then_some(()));
    }
}

#[test]
fn leadership_moves_on_transfer_and_on_partition() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "1");
    let (leader, region) = cluster.leader_of(RegionId(1)).expect("it just answered");
    let target = *region
        .peers
        .iter()
        .find(|p| p.store_id != leader.store_id().0)
        .expect("three peers");
    must("a transfer", || {
        wait::<std::result::Result<(), AdminError>>(|reply| leader.transfer_leader(RegionId(1), PeerId(target.id), reply))?.ok()
    });
    must("the new leader", || {
        cluster
            .leader_of(RegionId(1))
            .filter(|(store, _)| store.store_id().0 == target.store_id)
    });
    assert_eq!(cluster.must_get("a"), Some("1".to_owned()));
    *cluster.net.cut.write() = Some(target.store_id);
    cluster.must_put("a", "2");
    assert_eq!(cluster.must_get("a"), Some("2".to_owned()));
    *cluster.net.cut.write() = None;
    cluster.must_put("a", "3");
    assert_eq!(cluster.must_get("a"), Some("3".to_owned()));
}

#[test]
fn idle_regions_hibernate_and_survive_leader_failure() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "1");
    cluster.must_put("x", "1");
    let all_hibernated = || cluster.stores().iter().all(|store| store.hibernating() == 2).then_some(());
    must("hibernation", all_hibernated);
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(1)));
    *cluster.net.cut.write() = Some(leader.store_id().0);
    // There are no requests, so the other stores must detect the failure themselves.
    must("another leader", || cluster.leader_of(RegionId(1)));
    cluster.must_put("a", "2");
    must("hibernation without that store", || {
        let mut others = cluster
            .stores()
            .into_iter()
            .filter(|store| store.store_id() != leader.store_id());
        others.all(|store| store.hibernating() == 2).then_some(())
    });
    *cluster.net.cut.write() = None;
    must("hibernation after the partition", all_hibernated);
    assert_eq!(cluster.must_get("a"), Some("2".to_owned()));
    assert_eq!(cluster.must_get("x"), Some("1".to_owned()));
}

/// Its leaders would otherwise stay in place, although their regions cannot commit writes.
#[test]
fn leaders_fail_over_when_disk_hangs() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "1");
    let (hung, first) = must("a leader", || cluster.leader_of(RegionId(1)));
    let leads = |store: &RaftStore, id| store.led_regions().iter().any(|region| region.id == id);
    must("both regions to hibernate with their leaders on that store", || {
        let (leader, second) = cluster.leader_of(RegionId(2))?;
        if !leads(&hung, 2) {
            let to = base::PeerId(crate::region::peer_on(&second, hung.store_id())?.id);
            wait(|reply| leader.transfer_leader(RegionId(2), to, reply))?.ok()?;
        }
        (leads(&hung, 2) && cluster.stores().iter().all(|store| store.hibernating() == 2)).then_some(())
    });
    cluster
        .net
        .slow
        .store(slow::BLOCK_WRITES + hung.store_id().0, Ordering::Relaxed);
    // One region gets a write, and the other stays hibernated.
    let (cf, key, deadline) = (engine::Cf::Default, "b".into(), MonoTime::now() + PATIENCE);
    hung.write(
        &cluster.ctx(&first),
        vec![Modify::Delete { cf, key }],
        deadline,
        Box::new(drop),
    );
    for id in [1, 2] {
        let is_new_leader = |store: &RaftStore| store.store_id() != hung.store_id() && leads(store, id);
        must("another leader", || cluster.stores().into_iter().find(is_new_leader));
    }
    assert_eq!(hung.disk_health().worst().state, crate::disk_health::DiskState::Hung);
    let (reply, replied) = crossbeam_channel::bounded(1);
    hung.snapshot_at(&cluster.ctx(&first), 1, Box::new(move |read| drop(reply.send(read.err()))));
    assert!(
        matches!(replied.try_recv(), Ok(Some(KvError::NotLeader { .. }))),
        "a request is rejected without its peer, which may wait for the log"
    );
    cluster.net.slow.store(0, Ordering::Relaxed);
    cluster.must_put("c", "2");
    must("the store to catch up", || {
        cluster.holds(hung.store_id().0, "c").then_some(())
    });
}

/// Shutdown would otherwise wait forever for the thread that destroys peers.
#[test]
fn log_waiter_returns_after_shutdown() {
    let cluster = Cluster::new(1, 1);
    let store = cluster.stores().remove(0);
    store.stop().expect("stop");
    let waiter = base::thread::spawn("waiter", move || io::wait_written(&store.shared));
    must("the waiter to return", || waiter.is_finished().then_some(()));
}

/// Returns a message in which store `from` notifies store `to` that its peer of a region was removed.
fn removal(region: u64, from: u64, to: u64) -> RaftMessage {
    RaftMessage {
        region_id: region,
        from: one(ConfKind::Remove, region, from).peer,
        to: one(ConfKind::Remove, region, to).peer,
        is_tombstone: true,
        ..RaftMessage::default()
    }
}

/// A split that waited would block all applying on the store.
#[test]
fn a_split_does_not_wait_for_a_peer_that_is_being_destroyed() {
    let cluster = Cluster::new(3, 3);
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(2)));
    let slow = (1..=3).find(|id| *id != leader.store_id().0).expect("three members");
    let store = cluster.net.stores.read().get(&slow).cloned().expect("known store");
    cluster.net.slow.store(slow::BLOCK_REMOVAL + slow, Ordering::Relaxed);
    store.on_messages(vec![removal(2, leader.store_id().0, slow)]);
    must("the peer's destruction", || {
        store.shared.registry.is_destroying(RegionId(2)).then_some(())
    });
    must_split(&cluster, &["a"]);
    must("the new region's peer", || store.shared.peers.get(RegionId(100)));
    assert!(store.shared.registry.is_destroying(RegionId(2)), "its log is still there");
    cluster.net.slow.store(0, Ordering::Relaxed);
    must("the peer's removal", || {
        (!store.regions().contains(&RegionId(2))).then_some(())
    });
}

/// Deleting a range of a million keys takes seconds, and must not block other regions.
#[test]
fn other_regions_are_written_while_a_range_is_deleted() {
    let cluster = Cluster::new(1, 1);
    cluster.must_put("a", "1");
    let (store, region) = must("a leader", || cluster.leader_of(RegionId(1)));
    let (sender, results) = crossbeam_channel::bounded(1);
    let (end, ended) = crossbeam_channel::bounded::<()>(0);
    let range = Modify::DeleteRange {
        cf: engine::Cf::Default,
        start: "a".into(),
        end: "b".into(),
    };
    // The deleting thread also runs the callback, so blocking the callback keeps that thread busy.
    let reply = move |answer| {
        sender.send(answer).expect("the test listens");
        assert!(ended.recv().is_err(), "nothing is sent");
    };
    let deadline = MonoTime::now() + PATIENCE;
    store.write(&cluster.ctx(&region), vec![range], deadline, Box::new(reply));
    assert_eq!(results.recv_timeout(PATIENCE), Ok(Ok(())));
    cluster.must_put("x", "1");
    drop(end);
    assert_eq!(cluster.must_get("a"), None);
}

/// A late write would recreate the log with a gap at its start, and the store could not start again.
#[test]
fn pending_writes_do_not_recreate_destroyed_peers_log() {
    let cluster = Cluster::new(3, 3);
    cluster.must_put("a", "0");
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(1)));
    let gone = (1..=3).find(|id| *id != leader.store_id().0).expect("three members");
    cluster.net.slow.store(gone, Ordering::Relaxed);
    let store = cluster.net.stores.read().get(&gone).cloned().expect("known store");
    // The removal arrives while the peer's log is being written.
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for writer in 0..6 {
            let (cluster, is_over) = (&cluster, &is_over);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    cluster.must_put(&format!("a{writer}"), "1");
                }
            });
        }
        must("writes", || {
            (0..6).all(|writer| cluster.holds(gone, &format!("a{writer}"))).then_some(())
        });
        store.on_messages(vec![removal(1, leader.store_id().0, gone)]);
        must("the peer's destruction", || {
            (!store.regions().contains(&RegionId(1))).then_some(())
        });
        is_over.store(true, Ordering::Relaxed);
    });
    // Keep checking for as long as a write may be in flight.
    let looks = crossbeam_channel::tick(slow::DELAY);
    for _ in 0..10 {
        let found = store.shared.log.find(RegionId(1));
        assert!(matches!(found, Ok(None)), "{found:?}");
        looks.recv().expect("a tick channel never closes");
    }
}

#[test]
fn a_new_peer_gets_a_raft_snapshot_and_a_removed_one_is_destroyed() {
    let cluster = Cluster::new(4, 3);
    for i in 0..200 {
        cluster.must_put(&format!("a{i:03}"), &"v".repeat(100));
    }
    cluster.must_change(RegionId(1), vec![one(ConfKind::AddLearner, 1, 4)]);
    must("the learner's data", || {
        (cluster.holds(4, "a000") && cluster.holds(4, "a199")).then_some(())
    });
    cluster.must_change(RegionId(1), vec![one(ConfKind::AddVoter, 1, 4)]);
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(1)));
    let gone = (1..=3).find(|id| *id != leader.store_id().0).expect("three members");
    cluster.must_change(RegionId(1), vec![one(ConfKind::Remove, 1, gone)]);
    must("the removed peer's destruction", || {
        let store = cluster.net.stores.read().get(&gone).cloned().expect("known store");
        (!store.regions().contains(&RegionId(1)) && !cluster.holds(gone, "a000")).then_some(())
    });
    assert_eq!(cluster.must_get("a199"), Some("v".repeat(100)));
    cluster.must_put("x", "the other region lives on");
}

/// The peers of one poll share a thread and its per-poll state. Each client must still read its own acknowledged writes.
#[test]
fn regions_sharing_a_thread_read_acknowledged_writes() {
    const ROUNDS: u64 = 400;
    let cluster = Cluster::new(1, 1);
    cluster.must_put("a", "0");
    cluster.must_put("x", "0");
    let store = cluster.stores().remove(0);
    let mut clients = Vec::new();
    for client in 0..8 {
        let key = format!("{}{client}", if client % 2 == 0 { "a" } else { "x" });
        let (_, region) = must("a leader", || cluster.leader_of(region_of(&key)));
        let (ctx, store) = (cluster.ctx(&region), store.clone());
        clients.push(base::thread::spawn("client", move || {
            for round in 1..=ROUNDS {
                let value = bytes::Bytes::from(round.to_string());
                let change = Modify::Put {
                    cf: engine::Cf::Default,
                    key: key.clone().into(),
                    value: value.clone(),
                };
                let deadline = MonoTime::now() + PATIENCE;
                let written = wait(|reply| store.write(&ctx, vec![change], deadline, reply)).expect("answered");
                written.expect("the only peer leads");
                let view = wait(|reply| store.snapshot(&ctx, MonoTime::now(), reply)).expect("answered");
                let found = view
                    .expect("the only peer leads")
                    .get(engine::Cf::Default, key.as_bytes())
                    .expect("read");
                assert_eq!(found, Some(value), "{key} in round {round}");
            }
        }));
    }
    clients
        .into_iter()
        .for_each(|client| client.join().expect("every read saw its write"));
}

#[test]
fn joint_consensus_replaces_members() {
    let cluster = Cluster::new(5, 3);
    cluster.must_put("a", "1");
    let (leader, _) = cluster.leader_of(RegionId(1)).expect("it just answered");
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader.store_id().0).collect();
    cluster.must_change(
        RegionId(1),
        vec![
            one(ConfKind::AddVoter, 1, 4),
            one(ConfKind::AddVoter, 1, 5),
            one(ConfKind::AddLearner, 1, others[0]),
            one(ConfKind::AddLearner, 1, others[1]),
        ],
    );
    must("the joint state to be left", || {
        let (_, region) = cluster.leader_of(RegionId(1))?;
        let mut roles: Vec<_> = region.peers.iter().map(|peer| (peer.store_id, peer.role)).collect();
        roles.sort();
        let expected: Vec<_> = (1..=5).map(|id| (id, i32::from(others.contains(&id)))).collect();
        (roles == expected).then_some(())
    });
    assert_eq!(cluster.must_get("a"), Some("1".to_owned()));
    for store in 4..=5 {
        must("replication", || cluster.holds(store, "a").then_some(()));
    }
}

#[test]
fn unsafe_recovery_keeps_one_survivor_and_removes_the_other() {
    let cluster = Cluster::new(5, 5);
    cluster.must_put("a", "1");
    cluster.must_put("x", "1");
    let all = cluster.stores();
    let order = |store: usize, region, order| {
        wait::<std::result::Result<(), AdminError>>(|reply| all[store].unsafe_recovery(RegionId(region), order, reply))
    };
    let only_voter = RecoveryStep::OnlyVoter {
        above: RegionEpoch { conf_ver: 5, version: 5 },
        rolls_back: false,
    };
    let led = order(0, 1, only_voter);
    assert!(matches!(led, Some(Err(AdminError::Rejected { .. }))), "it has a leader");
    for lost in &all[2..] {
        cluster.net.stores.write().remove(&lost.store_id().0);
        lost.stop().expect("stop");
    }
    // Recovery commits entries that Raft never would.
    for region in [1, 2] {
        must("the whole log", || order(1, region, RecoveryStep::ApplyLog)?.ok());
        must("one voter", || order(1, region, only_voter)?.ok());
    }
    must("the other survivor's removal", || (all[0].counts().0 == 0).then_some(()));
    for (key, value) in [("a", "1"), ("x", "1"), ("a", "2"), ("x", "2")] {
        if value == "2" {
            cluster.must_put(key, value);
        }
        assert_eq!(cluster.must_get(key), Some(value.to_owned()));
    }
    let (leader, region) = must("a leader", || cluster.leader_of(RegionId(1)));
    assert_eq!((leader.store_id(), region.peers.len()), (StoreId(2), 1));
    let epoch = region.region_epoch.expect("it has one");
    assert_eq!(epoch.conf_ver, 5 + crate::region::recovery::RAISE);
}

#[test]
fn writes_of_many_callers_and_regions_share_a_sync() {
    const WRITES: usize = 200;
    let cluster = Cluster::new(1, 1);
    ["a", "z"].into_iter().for_each(|key| cluster.must_put(key, "1"));
    cluster.net.slow.store(1, Ordering::Relaxed);
    // A lone write gets its own sync, which on a stalled machine can happen to every write. So retry.
    must("a sync for two regions", || {
        cluster.net.groups.lock().clear();
        let (sender, results) = crossbeam_channel::bounded(WRITES);
        for key in ["a", "z"].into_iter().cycle().take(WRITES) {
            let (store, region) = cluster.leader_of(region_of(key))?;
            let (cf, key, sender) = (engine::Cf::Default, key.into(), sender.clone());
            let (changes, deadline) = (vec![Modify::Delete { cf, key }], MonoTime::now() + PATIENCE);
            store.write(
                &cluster.ctx(&region),
                changes,
                deadline,
                Box::new(move |done| drop(sender.send(done))),
            );
        }
        results.iter().take(WRITES).collect::<std::result::Result<(), _>>().ok()?;
        let groups = cluster.net.groups.lock();
        (groups.len() < WRITES / 10 && groups.contains(&2)).then_some(())
    });
}
