//! Records that a pool has moved or deleted raw records, so that a backup or a flashback can notice it.
//!
//! **Problem.** Raw records have no history. A key that moves to a head after a backup's snapshot, and before the backup reads
//! its raw record, is in neither part of the backup. A flashback to a time before the move deletes the key's only copy.
//!
//! **Rule.** Every transaction that moves a key also writes its start timestamp to one of the pool's *move records*. A job that
//! finds a later timestamp in one than its snapshot has fails (`recovery::pools`). There are many records, so that
//! moves seldom conflict. A job on more keys than one pool's finds the prefixes in the cluster's *directory* of pools.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::Error;
use crate::context::{Abort, Context};
use crate::database::Shared;
use crate::storage::RecordMap;

/// The number of move records. It is prime, because the low bits of a timestamp are mostly zero.
const SLOTS: u64 = 251;

impl Shared {
    /// Adds a move record to the transaction, and returns its key.
    pub fn record_move(&self, cx: &mut Context<'_>) -> Result<Bytes, Abort> {
        self.enter_directory()?;
        let id = cx.records.transaction()?.id();
        let key = self.layout.move_record((id % SLOTS) as u8);
        cx.records.set(key.clone(), Some(id.to_be_bytes().to_vec().into()));
        Ok(key)
    }

    /// Lists the pool in the directory. This looks each time, because a restore can remove the entry.
    fn enter_directory(&self) -> Result<(), Abort> {
        let key = self.layout.directory_entry();
        let enter = || -> Result<(), Abort> {
            if !self.storage.latest(vec![key.clone()])?.is_empty() {
                return Ok(());
            }
            let entry = RecordMap::from([(key.clone(), Some(Bytes::from_static(&[1])))]);
            let mut transaction = self.storage.begin(&Default::default())?;
            transaction.allow_almost_full();
            transaction.commit(RecordMap::new(), entry)
        };
        match enter() {
            // The proxy may have a grant only for its prefix.
            Err(Abort::Failed(error @ Error::Rejected(_))) => {
                if !self.raw.is_unlisted.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        %error,
                        "cannot list the pool in the cluster; pass its own --prefix to backups and flashbacks"
                    );
                }
                Ok(())
            }
            Err(Abort::Conflict(_) | Abort::Failed(Error::Undetermined)) => Err(Abort::Conflict(None)),
            outcome => outcome,
        }
    }
}
