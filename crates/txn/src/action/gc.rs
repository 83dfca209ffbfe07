//! Deletes garbage on all replicas. This covers the records that [compactions](crate::gc::filter) cannot drop, and those that
//! accumulate before a compaction reaches them.
//!
//! A [`Search`](crate::gc::Search) has found the keys, and the action reads them again under their latches. The latches are
//! needed because a late rollback can rewrite a record to mark it as overlapped, which must not restore a collected record.

use base::Ts;
use bytes::Bytes;
use engine::Cf;
use engine::kv::Modify;

use super::Action;
use crate::command::Output;
use crate::error::Result;
use crate::gc::{Decision, GcFilter, SafePoints};
use crate::injected_bugs::{self, Bug};
use crate::key::Key;
use crate::mvcc::Versions;

/// The approximate limit on the key bytes that one step deletes.
const DELETED_BYTES_MAX: usize = 256 << 10;

impl Action<'_> {
    pub(super) fn gc(&mut self, safe_point: &SafePoints, keys: &[Key]) -> Result<Output> {
        self.input.concurrency.safe_point().raise_each(safe_point);
        let (mut bytes, mut deletes, mut keys_done) = (0, Vec::new(), 0);
        'keys: for key in keys {
            let safe_point = safe_point.of(key.encoded());
            let mut versions = Versions::open(self.reader.snapshot, key, safe_point)?;
            let (mut gc_filter, mut last) = (GcFilter::new(safe_point), None);
            while let Some((ts, write)) = versions.next()? {
                match gc_filter.decide(ts, &write) {
                    Decision::Keep => {}
                    Decision::Drop => bytes += self.drop_pair(Cf::Write, key.at(ts)),
                    Decision::DropWithValue => {
                        bytes += self.drop_pair(Cf::Write, key.at(ts)) + self.drop_pair(Cf::Default, key.at(write.start_ts));
                    }
                    Decision::DropLast => last = Some(ts),
                }
                if bytes > DELETED_BYTES_MAX {
                    break 'keys;
                }
            }
            // The key appears three times: in the delete and in both bounds of the range.
            bytes += last.map_or(0, |_| 3 * key.encoded().len());
            deletes.extend(last.map(|ts| (key, ts)));
            keys_done += 1;
        }
        self.drop_deletes(&deletes);
        let is_record = |change: &&Modify| matches!(change, Modify::Delete { cf: Cf::Write, .. });
        Ok(Output::GcProgress {
            deleted: self.changes.iter().filter(is_record).count() as u64,
            keys_done,
        })
    }

    /// Drops each delete record after a range delete of all older records. Another replica may still hold a put that compaction
    /// has dropped here, and that put would become visible again.
    fn drop_deletes(&mut self, deletes: &[(&Key, Ts)]) {
        if !injected_bugs::on(Bug::DeleteCollectedAlone) {
            self.changes.extend(deletes.iter().map(|(key, ts)| Modify::DeleteRange {
                cf: Cf::Write,
                start: key.at(Ts(ts.0.saturating_sub(1))),
                end: key.versions_end(),
            }));
        }
        for (key, ts) in deletes {
            self.drop_pair(Cf::Write, key.at(*ts));
        }
    }

    /// Deletes one pair and returns the length of its key.
    fn drop_pair(&mut self, cf: Cf, key: Bytes) -> usize {
        let bytes = key.len();
        self.changes.push(Modify::Delete { cf, key });
        bytes
    }
}
