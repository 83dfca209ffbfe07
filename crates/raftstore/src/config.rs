//! The configuration of replication.

use std::time::Duration;

use base::{ByteSize, TimeSpan, section};
use engine::Resources;

/// A leader reports a peer as down after this many election timeouts without a message.
pub(crate) const DOWN_ELECTIONS: u32 = 20;

section! { "raft",
    /// Replication of regions.
    pub struct Config {
        /// Length of a Raft tick. From "10ms" to "10s". Use the same value on all stores. Fixed at start.
        pub tick: TimeSpan = TimeSpan::millis(100),
        /// Minimum election timeout, in ticks. Each peer picks a random timeout of up to 1.5 times this. Must exceed
        /// `heartbeat-ticks`. Use the same value on all stores. Fixed at start.
        pub election_ticks: u32 = 10,
        /// Ticks between a leader's heartbeats. Fixed at start.
        pub heartbeat_ticks: u32 = 2,
        /// How long a leader serves reads locally after a quorum acknowledged it. At most `(election-ticks - 2) * tick` of every
        /// store; PD rejects a store that violates this. "0ms" confirms every read with a quorum. Fixed at start.
        pub lease: TimeSpan = TimeSpan::millis(800),
        /// Maximum size of a Raft entry, and therefore of a write request. At most "64MiB". Fixed at start.
        pub entry_max: ByteSize = ByteSize::mib(8),
        /// Maximum size of the entries in one message to a follower. Fixed at start.
        pub message_max: ByteSize = ByteSize::mib(1),
        /// Maximum number of unacknowledged append messages per follower. Fixed at start.
        pub inflight_max: u32 = 256,
        /// Size of each region's in-memory entry cache for lagging followers. Fixed at start.
        pub entry_cache: ByteSize = ByteSize::mib(4),
        /// Number of applied entries after which a region's log is compacted. Fixed at start.
        pub log_entries_max: u64 = 10_000,
        /// Size of applied entries after which a region's log is compacted, even if an absent follower then needs a snapshot. Fixed
        /// at start.
        pub log_bytes_max: ByteSize = ByteSize::mib(64),
        /// How often the storage engine is synced so that the Raft log can be compacted. Fixed at start.
        pub flush_interval: TimeSpan = TimeSpan::secs(10),
        /// How often a leader reports an unchanged region to PD. Fixed at start.
        pub region_heartbeat: TimeSpan = TimeSpan::secs(60),
        /// Idle time after which a region hibernates: it stops ticking and sending messages, but still serves reads. It is
        /// shorter while over a thousand regions are awake. "0ms" disables hibernation, and with it the pacing of elections.
        /// Fixed at start.
        pub hibernate_after: TimeSpan = TimeSpan::secs(10),
        /// Target size of the regions that a split creates, in uncompressed bytes of keys and values. From "64KiB" to "10GiB".
        /// Fixed at start.
        pub region_split_size: ByteSize = ByteSize::mib(96),
        /// Size above which a region is split. At least `region-split-size`. Fixed at start.
        pub region_max_size: ByteSize = ByteSize::mib(144),
        /// Target number of keys in the regions that a split creates. Each version of a key counts. At least 2. Fixed at start.
        pub region_split_keys: u64 = 960_000,
        /// Number of keys above which a region is split. At least `region-split-keys`. Fixed at start.
        pub region_max_keys: u64 = 1_440_000,
        /// Slow writes down to the rate that a follower's compactions sustain, and for a limited time so that a lagging store
        /// catches up. If false, such a follower falls behind and may need a snapshot, as one with a slow or hung disk does in any
        /// case. A leader's own store always limits its writes. Fixed at start.
        pub wait_for_slow_followers: bool = true,
        /// The most threads that run Raft at once, up to 64. Only as many run as the load needs. 0 means three per 4 cores, and at
        /// least one. Fixed at start.
        pub raft_threads: u32 = 0,
        /// Number of threads that apply large entries and admin commands, up to 64. 0 means one on a small machine, and otherwise
        /// one per 4 cores, from 2 to 16. Fixed at start.
        pub apply_threads: u32 = 0,
        /// Number of requests that a region queues before it rejects new ones. Fixed at start.
        pub mailbox_max: u32 = 4096,
    }
}

impl Config {
    /// Returns the configuration with the automatic thread counts resolved.
    pub fn sized_for(&self, resources: Resources) -> Config {
        Config {
            raft_threads: match self.raft_threads {
                0 => (resources.cores * 3 / 4).clamp(1, 64) as u32,
                set => set,
            },
            apply_threads: match self.apply_threads {
                0 if resources.is_small() => 1,
                0 => (resources.cores / 4).clamp(2, 16) as u32,
                set => set,
            },
            ..self.clone()
        }
    }

    /// Returns the range of randomized election timeouts, in ticks.
    pub fn election_range(&self) -> std::ops::Range<u32> {
        self.election_ticks..self.election_ticks + self.election_ticks / 2 + 1
    }

