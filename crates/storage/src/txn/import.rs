//! Lets an [ingestion](crate::import) commit as transactions do. Such an *import* leaves ordinary versions at new timestamps, so
//! no snapshot changes, and feeds report its rows.
//!
//! # Rule
//!
//! The file has small transactions with consecutive start timestamps, because a watch buffers each transaction whole. Once the file
//! is pinned, the leader takes these steps:
//!
//! 1. It holds the region, so that no command is in flight.
//! 2. It gives up if the file's range has a lock, or any record since the first start timestamp.
//! 3. It locks the range in memory, and then takes as many commit timestamps from PD.
//! 4. It proposes the ingestion, and releases both once that is applied.
//!
//! # Why it is safe
//!
//! Step 2 is a stricter form of a prewrite's conflict check, and it stays true because of step 1. It also rejects a request that
//! arrives after its client has written the keys in another way. Step 3 is that of a one-step commit: a read at or above a commit
//! timestamp waits for the import, and a resolved timestamp stays below them. So nobody sees a part of the file while it is loaded.

use std::sync::Arc;

use base::{MonoTime, RegionId, Ts, runtime};
use engine::kv;
use proto::kvrpcpb::KeyRange;
use tokio::sync::oneshot;
use txn::concurrency::RangeGuard;
use txn::mvcc::{self, Locks};
use txn::scheduler::{Event, TaskId};
use txn::{Command, Key, Output};

use super::read::{region, run_blocking_read};
use super::shell::Shell;
use super::{Result, Txn};
use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::stamps::NO_TIMESTAMP;

/// What an import writes.
pub(crate) struct Writes {
    pub first_key: Key,
    pub last_key: Key,
    pub first_start_ts: Ts,
    pub transactions: u32,
}

/// An import between steps 3 and 4. Drop it only after it is applied, or can no longer be applied in this term.
#[must_use]
pub(crate) struct Import {
    /// That of its first transaction.
    pub commit_ts: Ts,
    _locked: Locked,
}

/// The range is unlocked first, so that the hold can wake its readers.
struct Locked {
    _range: Option<RangeGuard>,
    _hold: Hold,
}

struct Hold {
    shell: Arc<Shell>,
    region: RegionId,
    task: TaskId,
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.shell.imported.notify_waiters();
        self.shell.send(self.region, Event::Release { task: self.task });
    }
}

impl Txn {
    /// Takes steps 1 to 3. Returns `None` if the range is in use.
    pub(crate) async fn begin_import(&self, call: &Call, writes: Writes) -> Result<Option<Import>> {
        let (first, last, start_ts) = (writes.first_key, writes.last_key, writes.first_start_ts);
        let hold = self.hold(call).await?;
        // The end follows all versions of the last key. No other encoded key starts with that one.
        let range = KeyRange {
            start_key: first.encoded().clone(),
            end_key: [last.encoded(), &[0xff; size_of::<Ts>() + 1][..]].concat().into(),
        };
        let memory = self.memory_locks(call, &range.start_key, &range.end_key);
        let snapshot = self.snapshot(call).await?;
        self.concurrency.check_ranges_safe_point(|| vec![range.clone()], start_ts)?;
        let is_in_use = run_blocking_read(move || {
            let (memory, start, end) = (memory.valid_for(&*snapshot), &range.start_key[..], &range.end_key[..]);
            let has_lock = Locks::open(&*snapshot, &memory, start, end)?.next()?.is_some();
            Ok(has_lock || mvcc::has_record_from(&*snapshot, (start, end), start_ts)?)
        });
        if is_in_use.await? {
            runtime::reach("import_met_writer");
            return Ok(None);
        }
        let range = self.concurrency.lock_range(first, last);
        let commit_ts_min = range.min_commit_ts().max(Ts(start_ts.0 + 1));
        let locked = Locked {
            _range: (!injected_bugs::on(Bug::ImportLocksNothing)).then_some(range),
            _hold: hold,
        };
        let commit_ts = self
            .take_timestamps(writes.transactions, call.deadline)
            .await
            .filter(|ts| *ts >= commit_ts_min);
        Ok(Some(Import {
            commit_ts: commit_ts.ok_or(region(NO_TIMESTAMP))?,
            _locked: locked,
        }))
    }

    /// Waits until no import blocks a read of the encoded range at `ts`, but at most until `until`. The read must have raised
    /// `max_ts`, so that no later import blocks it.
    pub(super) async fn wait_for_imports(&self, start: &[u8], end: &[u8], ts: Ts, until: MonoTime) {
        loop {
            let imported = self.shell.imported.notified();
            if !self.concurrency.is_importing(start, end, ts) || runtime::timeout_at(until, imported).await.is_none() {
                return;
            }
            runtime::reach("import_awaited");
        }
    }

    async fn hold(&self, call: &Call) -> Result<Hold> {
        let (sender, receiver) = oneshot::channel();
        let (shell, id) = (Arc::downgrade(&self.shell), call.ctx.region);
        // The reply creates the guard, so a caller that has gone releases the region too.
        let reply = move |outcome: txn::Result<Output>, _| {
            let Some(shell) = shell.upgrade() else { return };
            drop(sender.send(outcome.map(|output| match output {
                Output::Held(task) => Hold { shell, region: id, task },
                other => unreachable!("a hold has the output {other:?}"),
            })));
        };
        let event = Event::Submit {
            ctx: call.ctx.clone(),
            command: Arc::new(Command::Hold),
            deadline: call.deadline,
            reply: Box::new(reply),
        };
        self.shell.send(id, event);
        Ok(receiver.await.map_err(|_| region(kv::Error::Shutdown))??)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::txn::fixture::{Store, commit, put};
    use crate::txn::tests::call;

    #[tokio::test]
    async fn a_lock_or_a_later_record_on_any_key_of_the_range_stops_an_import() {
        for (key, is_inside) in [("a", false), ("b", true), ("c", true), ("d", true), ("d\0", false)] {
            let (store, call) = (Store::start(Default::default()).await, call(Duration::from_secs(20)));
            let (first_start_ts, start_ts) = (store.timestamp(), store.timestamp());
            let is_stopped = async || {
                let writes = Writes {
                    first_key: Key::from_user(b"b"),
                    last_key: Key::from_user(b"d"),
                    first_start_ts,
                    transactions: 1,
                };
                match store.txn.begin_import(&call, writes).await {
                    Ok(import) => import.is_none(),
                    // The fixture issues no timestamps, so an import that passes the checks fails at its last step.
                    Err(error) => {
                        assert_eq!(error.to_string(), region(NO_TIMESTAMP).to_string());
                        false
                    }
                }
            };
            let prewrite = Command::Prewrite(put(key, "1", start_ts));
            store.txn.run(&call, prewrite).await.unwrap();
            assert_eq!(is_stopped().await, is_inside, "a lock on {key:?}");
            store.txn.run(&call, commit(key, start_ts, store.timestamp())).await.unwrap();
            assert_eq!(is_stopped().await, is_inside, "a record of {key:?}");
        }
    }
}
