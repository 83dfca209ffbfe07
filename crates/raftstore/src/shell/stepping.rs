//! The Raft thread pool and the apply thread pool.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::Sender;
use engine::kv::RegionView;
use tracing::warn;

use super::io::{self, Io};
use super::mailbox::Ready;
use super::{Shared, background, complete_requests, control};
use crate::apply::{Applier, ApplyTask, Outcome};
use crate::message;
use crate::metrics;
use crate::peer::{Effects, Event, Peer};
use crate::snapshot::{Key, Snapshots};

/// How long a thread waits for work before it checks for shutdown.
const WAIT: Duration = Duration::from_millis(50);

pub(super) fn start_raft(n: u32, shared: Arc<Shared>, ready: Ready<Peer, Event>, io: Sender<Io>) -> JoinHandle<()> {
    base::thread::spawn(&format!("raft-{n}"), move || {
        while !shared.shutdown.is_stopped() {
            let mut batch = Batch::default();
            let polled = ready.poll(WAIT, &mut |peer, events| {
                metrics::EVENTS.observe(events.len() as f64);
                let cached_bytes = peer.cached_bytes();
                peer.set_memory_pressure(shared.memory.pressure());
                // Read the clock after taking the events, because a lease must be checked at a time after the request arrived.
                let fx = peer.step(MonoTime::now(), events);
                shared.memory.on_cache_changed(cached_bytes, peer.cached_bytes());
                execute(&shared, peer, fx, &mut batch);
            });
            if !polled.is_empty() {
                // Submit before releasing the peers, so that the log gets each peer's writes in the order of its steps.
                batch.send(&shared, &io, ready.waiting() == 0);
            }
        }
    })
}

/// The messages and log I/O of the peers in one poll.
#[derive(Default)]
struct Batch {
    messages: Vec<crate::RaftMessage>,
    io: Io,
}

impl Batch {
    /// `alone`: no other peer waits for this thread.
    fn send(self, shared: &Shared, io: &Sender<Io>, alone: bool) {
        shared.send(self.messages);
        if !self.io.is_empty() {
            io::submit(shared, io, self.io, alone);
        }
    }
}

fn execute(shared: &Shared, peer: &mut Peer, mut fx: Effects, batch: &mut Batch) {
    let region = peer.region_id();
    if let Some(index) = fx.lost_index {
        shared.die(&crate::Error::LostEntries { region, index });
    }
    for transition in fx.transitions.drain(..) {
        shared.transitions.record(region, transition);
    }
    if let Some(publish) = fx.publish.take() {
        shared.publish(region, publish);
    }
    batch.messages.append(&mut fx.send);
    for message in fx.send_merge.drain(..) {
        if message.to.is_some_and(|to| to.store_id == shared.store_id.0) {
            shared.deliver(RegionId(message.region_id), message)
        } else {
            batch.messages.push(message)
        }
    }
    batch.io.writes.append(&mut fx.writes);
    batch.io.fetches.extend(fx.fetch.drain(..).map(|fetch| (region, fetch)));
    for task in fx.apply.drain(..) {
        // An applier is removed only after its peer.
        let _gone = shared.appliers.send(region, task);
    }
    if !fx.serve.is_empty() {
        // The reads of this step share a new snapshot. An older one could miss writes that were acknowledged before they arrived.
        let snapshot = shared.engine.snapshot();
        for read in fx.serve.drain(..) {
            let view = RegionView::new(snapshot.clone(), read.region, read.term);
            (read.reply)(Ok(Arc::new(view)));
        }
    }
    for message in fx.send_snapshot.drain(..) {
        send_snapshot(shared, region, message);
    }
    if let Some(changed) = fx.region_changed.take() {
        shared.registry.on_peer_updated(&changed);
        shared.wakes.lock().push(region);
        shared.notify_of_unreachable_stores(&changed);
    }
    for position in fx.snapshots_unwanted.drain(..) {
        if fx.snapshot_rejected {
            shared.registry.release(region, position);
        }
        shared.snapshots.remove(Key { region, position });
    }
    for child in fx.campaign.drain(..) {
        // The new region may already have been destroyed.
        let _gone = shared.peers.send(child, Event::Lead);
    }
    if let Some(measure) = fx.measure.take()
        && shared.background.try_send(background::Job::Measure(measure)).is_err()
    {
        // The background queue is full. The peer retries later.
        let _gone = shared.peers.send(region, Event::Measured(None));
    }
    if let Some(wanted) = fx.split_wanted.take() {
        shared.reporter.split_wanted(wanted);
    }
    fx.report_parts.drain(..).for_each(|report| shared.reporter.report(report));
    if let Some(report) = fx.report.take() {
        shared.reporter.report(report);
    }
    if let Some(question) = fx.membership_query.take() {
        shared.reporter.ask_membership(*question);
    }
    complete_requests(&mut fx);
    shared.record_activity(region, &fx);
    if fx.destroy {
        // The control thread runs for as long as there are senders.
        let peer = peer.peer_id();
        drop(shared.control.send(control::Control::Destroy { region, peer }));
    }
}

