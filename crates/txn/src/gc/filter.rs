//! Decides which records are garbage: those whose removal changes no read at or above the safe point.
//!
//! At or below the safe point, a key needs only its newest version, and not even that if it is a delete. Locks need no special
//! treatment: a running transaction's value has no record yet, and the safe point advances only after all locks below it are
//! resolved.

use base::{Ts, codec};
use bytes::Bytes;
use engine::{Cf, Engine, Pass};

use super::SafePoints;
use crate::injected_bugs::{self, Bug};
use crate::write::{Write, WriteKind};

/// Classifies the records of one key, newest first. If it sees only some of them, it errs towards keeping records.
pub(crate) struct GcFilter {
    safe_point: Ts,
    /// Whether the newest version at or below the safe point has been seen.
    covered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Keep,
    /// Any replica may drop the record at any time.
    Drop,
    /// The record must be dropped together with its value in the default column family.
    DropWithValue,
    /// The record is a delete, which must be dropped after all records that it hides.
    DropLast,
}

impl GcFilter {
    pub fn new(safe_point: Ts) -> GcFilter {
        let covered = injected_bugs::on(Bug::NewestVersionCollected);
        GcFilter { safe_point, covered }
    }

    pub fn decide(&mut self, ts: Ts, write: &Write) -> Decision {
        if ts > self.safe_point {
            return Decision::Keep;
        }
        let covered = self.covered;
        self.covered |= write.is_version();
        match write.kind {
            WriteKind::Put if !covered => Decision::Keep,
            WriteKind::Delete if !covered => Decision::DropLast,
            WriteKind::Put if write.short_value.is_none() => Decision::DropWithValue,
            WriteKind::Put | WriteKind::Delete | WriteKind::Lock | WriteKind::Rollback => Decision::Drop,
        }
    }
}

/// Makes the compactions of `engine` drop garbage up to `safe_point`. The store must already reject older reads.
pub fn install_compaction_filter(engine: &dyn Engine, safe_point: SafePoints) {
    engine.set_filter(Cf::Write, std::sync::Arc::new(move || garbage_records(safe_point.clone())));
}

/// Returns a predicate for the pairs of `cf`, with engine keys, that a replica may drop locally. Replicas differ only in those
/// pairs.
pub fn garbage_filter(cf: Cf, safe_point: Ts) -> Pass {
    match cf {
        Cf::Write => garbage_records(safe_point.into()),
        _ => Box::new(|_, _| false),
    }
}

fn garbage_records(safe_points: SafePoints) -> Pass {
    let (mut last, mut gc_filter) = (Vec::new(), GcFilter::new(Ts::default()));
    Box::new(move |versioned, record| {
        let Ok((data_key, ts)) = codec::decode_ts_desc(versioned) else {
            return false;
        };
        let key = data_key.get(1..).unwrap_or_default();
        let safe_point = safe_points.of(key);
        // A snapshot from a store of format 1 temporarily puts raw keys in this column family.
        if ts > safe_point || !codec::is_encoded(key) {
            return false;
        }
        if key != last {
            key.clone_into(&mut last);
            gc_filter = GcFilter::new(safe_point);
        }
        let decision = Write::decode(&Bytes::copy_from_slice(record)).map(|write| gc_filter.decide(ts, &write));
        matches!(decision, Ok(Decision::Drop))
    })
}
