//! The control thread, which destroys peers and deletes unwanted Raft snapshots, and the tick thread.

use std::sync::Arc;
use std::thread::JoinHandle;

use base::{MonoTime, PeerId, RegionId};
use crossbeam_channel::Receiver;
use engine::kv::Error as KvError;
use tracing::info;

use super::{Shared, answer_error, background, complete_requests, io};
use crate::Result;
use crate::apply::ApplyTask;
use crate::metrics;
use crate::peer::{Effects, Event, Peer};
use crate::sync_times::HUNG_ELECTIONS;

pub(super) enum Control {
    /// This peer was removed from the region. The request can repeat, and can arrive after a newer peer has been created.
    Destroy { region: RegionId, peer: PeerId },
    /// These regions were merged on other stores, and block a Raft snapshot.
    Clear(Vec<RegionId>),
    /// The region was merged into its neighbour on this store.
    Merged { region: RegionId },
    /// A peer has discarded a received Raft snapshot.
    DeleteSnapshots,
}

pub(super) fn start(shared: Arc<Shared>, inbox: Receiver<Control>) -> JoinHandle<()> {
    base::thread::spawn("raft-control", move || {
        while let Some(control) = shared.shutdown.receive(&inbox) {
            if let Err(error) = execute(&shared, control) {
                return shared.die(&error);
            }
        }
    })
}

fn execute(shared: &Shared, control: Control) -> Result<()> {
    match control {
        Control::Destroy { region, peer } => match shared.registry.held(region) {
            Some((held, _)) if held == peer => destroy(shared, region),
            _ => Ok(()),
        },
        Control::Clear(regions) => {
            regions.into_iter().try_for_each(|region| destroy(shared, region))?;
            // A merge target may be waiting for one of them.
            shared.appliers.broadcast(|| ApplyTask::Resume);
            Ok(())
        }
        Control::DeleteSnapshots => {
            shared.snapshots.delete_discarded();
            Ok(())
        }
        Control::Merged { region } => {
            if let Some(since) = remove_peer(shared, region).and_then(|peer| peer.prepared_at()) {
                metrics::MERGE.observe(MonoTime::now().since(since).as_secs_f64());
            }
            if !io::wait_written(shared) {
                return Ok(());
            }
            shared.store().end_merged(region)?;
            info!(region_id = region.0, "region merged into its neighbour");
            Ok(())
        }
    }
}

fn destroy(shared: &Shared, region: RegionId) -> Result<()> {
    let Some(peer) = remove_peer(shared, region) else {
        return Ok(());
    };
    // A pending write would otherwise recreate the log with a gap at its start.
    if !io::wait_written(shared) {
        return Ok(());
    }
    shared.store().destroy(peer.region(), peer.peer_id())?;
    info!(region_id = region.0, peer_id = peer.peer_id().0, "peer destroyed");
    Ok(())
}

/// Removes the peer and its applier from the pools, and fails their pending requests.
fn remove_peer(shared: &Shared, region: RegionId) -> Option<Peer> {
    let (mut peer, events) = shared.peers.remove(region)?;
    shared.memory.on_cache_changed(peer.cached_bytes(), 0);
    let mut fx = Effects::default();
    peer.destroy(&mut fx);
    complete_requests(&mut fx);
    for event in events {
        answer_error(event, KvError::RegionNotFound { region });
    }
    if let Some((applier, tasks)) = shared.appliers.remove(region) {
        applier.waiting.into_iter().chain(tasks).for_each(fail_task);
    }
    shared.forget_activity(region);
    shared.on_lags(region, &[]);
    shared.publish(region, None);
    shared.applied.remove(region);
    shared.unsynced.remove(region);
    shared.reporter.forget(region);
    Some(peer)
}

/// Fails the entries that this peer will not apply. Other replicas may apply them, so the outcome is unknown.
fn fail_task(task: ApplyTask) {
    let ApplyTask::Entries(entries) = task else { return };
    for entry in entries {
        for reply in entry.replies {
            reply(Err(KvError::Deadline));
        }
        if let Some(reply) = entry.admin {
            reply(Err(KvError::Deadline.into()));
        }
    }
}

/// The ticks between two passes, each over a share of the hibernated regions.
const HIBERNATED_PASS_TICKS: u64 = 10;
/// The ticks between checks whether a change of the write limits should be logged. A limit can last less than a second.
const LIMIT_LOG_TICKS: u64 = 100;

impl Shared {
    /// Ticks the peers that are awake, and sends store heartbeats.
    fn tick(&self, number: u64, now: MonoTime) {
        let election_ticks = self.config.election_ticks;
        let stuck_ticks = self.watchdog.on_tick(now, election_ticks, self.log_queue.is_full());
        self.maybe_update_write_limit(now);
        let (beat, unreachable) = self.with_liveness(|liveness| {
            liveness.set_stuck_ticks(stuck_ticks);
            (liveness.on_tick(now, || self.registry.stores()), liveness.unreachable())
        });
        crate::metrics::SILENT.set(unreachable as i64);
        // The peers of a session that has just ended need this tick.
        self.tick_awake_peers(now);
        self.tick_catch_up(now);
        self.stall.on_tick(HUNG_ELECTIONS * election_ticks);
        if stuck_ticks <= election_ticks {
            self.send(beat.send);
        }
        if let Some((region, to)) = beat.offer {
            self.send_request(region, Event::OfferSnapshot { to });
        }
        for store in beat.reachable {
            self.peers.broadcast(|| Event::StoreReachable(store));
        }
        for store in beat.unreachable {
            tracing::warn!(store_id = store.0, "a store has not responded for an election timeout");
            for region in self.registry.shared_with(store) {
                // The region may have been destroyed.
                let _gone = self.peers.send(region, Event::StoreUnreachable(store));
            }
        }
        if number.is_multiple_of(HIBERNATED_PASS_TICKS) {
            metrics::ENTRY_CACHE.set(self.memory.cached_bytes() as i64);
            crate::metrics::HIBERNATING.set(self.count_hibernating() as i64);
            self.maybe_yield_leaderships(number / HIBERNATED_PASS_TICKS);
            // Spread the events over time, so that PD does not receive thousands of reports at once.
            let turns = (self.config.hibernated_tick_interval() / HIBERNATED_PASS_TICKS).max(1);
            let turn = number / HIBERNATED_PASS_TICKS % turns;
            self.peers.broadcast_hibernating(turn, turns, || Event::HibernatedTick);
        }
    }
}

/// Starts the tick thread. Missed ticks are skipped, so that a local pause does not count against a leader.
pub(super) fn start_ticks(shared: Arc<Shared>) -> JoinHandle<()> {
    base::thread::spawn("raft-tick", move || {
        let (tick, mut flushed) = (shared.config.tick.0, MonoTime::now());
        let mut due = flushed + tick;
        let (mut number, mut limiting_stores) = (0u64, Vec::new());
        while shared.shutdown.sleep_until(due) {
            let now = MonoTime::now();
            // A late tick must not shorten the next one, which would use up a lease's margin for clock drift.
            due = now + tick;
            number += 1;
            shared.tick(number, now);
            shared.maybe_wake_repair();
            if number.is_multiple_of(LIMIT_LOG_TICKS) {
                shared.write_limits.log_change(&mut limiting_stores);
            }
            if now.since(flushed) >= shared.log_space.flush_interval(shared.config.flush_interval.0) {
                flushed = now;
                // If the queue is full, the next interval retries.
                let _busy = shared.background.try_send(background::Job::Flush);
            }
        }
    })
}
