//! [`LeaseQueues`]: the lines of the callers that wait for leases, by key (RFC 53).
//!
//! # Problem
//!
//! Waiters that poll a lock leave it free for most of an interval, cost reads while nothing happens, and are served in any order.
//!
//! # Rule
//!
//! A line is ordered by *ticket*, a timestamp from the caller's first request. Only its first waiter reads the key: when it becomes
//! the first, after each write of the key, and when the lease expires. If the key is absent, that waiter gets the *grant*, and leaves.
//! The others wait until its batch has run, it gives up, or [`GRACE`] has passed.
//!
//! # Why it is safe
//!
//! A grant is only advice, because the batch that acquires a lease checks that the key is absent. So the lines are kept in memory.
//! After an election or a split, the waiters bring their tickets to the new leader.
//!
//! # Example
//!
//! ```text
//! A holds k, and B and C wait   B has read k, and C only waits
//! A deletes k                   B reads again, and gets the grant
//! A asks again                  it queues behind C
//! B's batch writes k            C is the first, and reads k
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts, lease, runtime};
use engine::kv::{self, Kv};
use futures::future::join_all;
use limits::LEASE_WAITERS_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;
use txn::apply::UpdateOp;
use txn::{Command, Key};

use crate::call;
use crate::injected_bugs::{self, Bug};

/// How long a caller keeps its grant, or its place between two requests.
const GRACE: Duration = Duration::from_secs(1);
/// How often the store looks for callers that have vanished, and for regions that it no longer leads.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct LeaseQueues {
    kv: Arc<dyn Kv>,
    /// The length of [`State::lines`]. While it is zero, writes skip the lock.
    len: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lines: BTreeMap<Key, Line>,
    /// The places and grants of all lines.
    size: usize,
    is_sweeping: bool,
}

#[derive(Default)]
struct Line {
    /// The region that the latest request has named.
    ctx: kv::Context,
    /// The requests that wait, by ticket.
    present: BTreeMap<Ts, Arc<Signal>>,
    /// The callers between two requests, and until when they keep their places.
    away: BTreeMap<Ts, MonoTime>,
    grant: Option<Grant>,
}

struct Grant {
    ticket: Ts,
    lease_id: Ts,
    until: MonoTime,
}

#[derive(Default)]
struct Signal {
    woken: Notify,
    /// The waiter must read the key even if it is not the first, to learn why the region has failed its check.
    must_read: AtomicBool,
}

/// A request's place in a line. Dropping it leaves the line.
pub(super) struct Place {
    queues: Arc<LeaseQueues>,
    key: Key,
    ticket: Ts,
    signal: Arc<Signal>,
}

impl LeaseQueues {
    pub fn new(kv: Arc<dyn Kv>) -> Arc<LeaseQueues> {
        let (len, state) = (AtomicUsize::new(0), Mutex::default());
        Arc::new(LeaseQueues { kv, len, state })
    }

    /// Replaces whatever `ticket` has in the line of `key`. Returns `None` if the store has too many waiters.
    pub fn enter(self: &Arc<Self>, ctx: &kv::Context, key: Key, ticket: Ts) -> Option<Place> {
        let mut state = self.state.lock();
        if state.size >= LEASE_WAITERS_MAX {
            return None;
        }
        if !std::mem::replace(&mut state.is_sweeping, true) {
            runtime::spawn(sweep(Arc::downgrade(self)));
        }
        state.lines.entry(key.clone()).or_default().ctx = ctx.clone();
        let signal = Arc::<Signal>::default();
        self.change(&mut state, &key, |line| {
            line.remove(ticket);
            line.present.insert(ticket, signal.clone());
        });
        let queues = self.clone();
        Some(Place {
            queues,
            key,
            ticket,
            signal,
        })
    }

    pub fn leave(&self, key: &Key, ticket: Ts) {
        self.change(&mut self.state.lock(), key, |line| line.remove(ticket));
    }

    /// Call this when new snapshots show the writes of `command`.
    pub fn on_unlocked(&self, command: &Command) {
        if self.len.load(SeqCst) == 0 || injected_bugs::on(Bug::ReleaseWakesNobody) {
            return;
        }
        let mut state = self.state.lock();
        if let Command::Apply(apply) = command {
            for update in apply.updates() {
                if let UpdateOp::Put(value) = &update.op
                    && let Some((id, _)) = lease::decode_record(value)
                {
                    self.change(&mut state, &update.key, |line| {
                        _ = line.grant.take_if(|grant| grant.lease_id == id)
                    });
                }
            }
        }
        command
            .keys()
            .filter_map(|key| state.lines.get(key))
            .for_each(Line::wake_first);
    }

