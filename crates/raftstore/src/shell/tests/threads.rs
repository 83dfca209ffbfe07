//! Which thread does what, and what continues while one of them blocks.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use engine::{Batch, Corruption, Filter, Snapshot};

use super::*;

/// An engine whose writes block while `slow` holds [`slow::BLOCK_ENGINE`] plus the store's ID.
pub struct BlockingEngine {
    pub engine: MemEngine,
    pub store: u64,
    pub slow: Arc<AtomicU64>,
}

impl fmt::Debug for BlockingEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingEngine").finish_non_exhaustive()
    }
}

impl Engine for BlockingEngine {
    fn write(&self, batch: Batch) -> engine::Result<()> {
        slow::hang_while(&self.slow, slow::BLOCK_ENGINE, self.store);
        self.engine.write(batch)
    }

    fn sync(&self) -> engine::Result<()> {
        self.engine.sync()
    }

    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.engine.get(cf, key)
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.engine.snapshot()
    }

    fn delete_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<()> {
        self.engine.delete_range(cf, start, end)
    }

    fn ingest(&self, cf: Cf, pairs: &mut dyn Iterator<Item = (Bytes, Bytes)>) -> engine::Result<()> {
        self.engine.ingest(cf, pairs)
    }

    fn compact_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<()> {
        self.engine.compact_range(cf, start, end)
    }

    fn set_filter(&self, cf: Cf, filter: Filter) {
        self.engine.set_filter(cf, filter);
    }

    fn approximate_size(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<u64> {
        self.engine.approximate_size(cf, start, end)
    }

    fn corruptions(&self) -> Vec<Corruption> {
        let is_corrupt = self.slow.load(Ordering::Relaxed) == slow::CORRUPT + self.store;
        Vec::from_iter(is_corrupt.then(|| Corruption {
            cf: Cf::Default,
            start: engine::keys::data_key(b"a"),
            end: engine::keys::data_key(b"b"),
            file: "1.sst".into(),
        }))
    }

    fn disk_bytes(&self) -> u64 {
        self.engine.disk_bytes()
    }
}

/// Starts a put on the leader of the key's region.
fn put(cluster: &Cluster, key: &str, bytes: usize, reply: Reply<()>) {
    let (store, region) = must("a leader", || cluster.leader_of(region_of(key)));
    // The value must not compress.
    let noise = (0..bytes).map(|at| BuildHasherDefault::<DefaultHasher>::default().hash_one(at) as u8);
    let (cf, key, value) = (Cf::Default, key.to_owned().into(), noise.collect());
    let deadline = MonoTime::now() + Duration::from_secs(60);
    store.write(&cluster.ctx(&region), vec![Modify::Put { cf, key, value }], deadline, reply);
}

/// Returns the store with one token of each kind, once it leads the first region and has applied a put.
pub(super) fn small_leader(cluster: &Cluster) -> RaftStore {
    let small = cluster.stores().remove(0);
    must("the first store to lead", || {
        let (leader, _) = cluster.leader_of(RegionId(1))?;
        if leader.store_id() != small.store_id() {
            wait(|reply| leader.transfer_leader(RegionId(1), PeerId(11), reply))?.ok()?;
        }
        small.led(RegionId(1))
    });
    cluster.must_put("a", "1");
    small
}

#[test]
fn raft_threads_apply_small_entries_and_apply_threads_large_ones() {
    let cluster = Cluster::new(1, 1);
    let applier = |bytes: usize| {
        wait(|done| {
            let name = || std::thread::current().name().unwrap_or_default().to_owned();
            put(&cluster, "a", bytes, Box::new(move |result| done(result.map(|()| name()))));
        })?
        .ok()
    };
    must("a small entry on a Raft thread", || {
        applier(100).filter(|name| name.starts_with("raft-"))
    });
    assert_eq!(must("a large entry", || applier(1 << 20)), "apply-0");
}

