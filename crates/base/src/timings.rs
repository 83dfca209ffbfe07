//! [`Timings`]: the timers that detect failures and report progress, as one value that tests can shorten.
//!
//! A process selects its set once, with [`Timings::from_env`], and passes it down through its configuration. There are only two
//! sets, and an optimized build always uses the defaults. A timer that operators can choose well is a configuration option
//! instead, such as `raft.region-heartbeat`.
//!
//! Processes with different sets can share a cluster, so a timer belongs here only if they need not agree on it:
//!
//! - A job asks PD for a lease of its own length, and relies only on that length. Another job waits until PD has revoked the
//!   lease. If it gives up too early, it fails with nothing changed.
//! - PD allows each store the heartbeat interval that the store uses. See [`Timings::store_down_for`].
//! - The dashboard only reports.
//!
//! To add a timer, give it a value in both sets and assert its relations in `checked`. Keep one test of it on the defaults.

use std::time::Duration;

/// In both sets, a process that stalls for this long neither counts as down nor loses a lease.
const STALL_MAX: Duration = Duration::from_secs(4);

/// One of the two sets of timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timings {
    /// The time between two heartbeats of a store, in whole seconds. Default: 10 s, which PD's clients expect.
    pub store_heartbeat: Duration,
    /// PD reports a store as down, and permits its removal, after this long without a heartbeat. Default: 20 s.
    pub store_down: Duration,
    /// The TTL of a job's lease, in whole seconds. A killed command blocks its key range for this long. Default: 10 s.
    pub job_lease: Duration,
    /// How often a job renews its lease and publishes its progress. Default: 2 s.
    pub job_renewal: Duration,
    /// How long a job waits for a conflicting lease to expire. Default: 15 s.
    pub job_wait: Duration,
    /// How often the log of a backup schedule is written, and at most how often its windows are reported. Default: 10 s.
    pub scheduled_log: Duration,
    /// How often the dashboard samples a process and polls the cluster. Default: 5 s.
    pub dashboard_poll: Duration,
}

impl Timings {
    pub const DEFAULT: Timings = Timings {
        store_heartbeat: Duration::from_secs(10),
        store_down: Duration::from_secs(20),
        job_lease: Duration::from_secs(10),
        job_renewal: Duration::from_secs(2),
        job_wait: Duration::from_secs(15),
        scheduled_log: Duration::from_secs(10),
        dashboard_poll: Duration::from_secs(5),
    }
    .checked();

    /// For tests that would otherwise spend their time waiting.
    pub const SHORT: Timings = Timings {
        store_heartbeat: Duration::from_secs(1),
        store_down: Duration::from_secs(6),
        job_lease: Duration::from_secs(5),
        job_renewal: Duration::from_millis(500),
        job_wait: Duration::from_secs(10),
        scheduled_log: Duration::from_millis(500),
        dashboard_poll: Duration::from_secs(1),
    }
    .checked();

    /// A job starts a change only while its lease lasts this much longer. This protects data, so tests do not shorten it.
    pub const JOB_LEASE_MARGIN: Duration = Duration::from_secs(2);

    /// The environment variable whose value `short` selects [`Timings::SHORT`] in a build with debug assertions.
    pub const VARIABLE: &str = "FERRITE_TEST_TIMINGS";

    /// Returns the set that [`Timings::VARIABLE`] selects. Call it only where a process parses its command line.
    pub fn from_env() -> Timings {
        let is_short = cfg!(debug_assertions) && std::env::var_os(Timings::VARIABLE).is_some_and(|set| set == "short");
        if is_short { Timings::SHORT } else { Timings::DEFAULT }
    }

    /// Returns `store_down` for a store that has announced this heartbeat interval. Without one, the store may use the default
    /// interval, and must not count as down between two heartbeats.
    pub fn store_down_for(&self, heartbeat: Option<Duration>) -> Duration {
        let longest = Timings::DEFAULT.store_heartbeat;
        self.store_down + heartbeat.unwrap_or(longest).min(longest).saturating_sub(self.store_heartbeat)
    }

    /// Asserts the relations between the timers, at compile time.
    const fn checked(self) -> Timings {
        let (heartbeat, down) = (self.store_heartbeat.as_millis(), self.store_down.as_millis());
        let (lease, renewal) = (self.job_lease.as_millis(), self.job_renewal.as_millis());
        let (stall, margin) = (STALL_MAX.as_millis(), Timings::JOB_LEASE_MARGIN.as_millis());
        assert!(
            heartbeat > 0 && renewal > 0 && self.dashboard_poll.as_millis() > 0,
            "loops must pause"
        );
        assert!(
            heartbeat.is_multiple_of(1000) && lease.is_multiple_of(1000),
            "both are sent in seconds"
        );
        assert!(down >= 2 * heartbeat, "a store is down only after two missed heartbeats");
        assert!(down > heartbeat + stall, "a stalled store is not down");
        assert!(lease > renewal + stall, "a stalled job keeps its lease");
        assert!(lease > 2 * renewal + margin, "one late renewal delays no change");
        // A new PD leader restarts every lease, and revokes it a little late.
        assert!(
            self.job_wait.as_millis() > lease + stall,
            "a job outwaits the lease of a killed one"
        );
        self
    }
}

impl Default for Timings {
    fn default() -> Timings {
        Timings::DEFAULT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_store_is_not_down_whichever_sets_it_and_pd_use() {
        let sets = [Timings::DEFAULT, Timings::SHORT];
        for pd in sets {
            assert_eq!(pd.store_down_for(Some(pd.store_heartbeat)), pd.store_down);
            for heartbeat in sets.map(|store| store.store_heartbeat) {
                assert!(pd.store_down_for(Some(heartbeat)) > heartbeat + STALL_MAX);
                assert!(pd.store_down_for(None) > heartbeat + STALL_MAX);
            }
        }
    }

    #[test]
    fn no_store_changes_the_default_limit() {
        for heartbeat in [None, Some(Duration::ZERO), Some(Duration::MAX)] {
            assert_eq!(Timings::DEFAULT.store_down_for(heartbeat), Duration::from_secs(20));
        }
    }
}
