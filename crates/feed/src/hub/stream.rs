//! [`Stream`]: one consumer's subscriptions, and the resolved timestamps that it was sent.
//!
//! The groups of [idle](super::idle) regions form the stream's *idle set*. A consumer that has accepted it keeps a copy, so a
//! message names only the regions that have joined or left. Other consumers get a list of all of them, as TiKV's protocol requires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use proto::cdcpb::event::Event as Payload;
use proto::cdcpb::{IdleSetChange, ResolvedTs};

use super::{RESOLVE_INTERVAL_MAX, StreamId, SubscriptionId};
use crate::{Dialect, Outbox};

/// A region, and whether the subscriptions are raw.
pub(super) type GroupId = (RegionId, bool);

/// The regions of the messages to send, by stream, timestamp, whether they are raw, and request ID.
pub(super) type Messages = BTreeMap<(StreamId, Ts, bool, u64), Vec<u64>>;

pub(super) struct Stream {
    id: StreamId,
    pub client: String,
    pub dialect: Dialect,
    pub outbox: Arc<Outbox>,
    /// By request ID and region.
    pub subscriptions: BTreeMap<(u64, RegionId), SubscriptionId>,
    pub groups: BTreeMap<GroupId, Group>,
    /// The groups whose regions are not idle.
    pub active: BTreeSet<GroupId>,
    /// The other groups: the transactional ones, and the raw ones.
    idle: [IdleSet; 2],
    has_accepted_idle_set: bool,
    /// The whole idle set gets the result of the next pass.
    pub is_idle_set_due: bool,
    pub resolve_interval: Duration,
    /// `None` while it has no periodic round.
    pub next_resolve: Option<MonoTime>,
    /// The highest resolved timestamp that the consumer has asked of all its regions, and the number of passes that had begun then.
    pub awaited: Ts,
    pub awaited_after_pass: u64,
    /// True if it has a watch, whose rounds start at once. Log backups, standbys and TiCDC share rounds at intervals.
    pub is_eager: bool,
}

/// The initialized subscriptions of a stream that share a resolved timestamp. Never empty.
#[derive(Default)]
pub(super) struct Group {
    pub request_ids: BTreeSet<u64>,
    /// The last resolved timestamp that all of them were sent, apart from that of the idle set.
    sent: Ts,
}

#[derive(Default)]
struct IdleSet {
    /// The regions that were sent at least `sent`.
    members: BTreeSet<RegionId>,
    sent: Ts,
    /// The regions that become members with the next message.
    joining: BTreeSet<RegionId>,
    /// The former members that are still in the consumer's copy.
    left: BTreeSet<RegionId>,
}

impl Stream {
    pub fn new(id: StreamId, client: String, dialect: Dialect, outbox: Arc<Outbox>) -> Stream {
        Stream {
            id,
            client,
            dialect,
            outbox,
            subscriptions: BTreeMap::new(),
            groups: BTreeMap::new(),
            active: BTreeSet::new(),
            idle: Default::default(),
            has_accepted_idle_set: false,
            is_idle_set_due: false,
            resolve_interval: RESOLVE_INTERVAL_MAX,
            next_resolve: None,
            awaited: Ts(0),
            awaited_after_pass: 0,
            is_eager: false,
        }
    }

    pub fn is_offered_idle_set(&self) -> bool {
        self.dialect.has_extensions && !self.dialect.is_multiplexed && !self.has_accepted_idle_set
    }

    /// The consumer's copy starts empty, so all members join again.
    pub fn on_idle_set_accepted(&mut self) {
        if self.is_offered_idle_set() {
            self.has_accepted_idle_set = true;
            self.idle.iter_mut().for_each(|set| set.joining.append(&mut set.members));
        }
    }

    /// Adds a subscription whose scan is complete. No earlier message applies to it, so its group starts over, as an active one.
    pub fn add_to_group(&mut self, id: GroupId, request_id: u64) {
        self.make_active(id);
        let group = self.groups.entry(id).or_default();
        group.request_ids.insert(request_id);
        group.sent = Ts(0);
    }

