//! The GC commands, pins and TSO gaps of releases 0.1.0 to 0.3.0.

use base::clock_map::{Jump, JumpCause};
use base::{Ts, WallTime};
use proto::ferrite_pd::{self as record, TsoGap};

use crate::gc::clock::Gaps;
use crate::gc::{Gc, Scope, Scopes, is_global};
use crate::tso::RECOVERY_SKIP_MS;

impl Gc {
    /// Advances both safe points towards `target`, as far as the pins allow, and returns the GC safe point. Only older releases
    /// propose this, but a log may still contain it.
    pub fn update(&mut self, target: Ts, now_seconds: u64) -> Ts {
        self.follow_txn(target, now_seconds);
        self.gc_safe_point = self.gc_safe_point.max(target.min(self.txn_safe_point));
        self.gc_safe_point
    }
}

impl Scopes {
    /// Release 0.1.0 stored the pins of all keyspaces in the shared scope. A keyspace that renews or deletes one takes it along.
    pub(crate) fn drop_legacy_pin(&mut self, scope: Scope, name: &str, now_seconds: u64) -> Option<record::Pin> {
        scope?;
        let is_legacy = |pin: &record::Pin| pin.name == name && !pin.scoped && !is_global(pin);
        let has_legacy_pin = self.shared.pins().any(is_legacy);
        has_legacy_pin.then(|| self.shared.drop_pin(name, now_seconds))?
    }
}

impl Gaps {
    /// The recoveries of PD, for a state that release 0.3.0 has written without jumps. A gap lacks the time of its recovery. Its
    /// start is that time, unless the TSO was ahead already.
    pub fn recoveries(&self) -> Vec<Jump> {
        let is_recovery = |gap: &&TsoGap| gap.to_ms.checked_sub(gap.from_ms) == Some(RECOVERY_SKIP_MS);
        let jump = |gap: &TsoGap| Jump {
            from_ms: gap.from_ms,
            to_ms: gap.to_ms,
            time: WallTime(gap.from_ms),
            cause: JumpCause::Recovery,
        };
        self.0.iter().filter(is_recovery).map(jump).collect()
    }
}
