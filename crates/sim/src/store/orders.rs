//! A simulated store's interaction with PD, in place of the code in `kv-server`. It sends store heartbeats, executes operators,
//! and splits regions with ids from PD.

use std::collections::{BTreeMap, BTreeSet};

use base::{MonoTime, PeerId, RegionId};
use bytes::Bytes;
use pd::Operator;
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::pdpb::StoreStats;
use raftstore::command::{ConfKind, ConfOne};
use raftstore::peer::{AdminReply, Event};
use raftstore::split;

use super::host::Action;
use super::{Out, Store};
use crate::message::Message;
use crate::network::Node;

/// Ticks between store heartbeats.
const BEAT_TICKS: u64 = 10;
/// The maximum number of splits that wait for ids. The oldest are dropped, and their requesters retry.
const WAITING_MAX: usize = 16;
const DISK_BYTES: u64 = 1 << 40;

#[derive(Default)]
pub(super) struct Orders {
    /// Regions that wait for ids, with their split keys, by request id.
    waiting: BTreeMap<u64, (Region, Vec<Bytes>)>,
    /// Regions whose split has its ids but has not completed.
    dividing: BTreeSet<RegionId>,
}

impl Store {
    /// Whether a split with ids from PD is in flight.
    pub fn is_dividing(&self) -> bool {
        !self.orders.dividing.is_empty()
    }

    pub(super) fn maybe_tell_of_life(&mut self, out: &mut Out) {
        if self.ticks % BEAT_TICKS == 1 {
            let stats = StoreStats {
                store_id: self.id.0,
                capacity: DISK_BYTES,
                available: DISK_BYTES / 2,
                region_count: self.cells.len() as u32,
                ..StoreStats::default()
            };
            out.send.push((Node::Pd, Message::StoreBeat(Box::new(stats))));
        }
    }

    pub(super) fn report_all(&mut self, now: MonoTime, out: &mut Out) {
        let led = self.service.host.led_regions();
        led.into_iter().for_each(|region| self.post(now, region, Event::Report, out));
    }

    pub(super) fn on_order(&mut self, now: MonoTime, region: RegionId, epoch: RegionEpoch, operator: Operator, out: &mut Out) {
        if !self.pace.carries_out_orders {
            return;
        }
        let reply = self.told(region);
        let change = |changes: &[(ConfKind, Peer)], reply| {
            let one = |&(kind, peer)| ConfOne {
                kind: kind as i32,
                peer: Some(peer),
            };
            let changes = changes.iter().map(one).collect();
            Event::ConfChange { epoch, changes, reply }
        };
        let (name, event) = match operator {
            Operator::AddLearner(peer) => ("order_add", change(&[(ConfKind::AddLearner, peer)], reply)),
            Operator::Promote { peer, instead_of: None } => ("order_promote", change(&[(ConfKind::AddVoter, peer)], reply)),
            Operator::Promote {
                peer,
                instead_of: Some(old),
            } => {
                let changes = [(ConfKind::AddVoter, peer), (ConfKind::AddLearner, old)];
                ("order_replace", change(&changes, reply))
            }
            Operator::Remove(peer) => ("order_remove", change(&[(ConfKind::Remove, peer)], reply)),
            Operator::TransferLeader(peer) => {
                let to = PeerId(peer.id);
                ("order_transfer", Event::TransferLeader { to, reply })
            }
            Operator::Merge(target) => {
                let target = Box::new(target);
                ("order_merge", Event::Merge { epoch, target, reply })
            }
            Operator::Split(keys) => {
                self.counts.add("order_split");
                let led = self.peer(region).filter(|peer| peer.is_leader());
                let current = led.map(|peer| (**peer.region()).clone());
                if let Some(region) = current.filter(|region| region.region_epoch == Some(epoch)) {
                    self.divide(region, keys, out);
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
    fn told(&self, region: RegionId) -> AdminReply {
        let host = self.service.host.clone();
        Box::new(move |outcome| host.act(Action::OperatorEnded(region, outcome.is_ok())))
    }

    pub(super) fn on_ordered(&mut self, region: RegionId, is_done: bool) {
        self.counts.add(if is_done { "order_done" } else { "order_refused" });
        self.orders.dividing.remove(&region);
    }

    /// Starts a split of a region that this store leads.
    pub(super) fn divide(&mut self, region: Region, keys: Vec<Bytes>, out: &mut Out) {
        let borders = split::split_keys(&region, keys).unwrap_or_default();
        if borders.is_empty() {
            return;
        }
        let (id, count) = (self.service.host.next_id(), split::ids_needed(&region, borders.len()));
        out.send.push((Node::Pd, Message::AskIds { id, count }));
        self.orders.waiting.insert(id, (region, borders));
        if self.orders.waiting.len() > WAITING_MAX {
            self.orders.waiting.pop_first();
        }
    }

    pub(super) fn on_ids(&mut self, now: MonoTime, id: u64, first: u64) {
        let Some((region, borders)) = self.orders.waiting.remove(&id) else {
            return;
        };
        let (id, epoch) = (RegionId(region.id), raftstore::region::epoch(&region));
        let parts = split::new_regions(&region, borders, first);
        self.orders.dividing.insert(id);
        let reply = self.told(id);
        self.persist_locks_before(now, id, Event::Split { epoch, parts, reply });
    }
}
