//! Opts raw ranges in to the [journal](engine::kv::journal) and out of it, and trims it at the GC safe point.

mod temporary;

use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, Ts, codec, runtime};
use bytes::Bytes;
use engine::kv::feed_state::Change;
use engine::kv::{self, FeedState, Range, journal, region_range};
use engine::{Batch, Engine};
use proto::ferrite_raft::{JournaledRange, SetJournal};
use tokio::sync::oneshot;
use tracing::warn;
use txn::gc::SafePoints;

use self::temporary::is_temporary;
use super::Feeds;
use crate::call::{self, Call};
use crate::stamps::NO_TIMESTAMP;

/// A trim reads the whole journal, so it runs at most this often.
const TRIM_INTERVAL: Duration = Duration::from_secs(120);
/// The entries that one step of a trim reads.
const TRIM_ENTRIES: usize = 4096;
/// Each raw write of a region searches its journaled ranges, and each change rewrites all of them.
const RANGES_MAX: usize = 1024;

impl Feeds {
    /// Opts the part of `range` that is in the call's region in or out, and returns the region's journaled ranges. The call can be
    /// repeated after any error.
    pub async fn set_raw_feed(&self, call: &Call, range: &Range, enable: bool) -> Result<Vec<JournaledRange>, kv::Error> {
        let _latch = self.parts.raw.latch_region(call).await.ok_or(kv::Error::StaleCommand)?;
        let snapshot = call::snapshot(&*self.parts.kv, call, runtime::now()).await?;
        if let Some(range) = range.intersection(&region_range(snapshot.region())) {
            let (state, term) = (self.journal_state(call.ctx.region), snapshot.term());
            let parts = state.clipped(&range);
            let (temporary, lasting): (Vec<_>, Vec<_>) = parts.journaled().iter().partition(|part| is_temporary(part));
            let is_done = if enable {
                temporary.is_empty() && state.journaled_since(&range).is_some()
            } else {
                lasting.is_empty()
            };
            if !is_done && state.journaled().len() >= RANGES_MAX && range != region_range(snapshot.region()) {
                let reason = "the region has too many raw feed ranges; split it, or change it as a whole";
                return Err(kv::Error::Busy { reason });
            }
            if !is_done && enable {
                // A range keeps its timestamp for as long as it is journaled. Its backup copies these keys again.
                for part in temporary {
                    self.disable_journal(call, term, &Range::new(&part.start, &part.end)).await?;
                }
                self.enable_journal(call, term, &range, 0).await?;
            } else if !is_done {
                self.disable_journal(call, term, &range).await?;
            }
        }
        self.raw_feed_ranges(call).await
    }

    /// Returns the ranges of the call's region that have opted in.
    pub async fn raw_feed_ranges(&self, call: &Call) -> Result<Vec<JournaledRange>, kv::Error> {
        call::snapshot(&*self.parts.kv, call, runtime::now()).await?;
        let state = self.journal_state(call.ctx.region);
        Ok(state
            .journaled()
            .iter()
            .filter(|range| !is_temporary(range))
            .cloned()
            .collect())
    }

    fn journal_state(&self, region: RegionId) -> Arc<FeedState> {
        self.parts.tap.journal_of(region).unwrap_or_default()
    }

    /// This takes two entries. Plain writes pass the latch, so only a timestamp from after the first entry is one above which the
    /// journal is complete. That timestamp gets the bits of `mark`.
    async fn enable_journal(&self, call: &Call, term: u64, range: &Range, mark: u64) -> Result<(), kv::Error> {
        self.propose_journal(call, term, range, true, Ts::MAX).await?;
        let ts = self.stamper.timestamp(call.deadline).await.ok_or(NO_TIMESTAMP)?;
        self.propose_journal(call, term, range, true, Ts(ts.0 | mark)).await
    }

    async fn disable_journal(&self, call: &Call, term: u64, range: &Range) -> Result<(), kv::Error> {
        self.propose_journal(call, term, range, false, Ts::MAX).await
    }