    /// Returns the `raft` crate's configuration for the peer `id`, which has applied its log up to `applied`.
    pub fn of_raft(&self, id: u64, applied: u64) -> raft::Config {
        raft::Config {
            id,
            applied,
            election_tick: self.election_ticks as usize,
            heartbeat_tick: self.heartbeat_ticks as usize,
            min_election_tick: self.election_range().start as usize,
            max_election_tick: self.election_range().end as usize,
            max_size_per_msg: self.message_max.0,
            max_inflight_msgs: self.inflight_max as usize,
            check_quorum: true,
            pre_vote: true,
            // The crate's batching can add entries to an empty probe for a different log position. The response would then
            // acknowledge entries that the follower never received.
            batch_append: false,
            // The crate rejects a limit below the size of a message.
            max_uncommitted_size: (8 * self.entry_max.0).max(self.message_max.0),
            max_committed_size_per_ready: 16 << 20,
            ..raft::Config::default()
        }
    }

    /// Returns the minimum election timeout.
    pub fn election_timeout(&self) -> Duration {
        self.tick.0 * self.election_ticks
    }

    /// Returns the longest lease that is guaranteed to expire before a peer on this store votes for another leader.
    pub fn lease_max(&self) -> Duration {
        self.tick.0 * self.election_ticks.saturating_sub(2)
    }

    /// Returns the ticks between two periodic events of a hibernated peer.
    pub fn hibernated_tick_interval(&self) -> u64 {
        let ticks = self.region_heartbeat.0.as_nanos() / self.tick.0.as_nanos();
        ticks.try_into().unwrap_or(u64::MAX).max(1)
    }

    /// Returns all configuration errors. Each names the option, its value and the expected values.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        let mut check = |ok: bool, error: String| {
            if !ok {
                errors.push(error);
            }
        };
        let tick = self.tick.0;
        check(
            (10..=10_000).contains(&tick.as_millis()),
            format!("raft.tick = {}: expected 10ms to 10s", self.tick),
        );
        check(
            self.heartbeat_ticks >= 1,
            format!("raft.heartbeat-ticks = {}: expected at least 1", self.heartbeat_ticks),
        );
        check(
            self.election_ticks > self.heartbeat_ticks,
            format!(
                "raft.election-ticks = {}: expected more than raft.heartbeat-ticks ({})",
                self.election_ticks, self.heartbeat_ticks
            ),
        );
        let lease_max = self.lease_max();
        check(
            self.lease.0 <= lease_max,
            format!(
                "raft.lease = {}: expected at most (raft.election-ticks - 2) * raft.tick ({})",
                self.lease,
                TimeSpan(lease_max)
            ),
        );
        check(
            self.hibernate_after.0.is_zero() || self.hibernate_after.0 >= tick,
            format!(
                "raft.hibernate-after = {}: expected \"0ms\" or at least raft.tick ({})",
                self.hibernate_after, self.tick
            ),
        );
        check(
            (1 << 10..=64 << 20).contains(&self.entry_max.0),
            format!("raft.entry-max = {}: expected 1KiB to 64MiB", self.entry_max),
        );
        check(
            (1 << 10..=64 << 20).contains(&self.message_max.0),
            format!("raft.message-max = {}: expected 1KiB to 64MiB", self.message_max),
        );
        check(
            (64 << 10..=10 << 30).contains(&self.region_split_size.0),
            format!("raft.region-split-size = {}: expected 64KiB to 10GiB", self.region_split_size),
        );
        check(
            self.region_max_size.0 >= self.region_split_size.0,
            format!(
                "raft.region-max-size = {}: expected at least raft.region-split-size ({})",
                self.region_max_size, self.region_split_size
            ),
        );
        check(
            self.region_split_keys >= 2,
            format!("raft.region-split-keys = {}: expected at least 2", self.region_split_keys),
        );
        check(
            self.region_max_keys >= self.region_split_keys,
            format!(
                "raft.region-max-keys = {}: expected at least raft.region-split-keys ({})",
                self.region_max_keys, self.region_split_keys
            ),
        );
        for (name, threads) in [("raft-threads", self.raft_threads), ("apply-threads", self.apply_threads)] {
            check(threads <= 64, format!("raft.{name} = {threads}: expected 0 to 64"));
        }
        for (name, value, max) in [
            ("inflight-max", u64::from(self.inflight_max), 100_000),
            ("mailbox-max", u64::from(self.mailbox_max), 1_000_000),
            ("log-entries-max", self.log_entries_max, u64::MAX),
        ] {
            check(
                (1..=max).contains(&value),
                format!("raft.{name} = {value}: expected 1 to {max}"),
            );
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Config::default().validate(), Vec::<String>::new());
    }

    #[test]
    fn validation_reports_all_errors() {
        let config = Config {
            election_ticks: 1,
            raft_threads: 65,
            ..Config::default()
        };
        let errors = config.validate();
        assert!(
            errors
                .iter()
                .any(|f| f == "raft.election-ticks = 1: expected more than raft.heartbeat-ticks (2)"),
            "{errors:?}"
        );
        assert!(errors.iter().any(|f| f.starts_with("raft.lease")), "{errors:?}");
        assert!(errors.iter().any(|f| f.starts_with("raft.raft-threads = 65")), "{errors:?}");
    }
}
