//! Steps a batch of peers, and executes their effects without blocking.

use std::sync::Arc;

use base::{MonoTime, RegionId};
use engine::kv::RegionView;

use super::applying::ApplierClaim;
use super::mailbox::Ready;
use super::{Shared, background, complete_requests, control, io};
use crate::log::RaftWrite;
use crate::peer::log_cache::Fetch;
use crate::peer::{Effects, Event, Peer};
use crate::snapshot::Key;
use crate::{RaftMessage, message, metrics};

/// What the peers of one poll share.
#[derive(Default)]
struct Batch {
    messages: Vec<RaftMessage>,
    writes: Vec<RaftWrite>,
    fetches: Vec<(RegionId, Fetch)>,
    appliers: Vec<ApplierClaim>,
}

/// Sends the peers' messages after `messages`, and queues their log I/O. Returns the idle appliers that got tasks.
pub(super) fn step_batch(shared: &Shared, ready: &Ready<Peer, Event>, messages: Vec<RaftMessage>) -> Vec<ApplierClaim> {
    let mut batch = Batch {
        messages,
        ..Batch::default()
    };
    let (mut started, mut steps) = (None, 0);
    let polled = ready.poll(&mut |peer, events| {
        metrics::EVENTS.observe(events.len() as f64);
        let cached_bytes = peer.cached_bytes();
        peer.set_memory_pressure(shared.memory.pressure());
        // Read the clock after taking the events, because a lease must be checked at a time after the request arrived.
        let now = MonoTime::now();
        (started, steps) = (started.or(Some(now)), steps + 1);
        let fx = peer.step(now, events);
        shared.memory.on_cache_changed(cached_bytes, peer.cached_bytes());
        execute(shared, peer, fx, &mut batch);
    });
    if let Some(started) = started {
        shared.crew.on_steps(MonoTime::now().since(started) / steps);
    }
    shared.send(batch.messages);
    io::submit(shared, batch.writes, batch.fetches);
    // Release the peers last, so that the log gets each peer's writes in the order of its steps.
    drop(polled);
    batch.appliers
}

fn execute(shared: &Shared, peer: &mut Peer, mut fx: Effects, batch: &mut Batch) {
    let region = peer.region_id();
    if let Some(index) = fx.lost_index {
        shared.die(&crate::Error::LostEntries { region, index });
    }
    if let Some(is_forked) = fx.is_forked {
        shared.registry.set_forked(region, is_forked);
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
    batch.writes.append(&mut fx.writes);
    batch.fetches.extend(fx.fetch.drain(..).map(|fetch| (region, fetch)));
    for task in fx.apply.drain(..) {
        // An applier is removed only after its peer.
        batch
            .appliers
            .extend(shared.appliers.get(region).and_then(|applier| applier.send_and_claim(task)));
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
    if let Some(lags) = fx.lags.take() {
        shared.on_lags(region, &lags);
    }
    shared.on_appended(peer.region(), fx.appended_bytes);
    if let Some(changed) = fx.region_changed.take() {
        shared.registry.on_peer_updated(&changed);
        shared.wakes.lock().push(region);
        shared.notify_of_unreachable_stores(&changed);
    }
    for position in fx.snapshots_unwanted.drain(..) {
        if fx.snapshot_rejected {
            shared.registry.release(region, position);
        }
        shared.snapshots.discard(Key { region, position });
        // The control thread runs for as long as there are senders.
        drop(shared.control.send(control::Control::DeleteSnapshots));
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

fn send_snapshot(shared: &Shared, region: RegionId, mut message: RaftMessage) {
    let (Some(meta), Some(to)) = (&message.snapshot, &message.to) else {
        return;
    };
    let key = message::snapshot_key(region, meta);
    let (to, peers) = (base::PeerId(to.id), shared.peers.clone());
    shared.describe_snapshot(&mut message, key);
    let done = Box::new(move |ok| {
        // The region may have been destroyed.
        let _gone = peers.send(region, Event::SnapshotSent { to, ok });
    });
    let is_balancing = shared.is_balancing(region, to);
    shared.transport.send_snapshot(message, key, is_balancing, done);
}
