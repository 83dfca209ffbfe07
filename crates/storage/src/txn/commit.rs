//! Keeps a repeated commit from reporting a committed transaction as failed.
//!
//! Clients take a key error as proof that the transaction has failed, even if an earlier attempt got no response. A region error
//! speaks only for its own attempt. A commit that cannot tell what happened to the transaction therefore gets a region error.

use engine::kv;
use txn::Error;

use super::Txn;

impl Txn {
    /// Replaces the error of a commit by a region error if an earlier attempt may have succeeded.
    pub(super) fn mask_inconclusive(&self, error: Error) -> Error {
        let source = match &error {
            Error::Engine(_) | Error::Corrupt { .. } => {
                tracing::error!(error = %base::log::chain(&error), "read the keys of a commit");
                let reason = "the store cannot read the transaction's keys; see `ferrite ctl status` and the store's log";
                kv::Error::Busy { reason }
            }
            // GC may have removed the commit record. This error lasts, and the Go client would retry a busy store for ten minutes.
            Error::TxnLockNotFound { commit_ts, key, .. } if self.concurrency.check_safe_point(key, *commit_ts).is_err() => {
                kv::Error::StaleCommand
            }
            _ => return error,
        };
        Error::Region { proposed: false, source }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use base::Ts;
    use engine::kv::MemKv;
    use txn::command::Commit;
    use txn::{Command, Key};

    use super::*;
    use crate::txn::Error::Txn as Failed;
    use crate::txn::tests::{call, over};

    #[tokio::test]
    async fn a_missing_commit_record_proves_nothing_below_the_safe_point() {
        let (layer, call) = (over(Arc::new(MemKv::whole())), call(Duration::from_secs(20)));
        layer.concurrency.safe_point().raise(Ts(50));
        let commit = |commit_ts| {
            Command::Commit(Commit {
                keys: vec![Key::from_user(b"k")],
                start_ts: Ts(10),
                commit_ts,
            })
        };
        let old = layer.run(&call, commit(Ts(20))).await;
        assert!(matches!(old, Err(Failed(Error::Region { .. }))), "{old:?}");
        let recent = layer.run(&call, commit(Ts(60))).await;
        assert!(matches!(recent, Err(Failed(Error::TxnLockNotFound { .. }))), "{recent:?}");
    }
}