    pub fn remove_from_group(&mut self, id @ (region, is_raw): GroupId, request_id: u64) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.request_ids.remove(&request_id);
        if group.request_ids.is_empty() {
            self.groups.remove(&id);
            self.active.remove(&id);
            let set = &mut self.idle[usize::from(is_raw)];
            for regions in [&mut set.members, &mut set.joining, &mut set.left] {
                regions.remove(&region);
            }
        }
    }

    pub fn make_idle(&mut self, id @ (region, is_raw): GroupId) {
        if self.active.remove(&id) {
            self.idle[usize::from(is_raw)].joining.insert(region);
        }
    }

    pub fn make_active(&mut self, id @ (region, is_raw): GroupId) {
        let set = &mut self.idle[usize::from(is_raw)];
        set.joining.remove(&region);
        if set.members.remove(&region) {
            let group = self.groups.get_mut(&id).expect("a member has a group");
            group.sent = group.sent.max(set.sent);
            set.left.extend(self.has_accepted_idle_set.then_some(region));
        }
        self.active.insert(id);
    }

    /// Returns true if an idle group gets the result of the next pass.
    pub fn awaits_pass(&self, (region, is_raw): GroupId) -> bool {
        self.is_idle_set_due || self.idle[usize::from(is_raw)].joining.contains(&region)
    }

    pub fn count_idle(&self) -> usize {
        self.idle.iter().map(IdleSet::count).sum()
    }

    /// Returns the last resolved timestamp that a group was sent.
    pub fn sent_to(&self, id @ (region, is_raw): GroupId) -> Ts {
        let (own, set) = (self.groups[&id].sent, &self.idle[usize::from(is_raw)]);
        if set.members.contains(&region) {
            own.max(set.sent)
        } else {
            own
        }
    }

    /// Returns true if one of its groups in `region` was sent less than `ts`.
    pub fn is_behind(&self, region: RegionId, ts: Ts) -> bool {
        let mut groups = self.groups.range((region, false)..=(region, true));
        groups.any(|(id, _)| self.sent_to(*id) < ts)
    }

    /// Returns a timestamp that all idle groups were sent, if there are any.
    pub fn sent_to_idle(&self) -> Option<Ts> {
        let sets = self.idle.iter().filter(|set| set.count() > 0);
        sets.map(|set| if set.joining.is_empty() { set.sent } else { Ts(0) }).min()
    }

    /// Sends a group its resolved timestamp, if it exists and that has advanced.
    pub fn resolve_group(&mut self, id @ (region, is_raw): GroupId, ts: Ts, messages: &mut Messages) {
        let Some(group) = self.groups.get_mut(&id).filter(|group| group.sent < ts) else {
            return;
        };
        group.sent = ts;
        // Naming a region also takes it out of the consumer's idle set.
        self.idle[usize::from(is_raw)].left.remove(&region);
        let mut add = |request_id| messages.entry((self.id, ts, is_raw, request_id)).or_default().push(region.0);
        let request_ids = group.request_ids.iter().copied();
        if self.dialect.is_multiplexed {
            request_ids.for_each(add);
        } else if self.dialect.resolves_per_subscription {
            request_ids.for_each(|request_id| self.outbox.push_event(region, request_id, Payload::ResolvedTs(ts.0)));
        } else {
            add(0);
        }
    }

    /// Sends the result of a pass to the idle groups that are due or new. Returns the number of regions that it had to list.
    pub fn resolve_idle(&mut self, ts: Ts, messages: &mut Messages) -> usize {
        let (is_due, mut count) = (std::mem::take(&mut self.is_idle_set_due), 0);
        for raw in [false, true] {
            let set = &mut self.idle[usize::from(raw)];
            let advances = is_due && set.sent < ts && !set.members.is_empty();
            if (!advances && set.joining.is_empty()) || self.outbox.is_congested() {
                continue;
            }
            let mut listed = std::mem::take(&mut set.joining);
            set.members.extend(&listed);
            if self.has_accepted_idle_set {
                set.sent = ts;
                let [left, joined] = [&std::mem::take(&mut set.left), &listed].map(|ids| ids.iter().map(|id| id.0).collect());
                self.outbox.push_resolved(ResolvedTs {
                    ts: ts.0,
                    raw,
                    idle_set: Some(IdleSetChange { left, joined }),
                    ..ResolvedTs::default()
                });
            } else {
                if is_due {
                    (set.sent, listed) = (ts, set.members.clone());
                }
                (listed.iter()).for_each(|region| self.resolve_group((*region, raw), ts, messages));
            }
            count += listed.len();
        }
        count
    }
}

impl IdleSet {
    fn count(&self) -> usize {
        self.members.len() + self.joining.len()
    }
}
