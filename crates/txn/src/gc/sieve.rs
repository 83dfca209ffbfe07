//! What is garbage: the records that no read at or above a safe point can tell from absent ones.
//!
//! At or below the safe point a key needs its newest version and nothing else, and not even that if it is a delete. Locks protect nothing
//! here: the value of a running transaction has no record yet, and the safe point moves only after all locks below it are resolved.

use base::{Ts, codec};
use bytes::Bytes;
use engine::{Cf, Engine, Pass};

use super::SafePoints;
use crate::planted::{self, Bug};
use crate::write::{Write, WriteKind};

/// Goes over the records of one key, newest first. It errs towards keeping if it is not shown all of them.
pub(crate) struct Sieve {
    safe_point: Ts,
    /// The newest version at or below the safe point was met.
    covered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    /// Any copy may drop it at any time.
    Drop,
    /// It goes together with its value in the family default.
    DropWithValue,
    /// A delete: it goes after all that it hides.
    DropLast,
}

impl Sieve {
    pub fn new(safe_point: Ts) -> Sieve {
        let covered = planted::on(Bug::NewestVersionCollected);
        Sieve { safe_point, covered }
    }

    pub fn judge(&mut self, ts: Ts, write: &Write) -> Verdict {
        if ts > self.safe_point {
            return Verdict::Keep;
        }
        let covered = self.covered;
        self.covered |= write.is_version();
        match write.kind {
            WriteKind::Put if !covered => Verdict::Keep,
            WriteKind::Delete if !covered => Verdict::DropLast,
            WriteKind::Put if write.short_value.is_none() => Verdict::DropWithValue,
            WriteKind::Put | WriteKind::Delete | WriteKind::Lock | WriteKind::Rollback => Verdict::Drop,
        }
    }
}

/// Lets the compactions of `engine` drop garbage up to `safe_point`. Its store must refuse older reads by then.
pub fn filter(engine: &dyn Engine, safe_point: SafePoints) {
    // A deleted version would make the filter drop an older one that was restored. The worker then collects everything.
    if engine.filters_only_live_pairs() {
        engine.set_filter(Cf::Write, std::sync::Arc::new(move || garbage_records(safe_point.clone())));
    }
}

/// Tells, of pairs of `cf` under their keys in the engine, those that a copy may drop by itself: copies are equal but for them.
pub fn garbage(cf: Cf, safe_point: Ts) -> Pass {
    match cf {
        Cf::Write => garbage_records(safe_point.into()),
        _ => Box::new(|_, _| false),
    }
}

fn garbage_records(safe_points: SafePoints) -> Pass {
    let (mut last, mut sieve) = (Vec::new(), Sieve::new(Ts::default()));
    Box::new(move |versioned, record| {
        let Ok((data_key, ts)) = codec::decode_ts_desc(versioned) else {
            return false;
        };
        let key = data_key.get(1..).unwrap_or_default();
        let safe_point = safe_points.of(key);
        // A snapshot from a store of format 1 puts raw keys here for a moment.
        if ts > safe_point || !codec::is_encoded(key) {
            return false;
        }
        if key != last {
            key.clone_into(&mut last);
            sieve = Sieve::new(safe_point);
        }
        let verdict = Write::decode(&Bytes::copy_from_slice(record)).map(|write| sieve.judge(ts, &write));
        matches!(verdict, Ok(Verdict::Drop))
    })
}