/// Replicates one put under each of the leader's `faults`. The followers learn of a commit only if the leader steps their
/// acknowledgements, and then sends a heartbeat.
fn must_replicate_despite(faults: &[u64]) {
    let cluster = Cluster::without_elections();
    for fault in faults {
        let key = format!("b{fault}");
        cluster.net.slow.store(fault + 1, Ordering::Relaxed);
        put(&cluster, &key, 1, Box::new(drop));
        must("the followers to apply the entry", || {
            (cluster.holds(2, &key) && cluster.holds(3, &key)).then_some(())
        });
    }
    cluster.net.slow.store(0, Ordering::Relaxed);
}

#[test]
fn a_leader_replicates_while_its_log_write_blocks() {
    must_replicate_despite(&[slow::BLOCK_WRITES]);
}

/// The first put blocks one of the four Raft threads in the engine, and the second another in the log.
#[test]
fn a_leader_replicates_while_its_engine_and_its_log_block() {
    must_replicate_despite(&[slow::BLOCK_ENGINE, slow::BLOCK_ALL]);
}

#[test]
fn a_leader_syncs_and_replicates_while_its_engine_write_blocks() {
    let cluster = Cluster::without_elections();
    let leader = cluster.stores().remove(0);
    let last_index = || leader.raft_log().peek(RegionId(1)).map(|(_, last)| last);
    cluster.net.slow.store(slow::BLOCK_ENGINE + 1, Ordering::Relaxed);
    for key in ["b", "c", "d", "e"] {
        let before = must("the log's end", last_index);
        put(&cluster, key, 1, Box::new(drop));
        must("the followers to apply the entry, and the leader to log it", || {
            (cluster.holds(2, key) && cluster.holds(3, key) && last_index() > Some(before)).then_some(())
        });
    }
    let is_applied = cluster.holds(1, "b");
    cluster.net.slow.store(0, Ordering::Relaxed);
    assert!(!is_applied);
    must("the leader to catch up", || cluster.holds(1, "e").then_some(()));
}

#[test]
fn large_writes_are_appended_during_a_sync_and_acknowledged_after_the_next() {
    let cluster = Cluster::new(1, 1);
    let store = small_leader(&cluster);
    cluster.must_put("x", "1");
    cluster.net.slow.store(slow::BLOCK_SYNCS + 1, Ordering::Relaxed);
    let (sender, results) = crossbeam_channel::bounded(2);
    for key in ["b", "y"] {
        let last_index = || store.raft_log().peek(region_of(key)).map(|(_, last)| last);
        let (before, sender) = (last_index(), sender.clone());
        put(&cluster, key, 200 << 10, Box::new(move |done| drop(sender.send(done))));
        must("the append", || (last_index() > before).then_some(()));
    }
    must("the watchdog", || store.shared.stall.is_stalled().then_some(()));
    let early = results.len();
    cluster.net.slow.store(0, Ordering::Relaxed);
    assert_eq!(early, 0);
    assert!(results.iter().take(2).all(|result| result.is_ok()));
}

#[test]
fn log_erasure_covers_entries_that_are_applied_but_not_written() {
    let (cluster, region) = (Cluster::without_elections(), RegionId(1));
    let leader = cluster.stores().remove(0);
    cluster.net.slow.store(slow::BLOCK_WRITES + 1, Ordering::Relaxed);
    put(&cluster, "b", 1, Box::new(drop));
    must("the leader to apply the entry", || cluster.holds(1, "b").then_some(()));
    let (found, ends) = (leader.raft_log().peek(region), leader.log_ends());
    cluster.net.slow.store(0, Ordering::Relaxed);
    let (_, written) = found.expect("the region has a log");
    let (_, end) = ends.into_iter().find(|(of, _)| *of == region).expect("the region has an end");
    assert!(end > written, "the end is {end}, and the log was written up to {written}");
}