fn send_snapshot(shared: &Shared, region: RegionId, mut message: crate::RaftMessage) {
    shared.describe_snapshot(&mut message);
    let (Some(meta), Some(to)) = (&message.snapshot, &message.to) else {
        return;
    };
    let key = message::snapshot_key(region, meta);
    let (to, peers) = (base::PeerId(to.id), shared.peers.clone());
    let done = Box::new(move |ok| {
        // The region may have been destroyed.
        let _gone = peers.send(region, Event::SnapshotSent { to, ok });
    });
    shared.transport.send_snapshot(message, key, done);
}

pub(super) fn start_apply(name: &str, shared: Arc<Shared>, ready: Ready<Applier, ApplyTask>) -> JoinHandle<()> {
    base::thread::spawn(name, move || {
        while !shared.shutdown.is_stopped() {
            let polled = ready.poll(WAIT, &mut |applier, tasks| {
                let mut tasks = VecDeque::from(merge(tasks));
                while let Some(task) = tasks.pop_front() {
                    let started = MonoTime::now();
                    match applier.run(task) {
                        Ok(mut outcome) => {
                            for resumed in std::mem::take(&mut outcome.resumed).into_iter().rev() {
                                tasks.push_front(resumed);
                            }
                            if let Err(error) = finish(&shared, applier.region_id(), outcome, started) {
                                return shared.die(&error);
                            }
                        }
                        Err(error) => return shared.die(&error),
                    }
                }
            });
            drop(polled);
        }
    })
}

/// Concatenates adjacent entry tasks, so that they share an engine batch.
fn merge(tasks: impl IntoIterator<Item = ApplyTask>) -> Vec<ApplyTask> {
    let mut merged: Vec<ApplyTask> = Vec::new();
    for task in tasks {
        match (merged.last_mut(), task) {
            (Some(ApplyTask::Entries(before)), ApplyTask::Entries(entries)) => before.extend(entries),
            (_, task) => merged.push(task),
        }
    }
    merged
}

fn finish(shared: &Shared, region: RegionId, outcome: Outcome, started: MonoTime) -> crate::Result<()> {
    let applied_at = MonoTime::now();
    // Create the new peers before the parent learns of the split and asks them to campaign.
    shared.create_split_peer(outcome.created)?;
    if let Some(merged) = outcome.merged {
        // The control thread runs for as long as there are senders.
        drop(shared.control.send(control::Control::Merged { region: merged }));
    }
    // The regions below may have been destroyed, so send errors are ignored.
    if let Some(wakes) = outcome.wakes {
        let _gone = shared.appliers.send(wakes, ApplyTask::Resume);
    }
    if let Some(wait) = outcome.waits {
        let _gone = if wait.is_gone {
            shared.peers.send(region, Event::SourceGone)
        } else {
            shared.peers.send(wait.source, Event::CatchUp { at: wait.at })
        };
    }
    for left in outcome.leaves {
        let _gone = shared.peers.send(left, Event::MergeAborted);
    }
    let replies: usize = outcome.write_results.iter().map(|result| result.replies.len()).sum();
    let results = outcome.write_results;
    let complete = move || results.into_iter().for_each(|result| result.complete(started, applied_at));
    if replies > 1 {
        (shared.answer)(Box::new(complete));
    } else {
        complete();
    }
    for (reply, result) in outcome.admin_results {
        reply(result);
    }
    if let Some(applied) = outcome.applied {
        shared.applied.insert(region, applied.position.index);
        // The peer may have been destroyed.
        let _gone = shared.peers.send(region, Event::Applied(applied));
    }
    for job in outcome.digests {
        if shared.background.try_send(background::Job::Digest(job)).is_err() {
            warn!(region_id = region.0, "too busy to compute a digest of the region");
        }
    }
    if let Some(job) = outcome.generate {
        let generated = shared.snapshots.generate(&job)?;
        let _gone = shared.peers.send(region, Event::Generated(Some(generated)));
    }
    let now = MonoTime::now();
    metrics::APPLY.observe(now.since(started).as_secs_f64());
    shared.maybe_update_write_limit(now);
    Ok(())
}
