//! Collects old versions, as the placement driver does it in the real process: finds a safe point, resolves all locks below it, tells the
//! stores.
//!
//! The real one lets versions live for minutes, which is longer than any transaction runs and any request waits. Here a world lives for
//! seconds, so [`Pins`] tell which timestamps may still be in use.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use txn::Key;

use super::program::Port;
use super::resolve::{Fate, carry_out, fate_of};
use super::session::{Attempted, Session, Trouble};
use crate::message::{Message, TxnAct, TxnReply};
use crate::network::Node;

/// What a transaction sent may be on its way, or wait in a store, for so long after its end.
pub(super) const LINGER: Duration = Duration::from_secs(6);
/// A timestamp that was given reaches who asked for it within this time, or never.
const TIMESTAMP_TRAVELS: Duration = Duration::from_millis(600);

/// Timestamps in use by the transactions of all clients.
#[derive(Clone, Default)]
pub struct Pins(Rc<RefCell<Pinned>>);

#[derive(Default)]
struct Pinned {
    next: u64,
    /// With the time at which the transaction and all that it did beside ended.
    held: BTreeMap<u64, (Ts, Option<MonoTime>)>,
    collected: Ts,
}

/// Keeps a timestamp in use, and for a while after.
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

    fn lowest(&self, now: MonoTime) -> Option<Ts> {
        let mut pinned = self.0.borrow_mut();
        pinned
            .held
            .retain(|_, (_, ended)| ended.is_none_or(|ended| now.since(ended) < LINGER));
        pinned.held.values().map(|(ts, _)| *ts).min()
    }

    /// Rounds may overtake each other.
    fn note_collected(&self, safe_point: Ts) {
        let mut pinned = self.0.borrow_mut();
        pinned.collected = pinned.collected.max(safe_point);
    }

    /// Versions that only readers at or below this timestamp would see may be gone.
    pub fn collected(&self) -> Ts {
        self.0.borrow().collected
    }
}

/// One round. What fails is left to the next.
pub async fn round(session: Session, pins: Pins, stores: Vec<u64>) {
    let Ok(now) = session.timestamp().await else { return };
    session.port.sleep(TIMESTAMP_TRAVELS).await;
    let lowest = pins.lowest(session.port.now());
    let safe_point = lowest.map_or(now, |lowest| now.min(Ts(lowest.0 - 1)));
    if safe_point <= pins.collected() || resolve_locks(&session.afresh(), safe_point).await.is_err() {
        return;
    }
    pins.note_collected(safe_point);
    for store in stores {
        session.port.tell(Node::Store(store), Message::SafePoint(safe_point));
    }
}

/// Ends all transactions that began at or before `up_to` and left locks anywhere.
async fn resolve_locks(session: &Session, up_to: Ts) -> Attempted<()> {
    let (mut from, mut failures) = (Key::from_encoded(Bytes::new()), 0);
    loop {
        let locks = match session.call_region(&from, || TxnAct::Locks { up_to }).await {
            Ok((TxnReply::Locks(locks), next)) if locks.is_empty() => {
                let Some(next) = next else { return Ok(()) };
                from = next;
                continue;
            }
            Ok((TxnReply::Locks(locks), _)) => locks,
            Ok(other) => panic!("a search for locks was answered with {other:?}"),
            // It is being written.
            Err(Trouble::Refused(_)) => Vec::new(),
            Err(trouble) => return Err(trouble),
        };
        for locked in locks {
            let fate = fate_of(session, &locked, Ts(0)).await?;
            if !matches!(fate, Fate::Running { .. }) {
                carry_out(session, &locked, fate).await?;
            }
        }
        failures += 1;
        session.back_off(failures, "locks are in the way of the safe point").await?;
    }
}