/// A sole voter gets no messages, and no tick comes to its rescue within the timeout.
#[test]
fn no_write_waits_for_a_tick() {
    let cluster = Cluster {
        net: Arc::new(Net {
            tick: Some(base::TimeSpan::secs(3600)),
            ..Net::default()
        }),
        dir: tempfile::tempdir().expect("temp dir"),
    };
    start_store(&cluster.net, cluster.dir.path(), 1, &regions(1));
    std::thread::scope(|scope| {
        for key in ["a", "b", "x", "y"] {
            let cluster = &cluster;
            scope.spawn(move || {
                for _ in 0..100 {
                    let (sender, result) = crossbeam_channel::bounded(1);
                    put(cluster, key, 1, Box::new(move |done| drop(sender.send(done))));
                    assert_eq!(result.recv_timeout(Duration::from_secs(30)), Ok(Ok(())));
                }
            });
        }
    });
}

#[test]
fn posting_a_message_does_not_wait_for_the_store_lock() {
    let cluster = Cluster::new(3, 3);
    let (leader, _) = must("a leader", || cluster.leader_of(RegionId(2)));
    let follower = cluster
        .stores()
        .into_iter()
        .find(|store| store.store_id() != leader.store_id());
    let follower = follower.expect("there are three stores");
    let message = removal(2, leader.store_id().0, follower.store_id().0);
    let vote = RaftMessage {
        kind: raft::eraftpb::MessageType::MsgRequestPreVote as u32,
        ..message.clone()
    };
    let lock = follower.shared.store.lock();
    follower.post_messages(vec![vote]);
    drop(lock);
    must("the peer's removal", || {
        follower.post_messages(vec![message.clone()]);
        (!follower.regions().contains(&RegionId(2))).then_some(())
    });
}

#[test]
fn an_idle_region_leaves_a_store_whose_raft_thread_is_stuck() {
    let cluster = Cluster::new(3, 3);
    let stuck = must("hibernation", || {
        let leader = small_leader(&cluster);
        must("hibernation", || {
            cluster.stores().iter().all(|store| store.hibernating() == 2).then_some(())
        });
        leader.led(RegionId(1)).map(|_| leader)
    });
    // The thread that steps the other region calls this reply.
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let reply = move |_| assert!(released.recv().is_err(), "it waits until the other end is dropped");
    stuck.snapshot_at(&cluster.ctx(&regions(3)[1]), 1, Box::new(reply));
    must("another leader", || {
        cluster.stores()[1..].iter().find_map(|store| store.led(RegionId(1)))
    });
    drop(release);
    must("the store's return", || {
        (!cluster.stores()[1].is_unreachable(stuck.store_id())).then_some(())
    });
    cluster.must_put("b", "2");
}

/// Returns how often the threads have gone to sleep that neither tick nor get work from a timer.
#[cfg(target_os = "linux")]
fn count_sleeps() -> Vec<String> {
    let names = ["raft-inbox", "raft-control", "raft-repair", "apply-"];
    let threads = std::fs::read_dir("/proc/self/task").expect("list the threads").flatten();
    let statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    statuses
        .filter(|status| names.iter().any(|name| status.contains(name)))
        .filter_map(|status| Some(status.lines().find(|line| line.starts_with("voluntary"))?.to_owned()))
        .collect()
}

#[cfg(target_os = "linux")]
#[test]
fn idle_threads_sleep_until_there_is_work() {
    if testkit::passed_alone() {
        return;
    }
    let cluster = Cluster::new(1, 1);
    cluster.must_put("x", "1");
    let (mut sleeps, mut unchanged) = (Vec::new(), 0);
    must("a period without wake-ups", || {
        let before = std::mem::replace(&mut sleeps, count_sleeps());
        unchanged = if before == sleeps { unchanged + 1 } else { 0 };
        (unchanged > 50 && sleeps.len() >= 6).then_some(())
    });
    cluster.net.slow.store(slow::CORRUPT + 1, Ordering::Relaxed);
    let store = cluster.stores().remove(0);
    must("the corruption to be noticed", || {
        store.shared.digests.corrupt.lock().contains(&RegionId(1)).then_some(())
    });
}
