//! Logs and exports when the TSO departs from the wall clock.

use std::sync::LazyLock;
use std::time::Duration;

use base::expiry::ExpiryClock;
use base::{MonoTime, Ts, WallTime};
use pd::Handle;
use pd::gc::GcStates;
use pd::gc::clock::GAP_MIN_MS;
use prometheus::{IntCounter, IntGauge};
use tracing::{info, warn};

use crate::service::{clock_map, gc_states};

const CHECK_EVERY: Duration = Duration::from_secs(2);
const WARN_EVERY: Duration = Duration::from_secs(600);
/// A shorter gap across a restart is treated as ordinary downtime.
const DOWNTIME_SECONDS_MAX: u64 = 7 * 24 * 3600;

static AHEAD: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "how far timestamps are ahead of the PD leader's clock, if more than a minute; 0 on other members";
    base::metrics::gauge("ferrite_pd_tso_ahead_seconds", help)
});
static BEHIND: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "the part of ferrite_pd_tso_ahead_seconds that no recovery or restore explains, if more than a minute";
    base::metrics::gauge("ferrite_pd_clock_behind_seconds", help)
});
static SKIPPED: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "time that the TSO skipped because the clock jumped ahead or the cluster was down";
    base::metrics::counter("ferrite_pd_tso_skipped_seconds_total", help)
});

/// Runs until aborted. `started` is when the process started.
pub async fn watch(handle: Handle, started: WallTime) {
    LazyLock::force(&SKIPPED);
    let mut watcher = Watcher {
        started,
        reported_ms: started.0,
        next_warning: MonoTime::now(),
    };
    loop {
        match (gc_states(&handle).await, clock_map(&handle).await) {
            (Ok(states), Ok(map)) => watcher.check(&states, &ExpiryClock::new(&map)),
            // Another member leads, or there is no cluster yet.
            _ => {
                AHEAD.set(0);
                BEHIND.set(0);
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

struct Watcher {
    started: WallTime,
    /// Gaps that ended by this time need no report.
    reported_ms: u64,
    next_warning: MonoTime,
}

impl Watcher {
    fn check(&mut self, states: &GcStates, clock: &ExpiryClock) {
        let wall = WallTime::now();
        let is_new = |to_ms: u64| (self.reported_ms + 1..=wall.0).contains(&to_ms);
        if let Some(gap) = states.last_gap.filter(|gap| is_new(gap.to_ms)) {
            self.reported_ms = gap.to_ms;
            let seconds = (gap.to_ms - gap.from_ms) / 1000;
            SKIPPED.inc_by(seconds);
            if gap.from_ms > self.started.0 || seconds > DOWNTIME_SECONDS_MAX {
                warn!(
                    seconds,
                    "timestamps jumped ahead; check this machine's clock. GC does not count the skipped time"
                )
            } else {
                info!(
                    seconds,
                    "timestamps skipped the cluster's downtime. GC does not count the skipped time"
                )
            }
        }
        let seconds_ahead = |ms: u64| if ms > wall.0 + GAP_MIN_MS { (ms - wall.0) / 1000 } else { 0 };
        AHEAD.set(seconds_ahead(states.tso_bound_ms) as i64);
        // A recovery or a restore moves the timestamps ahead on purpose.
        let seconds = seconds_ahead(clock.time_of(Ts::compose(states.tso_bound_ms, 0)).0);
        BEHIND.set(seconds as i64);
        if seconds > 0 && MonoTime::now() >= self.next_warning {
            self.next_warning = MonoTime::now() + WARN_EVERY;
            warn!(
                seconds,
                "timestamps are ahead of this machine's clock: it is behind, or a PD clock was ahead earlier. Timestamps never go back"
            );
        }
    }
}
