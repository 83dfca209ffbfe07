//! Pipelined transactions: two flushes, of which the second replaces the first.

use txn::command::{Op, Prewritten};
use txn::{Command, Key};

use super::commit::CommitMode;
use super::{Stop, Transaction};
use crate::message::{TxnAction, TxnReply};
use crate::txn_client::session::CallError;

impl Transaction {
    /// Flushes provisional values and then the final ones. A reader that sees a provisional value fails the history check.
    pub(super) async fn flush_all(&mut self, commit_mode: CommitMode) -> Result<Vec<Prewritten>, Stop> {
        let (mut last, provisional) = (self.mutations.clone(), self.mode.value("provisional"));
        for (first, last) in self.mutations.values_mut().zip(last.values_mut()) {
            match last {
                Op::Insert(value) => (*first, *last) = (Op::Insert(provisional.clone()), Op::Put(value.clone())),
                Op::Put(_) if self.session.draw(|rng| rng.chance(0.3)) => *first = Op::Delete,
                Op::Put(_) | Op::Delete => *first = Op::Put(provisional.clone()),
                Op::Lock | Op::CheckNotExists | Op::Expire { .. } => {}
            }
        }
        self.generation = 1;
        self.prewrite_all(commit_mode).await?;
        self.raise_min_commit_ts().await?;
        self.session.pause(self.mode.pause).await;
        (self.mutations, self.generation) = (last, 2);
        let answers = self.prewrite_all(commit_mode).await?;
        self.read_back().await?;
        Ok(answers)
    }

    /// Lets stale reads pass the flushed locks, with a heartbeat and then a broadcast, as client-go does.
    async fn raise_min_commit_ts(&self) -> Result<(), Stop> {
        let primary = self.primary.as_ref().expect("chosen before the first flush");
        let (start_ts, floor) = (self.start_ts, self.session.timestamp().await?);
        let heartbeat = || {
            TxnAction::Command(Command::HeartBeat {
                primary: primary.clone(),
                start_ts,
                advise_ttl_ms: self.ttl_from_start(),
                min_commit_ts: floor,
                stops_pushes: false,
            })
        };
        self.session.call(primary, heartbeat).await?;
        let keys = self.mutations.keys().cloned().collect();
        self.session
            .call_all(keys, |_, _| TxnAction::Broadcast { start_ts, floor })
            .await?;
        Ok(())
    }

    /// Checks that the transaction reads its last writes. A key is missing if a resolver has rolled it back.
    async fn read_back(&self) -> Result<(), Stop> {
        let start_ts = self.start_ts;
        let action = |keys: &[Key], _| TxnAction::GetFlushed {
            keys: keys.to_vec(),
            start_ts,
        };
        for response in self
            .session
            .call_all(self.mutations.keys().cloned().collect(), action)
            .await?
        {
            let TxnReply::Flushed(pairs) = response.result.map_err(CallError::Rejected)? else {
                panic!("a read of flushed keys has a response of another type");
            };
            for (key, value) in pairs {
                if value != self.mutations[&key].value().cloned().unwrap_or_default() {
                    return Err(self.report_violation(format!("transaction {start_ts} reads {value:?} from its own {key:?}")));
                }
            }
        }
        Ok(())
    }
}
