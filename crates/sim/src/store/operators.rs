//! A simulated store's interaction with PD, in place of the code in `kv-server`. It sends store heartbeats, executes operators,
//! and splits regions with ids from PD.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use bytes::Bytes;
use pd::Operator;
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::pdpb::StoreStats;
use raftstore::command::{ConfKind, ConfOne};
use raftstore::peer::Event;
use raftstore::region::{AdminReply, split};

use super::host::Action;
use super::{Out, Store};
use crate::message::Message;
use crate::network::Node;

/// Ticks between store heartbeats.
const HEARTBEAT_TICKS: u64 = 10;
/// The maximum number of splits that wait for ids. The oldest are dropped, and their requesters retry.
const WAITING_MAX: usize = 16;
/// A store that gets no response for this long is cut off from PD.
const PD_TIMEOUT: Duration = Duration::from_secs(5);
const DISK_BYTES: u64 = 1 << 40;

#[derive(Default)]
pub(super) struct PendingSplits {
    /// Regions that wait for ids, with their split keys, by request id.
    waiting: BTreeMap<u64, (Region, Vec<Bytes>)>,
    /// Regions whose split has its ids but has not completed.
    in_flight: BTreeSet<RegionId>,
}

impl Store {
    /// Whether a split with ids from PD is in flight.
    pub fn is_splitting(&self) -> bool {
        !self.pending_splits.in_flight.is_empty()
    }

    /// Sets how long the store has waited for a response of PD.
    pub fn set_pd_silence(&mut self, silence: Duration) {
        self.liveness.set_lacks_pd(silence >= PD_TIMEOUT);
    }

    pub(super) fn maybe_send_store_heartbeat(&mut self, out: &mut Out) {
        if self.ticks % HEARTBEAT_TICKS == 1 {
            let stats = StoreStats {
                store_id: self.id.0,
                capacity: DISK_BYTES,
                available: DISK_BYTES / 2,
                region_count: self.cells.len() as u32,
                ferrite_links: self.liveness.links(),
                ..StoreStats::default()
            };
            out.send.push((Node::Pd, Message::StoreHeartbeat(Box::new(stats))));
        }
    }

    pub(super) fn report_all(&mut self, now: MonoTime, out: &mut Out) {
        let led = self.service.host.led_regions();
        led.into_iter().for_each(|region| self.post(now, region, Event::Report, out));
    }

    pub(super) fn on_operator(&mut self, now: MonoTime, region: RegionId, epoch: RegionEpoch, operator: Operator, out: &mut Out) {
        if !self.options.executes_operators {
            return;
        }
        let reply = self.operator_callback(region);
        let change = |changes: &[(ConfKind, Peer)], reply| {
            let one = |&(kind, peer)| ConfOne {
                kind: kind as i32,
                peer: Some(peer),
            };
            let changes = changes.iter().map(one).collect();
            Event::ConfChange { epoch, changes, reply }
        };
        let (name, event) = match operator {
            Operator::AddLearner(peer) => ("operator_add", change(&[(ConfKind::AddLearner, peer)], reply)),
            Operator::Promote { peer, instead_of: None } => ("operator_promote", change(&[(ConfKind::AddVoter, peer)], reply)),
            Operator::Promote {
                peer,
                instead_of: Some(old),
            } => {
                let changes = [(ConfKind::AddVoter, peer), (ConfKind::AddLearner, old)];
                ("operator_replace", change(&changes, reply))
            }
            Operator::Remove(peer) => ("operator_remove", change(&[(ConfKind::Remove, peer)], reply)),
            Operator::TransferLeader(peer) => {
                let to = PeerId(peer.id);
                ("operator_transfer", Event::TransferLeader { to, reply })
            }
            Operator::ChangePeers(_) => unreachable!("only TiKV's PD sends this operator"),
            Operator::Merge(target) => {
                let target = Box::new(target);
                ("operator_merge", Event::Merge { epoch, target, reply })
            }
            Operator::Split(keys) => {
                self.counts.add("operator_split");
                let led = self.peer(region).filter(|peer| peer.is_leader());
                let current = led.map(|peer| (**peer.region()).clone());
                if let Some(region) = current.filter(|region| region.region_epoch == Some(epoch)) {
                    self.begin_split(region, keys, out);
                }
                return;
            }
        };
        self.counts.add(name);
        match event {
            Event::ConfChange { .. } => self.post(now, region, event, out),
            event => self.persist_locks_before(now, region, event),
        }
    }

    /// Persists a region's in-memory pessimistic locks, and then posts `event`, which changes its leader or range.
    fn persist_locks_before(&mut self, now: MonoTime, region: RegionId, event: Event) {
        if let Some(region) = self.peer(region).map(|peer| peer.region().clone()) {
            self.service.persist_locks_before(now, region, event);
        }
    }

    /// Returns a callback that records an operator's result. PD resends a failed operator for as long as it is needed.
    fn operator_callback(&self, region: RegionId) -> AdminReply {
        let host = self.service.host.clone();
        Box::new(move |outcome| host.enqueue(Action::OperatorEnded(region, outcome.is_ok())))
    }

    pub(super) fn on_operator_ended(&mut self, region: RegionId, is_done: bool) {
        self.counts.add(if is_done { "operator_done" } else { "operator_rejected" });
        self.pending_splits.in_flight.remove(&region);
    }

    /// Starts a split of a region that this store leads.
    pub(super) fn begin_split(&mut self, region: Region, keys: Vec<Bytes>, out: &mut Out) {
        let split_keys_in_range = split::split_keys(&region, keys).unwrap_or_default();
        if split_keys_in_range.is_empty() {
            return;
        }
        let (id, count) = (
            self.service.host.next_id(),
            split::ids_needed(&region, split_keys_in_range.len()),
        );
        out.send.push((Node::Pd, Message::AskIds { id, count }));
        self.pending_splits.waiting.insert(id, (region, split_keys_in_range));
        if self.pending_splits.waiting.len() > WAITING_MAX {
            self.pending_splits.waiting.pop_first();
        }
    }

    pub(super) fn on_ids(&mut self, now: MonoTime, id: u64, first: u64) {
        let Some((region, split_keys_in_range)) = self.pending_splits.waiting.remove(&id) else {
            return;
        };
        let (id, epoch) = (RegionId(region.id), raftstore::region::epoch(&region));
        let parts = split::new_regions(&region, split_keys_in_range, first);
        self.pending_splits.in_flight.insert(id);
        let reply = self.operator_callback(id);
        self.persist_locks_before(now, id, Event::Split { epoch, parts, reply });
    }
}
