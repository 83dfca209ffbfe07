//! Runs [`raftstore::store::catch_up`], and the transfers of Raft snapshots.

use std::time::Duration;

use base::{MonoTime, PeerId, RegionId, StoreId};
use bytes::Bytes;
use raftstore::RaftMessage;
use raftstore::peer::{Event, Lag, Plan};

use super::{Out, Store, Timer, snapshot_key};
use crate::message::Message;
use crate::network::Node;

/// A transfer without a response fails after this time, as a broken connection does. A hung disk keeps its connection.
const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(2);

/// A Raft snapshot that is being sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stream {
    pub region: RegionId,
    pub to: PeerId,
    store: StoreId,
    /// Distinguishes it from earlier ones.
    since: MonoTime,
}

impl Store {
    /// Makes the disk for Raft snapshots hang, or ends that. The store then never responds to the snapshots that it gets.
    pub fn set_hung(&mut self, is_hung: bool) {
        self.liveness.set_hung(is_hung);
    }

    pub(super) fn on_lags(&mut self, now: MonoTime, region: RegionId, lags: &[Lag], out: &mut Out) {
        self.catch_up.on_lags(region, lags);
        self.send_plans(now, out);
    }

    pub(super) fn tick_catch_up(&mut self, now: MonoTime, out: &mut Out) {
        let state = |store| self.liveness.receiver_state(store);
        let cancelled = self.catch_up.on_tick(now, self.liveness.neighbours(), state);
        for stream in self.streams.clone().into_iter().filter(|it| cancelled.contains(&it.store)) {
            self.counts.add("snapshot_cancelled");
            self.end_stream(now, stream.region, stream.to, false, out);
        }
        self.send_plans(now, out);
    }

    fn send_plans(&mut self, now: MonoTime, out: &mut Out) {
        while let Some((region, event)) = self.catch_up.next_plan() {
            self.counts.add(match event {
                Event::Plan {
                    plan: Plan::Snapshot, ..
                } => "turn_for_snapshot",
                Event::Plan { plan: Plan::Wait, .. } => "replay_interrupted",
                _ => "turn_for_replay",
            });
            self.post(now, region, event, out);
        }
    }

    pub(super) fn send_snapshot(&mut self, now: MonoTime, mut message: RaftMessage, out: &mut Out) {
        self.describe_snapshot(&mut message);
        let Some(peer) = message.to else { return };
        let (region, to, store) = (RegionId(message.region_id), PeerId(peer.id), StoreId(peer.store_id));
        let Some(file) = snapshot_key(&message).and_then(|key| self.data.snapshots.made(key)) else {
            return self.post(now, region, Event::SnapshotSent { to, ok: false }, out);
        };
        let stream = Stream {
            region,
            to,
            store,
            since: now,
        };
        self.streams.push(stream);
        out.begun_snapshots.push(message.clone());
        let sent = now + self.options.snapshots.duration;
        out.wake.push((sent + SNAPSHOT_TIME_MAX, Timer::SnapshotOverdue(stream)));
        if sent == now {
            self.on_snapshot_read(stream, message, file, out);
        } else {
            out.wake.push((sent, Timer::SnapshotRead(stream, Box::new(message), file)));
        }
    }

    pub(super) fn on_snapshot_read(&mut self, stream: Stream, message: RaftMessage, file: Bytes, out: &mut Out) {
        if self.streams.contains(&stream) {
            out.send
                .push((Node::Store(stream.store.0), Message::Snapshot { message, file }));
        }
    }

    pub(super) fn on_snapshot(&mut self, now: MonoTime, from: Node, message: RaftMessage, file: Bytes, out: &mut Out) {
        if self.liveness.is_hung(self.id) {
            return self.counts.add("snapshot_met_hung_disk");
        }
        let (region, to_peer) = (RegionId(message.region_id), PeerId(message.to.map_or(0, |peer| peer.id)));
        let ok = self.take_space_for_snapshot(&message, file.len() as u64) && self.on_raft(now, message, Some(file), out);
        out.send.push((from, Message::SnapshotDone { region, to_peer, ok }));
    }

    pub(super) fn on_snapshot_overdue(&mut self, now: MonoTime, stream: Stream, out: &mut Out) {
        if !self.streams.contains(&stream) {
            return;
        }
        if self.liveness.is_hung(stream.store) {
            out.wake.push((now + SNAPSHOT_TIME_MAX, Timer::SnapshotOverdue(stream)));
        } else {
            self.end_stream(now, stream.region, stream.to, false, out);
        }
    }

    pub(super) fn end_stream(&mut self, now: MonoTime, region: RegionId, to: PeerId, ok: bool, out: &mut Out) {
        if let Some(at) = self
            .streams
            .iter()
            .position(|stream| (stream.region, stream.to) == (region, to))
        {
            self.streams.remove(at);
            self.post(now, region, Event::SnapshotSent { to, ok }, out);
        }
    }
}
