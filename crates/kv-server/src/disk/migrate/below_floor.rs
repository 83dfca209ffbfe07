//! Accounts for the history that releases below the floor have not kept.
//!
//! The level that a store has recorded shows which releases may have run on its data. So all of this must be durable before the store
//! records the floor. A start that is interrupted earlier repeats it. All functions may block.
//!
//! | Up to release | A store has | So its first start |
//! |---|---|---|
//! | 0.2.0 | Recorded no range deletions or ingestions | Records one break, which makes all earlier checkpoints too old |
//! | 0.3.0 | Kept no copy of the GC safe points | Lets a recovery of PD break all earlier times |
//! | 0.5.0 | Trimmed every raw journal up to the shared safe point | Records that, because a keyspace can have a lower one |

use anyhow::Context;
use base::{ClusterLevel, Ts};
use engine::kv::{Range, Tap, breaks};
use engine::{Batch, Cf, Engine, keys};
use proto::ferrite_raft::Cause;
use proto::metapb::Store;
use raftstore::store::read_level;
use tracing::info;
use txn::gc::SafePoints;

use crate::disk::pd_copy;

/// A store that has recorded this level has not run under release 0.3.0 or an earlier one since.
const LEVEL_OF_0_4: u32 = 4;

/// Returns false if the store may have collected versions without raising its [copy](pd_copy) of the safe points.
pub fn knows_safe_point(engine: &dyn Engine) -> anyhow::Result<bool> {
    Ok(read_level(engine)? >= LEVEL_OF_0_4.into())
}

/// Durably records what the store's history lacks. Call it before Raft starts, and before the store registers, which replaces its
/// `record` in PD. `safe_points` and `now` must be current.
pub fn record_lost_history(engine: &dyn Engine, record: Option<&Store>, safe_points: &SafePoints, now: Ts) -> anyhow::Result<()> {
    let level = read_level(engine)?;
    if level < ClusterLevel::OLDEST {
        pd_copy::raise_safe_points(engine, &[safe_points.clone().with_trimmed_journals()])?;
    }
    // Releases 0.2.0 and 0.3.0 have the same format, but only the latter registers with a level. Later ones have marked the
    // store until the last store of 0.2.0 was gone.
    let has_level_label = record.is_some_and(|record| pd::upgrade::store_level(record) > 0);
    let is_marked = engine.get(Cf::Local, keys::FEED_UPGRADE)?.is_some();
    if is_marked || (level < LEVEL_OF_0_4.into() && !has_level_label) {
        let mut batch = Batch::new();
        batch.delete(Cf::Local, keys::FEED_UPGRADE);
        // Raft snapshots carry the break to the stores that join later.
        let unrecorded = breaks::new(Cause::Unrecorded, false, &Range::default(), now);
        let recorded = Tap::default().record_on_store(engine, &[unrecorded], batch);
        recorded.context("record a break in history")?;
        info!(ts = now.0, "the history that change feeds can read starts at this timestamp");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use base::codec::encode_bytes;
    use engine::MemEngine;
    use engine::kv::{FeedState, feed_state};
    use prost::Message;
    use proto::ferrite_raft::{self as wire, StoreIdent};
    use proto::metapb::StoreLabel;

    use super::*;

    const NOW: Ts = Ts(100);

    fn store_of_format(format: u32, is_marked: bool) -> MemEngine {
        let (engine, mut batch) = (MemEngine::new(), Batch::new());
        let ident = StoreIdent {
            format,
            ..StoreIdent::default()
        };
        batch.put(Cf::Local, keys::STORE_IDENT, ident.encode_to_vec());
        if is_marked {
            batch.put(Cf::Local, keys::FEED_UPGRADE, "");
        }
        engine.write(batch).unwrap();
        engine
    }

    fn record(level: Option<&str>) -> Store {
        let label = |level: &str| StoreLabel {
            value: level.to_owned(),
            ..pd::upgrade::store_level_label()
        };
        Store {
            labels: level.map(label).into_iter().collect(),
            ..Store::default()
        }
    }

    #[test]
    fn only_a_store_that_may_have_missed_range_events_gets_a_break() {
        for (case, format, is_marked, record, has_break) in [
            ("0.2.0", 2, false, Some(record(None)), true),
            ("PD has lost the record", 2, false, None, true),
            ("0.3.0 beside 0.2.0", 2, true, Some(record(Some("1"))), true),
            ("0.6.0 was stopped while it waited", 6, true, Some(record(Some("6"))), true),
            ("0.3.0", 2, false, Some(record(Some("1"))), false),
            ("0.6.0 under TiKV's PD", 2, false, Some(record(Some("6"))), false),
            ("0.4.0", 4, false, None, false),
            ("a new store", 6, false, None, false),
        ] {
            let engine = store_of_format(format, is_marked);
            record_lost_history(&engine, record.as_ref(), &SafePoints::default(), NOW).unwrap();
            let state = FeedState::read(&*engine.snapshot(), feed_state::STORE).unwrap();
            let found = Vec::from_iter(state.breaks().map(|event| (event.cause(), event.ts)));
            assert_eq!(
                found,
                Vec::from_iter(has_break.then_some((Cause::Unrecorded, NOW.0))),
                "{case}"
            );
            assert_eq!(engine.get(Cf::Local, keys::FEED_UPGRADE).unwrap(), None, "{case}");
        }
    }

    #[test]
    fn a_store_from_below_the_floor_claims_no_raw_journal_that_it_has_trimmed() {
        let of_pd = SafePoints::from(wire::SafePoints {
            shared: 50,
            keyspaces: [(1, 10)].into(),
            journal_floor: Some(0),
        });
        for (format, oldest) in [(2, 50), (5, 50), (6, 10)] {
            let engine = store_of_format(format, false);
            record_lost_history(&engine, None, &of_pd, NOW).unwrap();
            let known = pd_copy::raise_safe_points(&engine, std::slice::from_ref(&of_pd)).unwrap();
            assert_eq!(known.of_journal(&encode_bytes(b"r\0\0\x01k")), Ts(oldest), "format {format}");
        }
    }

    #[test]
    fn only_a_store_that_has_recorded_level_4_knows_its_safe_point() {
        let knows = [2, 4, 6].map(|format| knows_safe_point(&store_of_format(format, false)).unwrap());
        assert_eq!(knows, [false, true, true]);
    }
}
