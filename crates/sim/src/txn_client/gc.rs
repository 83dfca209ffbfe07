//! Drives GC as PD does in production: chooses a safe point, resolves all locks below it, and sends it to the stores.
//!
//! Production keeps old versions for minutes, which is longer than any transaction or request lasts. A simulated run lasts only
//! seconds, so [`Pins`] tracks which timestamps may still be in use.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use txn::Key;

use super::program::Port;
use super::resolve::{OwnerStatus, check_owner, resolve_lock};
use super::session::{CallError, CallResult, Session};
use crate::message::{Message, TxnAction, TxnReply};
use crate::network::Node;

/// How long after a transaction's end its requests may still be in flight or queued in a store.
pub(super) const LINGER: Duration = Duration::from_secs(6);
/// An allocated timestamp reaches its requester within this time or never.
const TIMESTAMP_DELAY_MAX: Duration = Duration::from_millis(600);

/// Timestamps in use by the transactions of all clients.
#[derive(Clone, Default)]
pub struct Pins(Rc<RefCell<Pinned>>);

#[derive(Default)]
struct Pinned {
    next: u64,
    /// Each pinned timestamp, with the time at which its transaction and all of its background work ended.
    held: BTreeMap<u64, (Ts, Option<MonoTime>)>,
    /// The checkpoint of the change feeds, if the run has any.
    feeds: Option<Ts>,
    collected: Ts,
}

/// Protects a timestamp from GC until some time after it is dropped.
pub struct Pin {
    pins: Pins,
    number: u64,
    port: Port,
}

impl Drop for Pin {
    fn drop(&mut self) {
        if let Some((_, ended)) = self.pins.0.borrow_mut().held.get_mut(&self.number) {
            *ended = Some(self.port.now());
        }
    }
}

impl Pins {
    pub fn hold(&self, ts: Ts, port: &Port) -> Rc<Pin> {
        let mut pinned = self.0.borrow_mut();
        pinned.next += 1;
        let number = pinned.next;
        pinned.held.insert(number, (ts, None));
        Rc::new(Pin {
            pins: self.clone(),
            number,
            port: port.clone(),
        })
    }

    /// Protects a timestamp like that of a transaction that ends at `end`.
    pub fn hold_until(&self, ts: Ts, end: MonoTime) {
        let mut pinned = self.0.borrow_mut();
        pinned.next += 1;
        let number = pinned.next;
        pinned.held.insert(number, (ts, Some(end)));
    }

    /// Keeps the safe point at or below `checkpoint`, as a consumer's service safe point does.
    pub fn hold_for_feeds(&self, checkpoint: Ts) {
        self.0.borrow_mut().feeds = Some(checkpoint);
    }

    fn lowest(&self, now: MonoTime) -> Option<Ts> {
        let mut pinned = self.0.borrow_mut();
        pinned
            .held
            .retain(|_, (_, ended)| ended.is_none_or(|ended| now.since(ended) < LINGER));
        let feeds = pinned.feeds.map(|checkpoint| Ts(checkpoint.0 + 1));
        pinned.held.values().map(|(ts, _)| *ts).chain(feeds).min()
    }

    /// Keeps the maximum, because rounds may complete out of order.
    fn record_safe_point(&self, safe_point: Ts) {
        let mut pinned = self.0.borrow_mut();
        pinned.collected = pinned.collected.max(safe_point);
    }

    /// Returns the highest safe point so far. Versions that only older reads could see may have been removed.
    pub fn collected(&self) -> Ts {
        self.0.borrow().collected
    }
}

/// Runs one GC round. After a failure, the next round tries again.
pub async fn round(session: Session, pins: Pins, stores: Vec<u64>) {
    let Ok(now) = session.timestamp().await else { return };
    session.port.sleep(TIMESTAMP_DELAY_MAX).await;
    let lowest = pins.lowest(session.port.now());
    let safe_point = lowest.map_or(now, |lowest| now.min(Ts(lowest.0 - 1)));
    if safe_point <= pins.collected() || resolve_locks(&session.with_new_deadline(), safe_point).await.is_err() {
        return;
    }
    pins.record_safe_point(safe_point);
    for store in stores {
        session.port.send(Node::Store(store), Message::SafePoint(safe_point));
    }
}

/// Resolves all locks, in all regions, of transactions that started at or before `up_to`.
pub(super) async fn resolve_locks(session: &Session, up_to: Ts) -> CallResult<()> {
    let (mut from, mut failures) = (Key::from_encoded(Bytes::new()), 0);
    loop {
        let locks = match session.call_region(&from, || TxnAction::Locks { up_to }).await {
            Ok((TxnReply::Locks(locks), next)) if locks.is_empty() => {
                let Some(next) = next else { return Ok(()) };
                from = next;
                continue;
            }
            Ok((TxnReply::Locks(locks), _)) => locks,
            Ok(other) => panic!("a search for locks returned {other:?}"),
            // A lock is still being written, so retry.
            Err(CallError::Rejected(_)) => Vec::new(),
            Err(call_error) => return Err(call_error),
        };
        for locked in locks {
            let owner_status = check_owner(session, &locked, Ts(0)).await?;
            if !matches!(owner_status, OwnerStatus::Running { .. }) {
                resolve_lock(session, &locked, owner_status).await?;
            }
        }
        failures += 1;
        session.back_off(failures, "locks block the safe point").await?;
    }
}
