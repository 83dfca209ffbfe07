//! Coordinates a flashback of all keys. The history records it as a transaction, so the usual checkers cover it.
//!
//! The coordinator never gives up, because regions would stay closed. Like a restarted `ferrite ctl`, it begins its phase again
//! after any failure, and sometimes without one.

use base::Ts;
use bytes::Bytes;
use history::{Read, Write};
use txn::Key;
use txn::flashback::Flashback;

use super::{INTERLEAVE_MEAN, Stop, Transaction};
use crate::message::TxnAction;
use crate::txn_client::gc::resolve_locks;
use crate::txn_client::script::{Script, unpadded};
use crate::txn_client::session::{CallError, CallResult};

/// The share of regions after which the coordinator restarts.
const RESTARTS: f64 = 0.05;

impl Transaction {
    /// The script's reads must name every key of the run.
    pub(super) async fn flash_back(&mut self, script: &Script) -> Result<(), Stop> {
        let to_ts = self.session.timestamp().await?;
        self.session.hold(to_ts);
        self.session.pause(INTERLEAVE_MEAN).await;
        self.start_ts = self.session.timestamp().await?;
        let mut flashback = Flashback {
            to_ts,
            start_ts: self.start_ts,
            commit_ts: Ts(0),
        };
        self.persist(async |this| this.visit_regions(flashback).await).await;
        flashback.commit_ts = self.persist(async |this| this.session.timestamp().await).await;
        self.persist(async |this| this.visit_regions(flashback).await).await;

        let before = Ts(flashback.commit_ts.0 - 1);
        let mut txn = history::Txn {
            start_ts: Some(self.start_ts.0),
            commit_ts: Some(flashback.commit_ts.0),
            is_flashback: true,
            ..Default::default()
        };
        for key in &script.reads {
            let (old, value) = (self.must_get(key, to_ts).await, self.must_get(key, before).await);
            txn.writes.extend((old != value).then(|| Write {
                key: key.clone(),
                value: old,
            }));
            txn.reads.push(Read {
                key: key.clone(),
                value,
                ts: Some(before.0),
            });
        }
        self.progress.borrow_mut().txn = txn;
        Ok(())
    }

    async fn visit_regions(&self, flashback: Flashback) -> CallResult<()> {
        let mut next = Some(Key::from_encoded(Bytes::new()));
        while let Some(from) = &next {
            match self.session.call_region(from, || TxnAction::Flashback(flashback)).await {
                Ok((_, following)) => next = following,
                Err(CallError::Rejected(error))
                    if matches!(*error, txn::Error::Invalid { .. }) && !flashback.commit_ts.is_some() =>
                {
                    resolve_locks(&self.session, self.session.timestamp().await?).await?;
                }
                Err(call_error) => return Err(call_error),
            }
            if self.session.draw(|rng| rng.chance(RESTARTS)) {
                return Err(CallError::TimedOut("the coordinator restarts".into()));
            }
        }
        Ok(())
    }

    async fn must_get(&mut self, key: &str, ts: Ts) -> Option<String> {
        // What one read has learned about locks does not hold at another timestamp.
        (self.bypass, self.access) = Default::default();
        let value = self.persist(async |this| this.get(this.mode.key(key), ts).await).await;
        value.map(|value| unpadded(&value))
    }

    /// Repeats `step` until it succeeds.
    async fn persist<T>(&mut self, step: impl AsyncFn(&Transaction) -> CallResult<T>) -> T {
        loop {
            self.session = self.session.with_new_deadline();
            match step(self).await {
                Ok(done) => return done,
                Err(_) => self.session.pause(INTERLEAVE_MEAN / 4).await,
            }
        }
    }
}