    async fn propose_journal(&self, call: &Call, term: u64, range: &Range, enable: bool, ts: Ts) -> Result<(), kv::Error> {
        let ctx = kv::Context {
            term,
            ..call.ctx.clone()
        };
        let (Range { start, end }, (sender, receiver)) = (range.clone(), oneshot::channel());
        let change = SetJournal {
            start,
            end,
            enable,
            ts: ts.0,
        };
        let reply = Box::new(move |result| drop(sender.send(result)));
        self.parts.replicas.change_feed_state(&ctx, Change::Journal(change), reply);
        call::await_reply(call, receiver).await.flatten()
    }

    /// Deletes the entries and the breaks at or below the safe point until aborted. Each store does so by itself.
    pub(super) async fn trim_journal(&self) {
        let mut trimmed = SafePoints::default();
        loop {
            runtime::sleep(TRIM_INTERVAL).await;
            let safe_points = self.parts.txn.concurrency().safe_point().all();
            if !safe_points.exceeds(&trimmed) {
                continue;
            }
            self.drop_collected_breaks(safe_points.lowest()).await;
            let mut next = Some(journal::engine_range(&Range::default()).0);
            while let Some(from) = next.take() {
                let (engine, up_to) = (self.parts.engine.clone(), safe_points.clone());
                match runtime::unblock(move || trim(&*engine, &from, &up_to)).await {
                    Some(Ok(Some(key))) => next = Some(key),
                    Some(Ok(None)) => trimmed = safe_points.clone(),
                    Some(Err(error)) => warn!(error = %base::log::chain(&error), "failed to trim the raw journal"),
                    None => return,
                }
            }
        }
    }
}

/// Trims some entries from the engine key `from` on. Returns the key at which to continue.
fn trim(engine: &dyn Engine, from: &[u8], safe_points: &SafePoints) -> engine::Result<Option<Bytes>> {
    let (_, end) = journal::engine_range(&Range::default());
    let (mut cursor, mut batch) = (engine.snapshot().cursor(journal::CF, from, &end)?, Batch::new());
    cursor.bypass_cache();
    for _ in 0..TRIM_ENTRIES {
        let Some((key, value)) = cursor.next()? else { break };
        let entry = journal::Entry::decode(&key, &value)?;
        // Only encoded keys belong to a keyspace.
        let safe_point = if codec::is_encoded(&entry.key) {
            safe_points.of_journal(&entry.key)
        } else {
            safe_points.lowest()
        };
        if entry.ts <= safe_point {
            batch.delete(journal::CF, key);
        }
    }
    if !batch.is_empty() {
        engine.write(batch)?;
    }
    Ok(cursor.next()?.map(|(key, _)| key))
}

#[cfg(test)]
mod tests {
    use engine::MemEngine;

    use super::*;

    #[test]
    fn a_trim_deletes_exactly_the_entries_up_to_the_safe_point() {
        let (engine, mut batch) = (MemEngine::new(), Batch::new());
        for (number, ts) in (0..3000u32).flat_map(|number| [10, 20, 21].map(|ts| (number, Ts(ts)))) {
            let (key, value) = (number.to_be_bytes().to_vec().into(), None);
            let (key, value) = journal::Entry { key, ts, value }.encode();
            batch.put(journal::CF, key, value);
        }
        batch.put(journal::CF, engine::keys::data_key(b"other"), "data");
        engine.write(batch).expect("memory");
        let mut next = Some(journal::engine_range(&Range::default()).0);
        while let Some(from) = next {
            next = trim(&engine, &from, &Ts(20).into()).expect("memory");
        }
        let (mut cursor, mut left) = (engine.snapshot().cursor(journal::CF, b"", b"").expect("memory"), Vec::new());
        while let Some((key, value)) = cursor.next().expect("memory") {
            left.push(journal::Entry::decode(&key, &value).ok().map(|entry| entry.ts));
        }
        assert_eq!(left, [vec![Some(Ts(21)); 3000], vec![None]].concat());
    }
}