    /// Changes a line if it exists, and wakes the waiter that has become its first.
    fn change(&self, state: &mut State, key: &Key, change: impl FnOnce(&mut Line)) {
        let Some(line) = state.lines.get_mut(key) else { return };
        let (size, first) = (line.size(), line.first());
        change(line);
        if line.first() != first {
            line.wake_first();
        }
        state.size = state.size + line.size() - size;
        if line.size() == 0 {
            state.lines.remove(key);
        }
        self.len.store(state.lines.len(), SeqCst);
    }

    /// Ends the places and grants whose time has passed. Returns the regions that have waiters, or `None` to end the sweep.
    fn expire(&self, now: MonoTime) -> Option<BTreeMap<(RegionId, u64), kv::Context>> {
        let mut state = self.state.lock();
        let timed = state.lines.iter().filter(|(_, line)| line.size() > line.present.len());
        for key in Vec::from_iter(timed.map(|(key, _)| key.clone())) {
            self.change(&mut state, &key, |line| {
                line.away.retain(|_, until| now < *until);
                line.grant.take_if(|grant| grant.until <= now);
            });
        }
        let mut regions = BTreeMap::new();
        for line in state.lines.values().filter(|line| !line.present.is_empty()) {
            regions.entry(line.region()).or_insert_with(|| line.ctx.clone());
        }
        state.is_sweeping = !state.lines.is_empty();
        state.is_sweeping.then_some(regions)
    }

    /// Sends the waiters of a region back to their clients, unless this store still leads the same range.
    async fn check_region(&self, region: (RegionId, u64), mut ctx: kv::Context) {
        ctx.allows_hibernation = true;
        let call = call::internal_call(ctx, runtime::now() + GRACE);
        if call::snapshot(&*self.kv, &call, call.now).await.is_ok() {
            return;
        }
        let state = self.state.lock();
        let lines = state.lines.values().filter(|line| line.region() == region);
        for signal in lines.flat_map(|line| line.present.values()) {
            signal.must_read.store(true, SeqCst);
            signal.woken.notify_one();
        }
    }
}

impl Line {
    fn size(&self) -> usize {
        self.present.len() + self.away.len() + usize::from(self.grant.is_some())
    }

    fn region(&self) -> (RegionId, u64) {
        (self.ctx.region, self.ctx.epoch.version)
    }

    /// Returns the ticket that gets the next grant, unless one is open.
    fn first(&self) -> Option<Ts> {
        let tickets = self.present.keys().next().into_iter().chain(self.away.keys().next());
        tickets.min().copied().filter(|_| self.grant.is_none())
    }

    fn wake_first(&self) {
        if let Some(signal) = self.first().and_then(|ticket| self.present.get(&ticket)) {
            signal.woken.notify_one();
        }
    }

    fn remove(&mut self, ticket: Ts) {
        self.away.remove(&ticket);
        self.grant.take_if(|grant| grant.ticket == ticket);
        if let Some(replaced) = self.present.remove(&ticket) {
            replaced.woken.notify_one();
        }
    }

    fn has(&self, place: &Place) -> bool {
        (self.present.get(&place.ticket)).is_some_and(|signal| Arc::ptr_eq(signal, &place.signal))
    }
}

impl Place {
    /// Completes when the waiter may have something to do. It misses no event since the previous call.
    pub async fn woken(&self) {
        self.signal.woken.notified().await;
    }

    /// Returns whether the waiter must read the key now, or `None` if its caller has left or sent another request.
    pub fn must_read(&self) -> Option<bool> {
        let state = self.queues.state.lock();
        let line = state.lines.get(&self.key).filter(|line| line.has(self))?;
        Some(self.signal.must_read.swap(false, SeqCst) || line.first() == Some(self.ticket))
    }

    /// Exchanges the place for the grant, if it is the first.
    pub fn try_take_grant(&self, lease_id: Ts) -> bool {
        let (mut is_granted, ticket, until) = (false, self.ticket, runtime::now() + GRACE);
        self.change(|line| {
            is_granted = line.first() == Some(ticket);
            if is_granted {
                line.present.remove(&ticket);
                line.grant = Some(Grant { ticket, lease_id, until });
            }
        });
        is_granted
    }

    /// Keeps the place for the caller's next request.
    pub fn step_away(self) {
        self.change(|line| {
            line.present.remove(&self.ticket);
            line.away.insert(self.ticket, runtime::now() + GRACE);
        });
    }

    fn change(&self, change: impl FnOnce(&mut Line)) {
        self.queues.change(&mut self.queues.state.lock(), &self.key, |line| {
            if line.has(self) {
                change(line);
            }
        });
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.change(|line| _ = line.present.remove(&self.ticket));
    }
}

/// Runs while there are lines.
async fn sweep(queues: Weak<LeaseQueues>) {
    loop {
        runtime::sleep(SWEEP_INTERVAL).await;
        let Some(queues) = queues.upgrade() else { return };
        let Some(regions) = queues.expire(runtime::now()) else {
            return;
        };
        join_all(regions.into_iter().map(|(region, ctx)| queues.check_region(region, ctx))).await;
    }
}
