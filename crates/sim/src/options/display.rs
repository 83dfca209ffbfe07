//! Prints the options of a run on one line.

use std::fmt;

use super::Options;

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "stores={} replicas={} regions={} clients={}",
            self.stores, self.replicas, self.regions, self.clients
        )?;
        write!(
            f,
            " think={:?} reads={} replica_reads={}",
            self.think, self.reads, self.replica_reads
        )?;
        let net = &self.network;
        write!(
            f,
            " loss={} delay={:?} reorder={} late={} duplicate={}",
            net.loss, net.delay_mean, net.reorder, net.late, net.duplicate
        )?;
        write!(f, " sync={:?} stall={}", self.disk.sync_mean, self.disk.stall)?;
        write!(f, " throttles_disks={}", self.throttles_disks)?;
        write!(f, " real_engine={} failing_calls={}", self.real_engine, self.failing_calls)?;
        write!(f, " encrypted={}", self.real_engine && self.encrypted)?;
        write!(f, " memtable={} cache={}", self.engine.memtable_size, self.engine.cache_size)?;
        write!(f, " api={} tables={:?}", self.api.name(), self.tables.rows)?;
        write!(f, " gc_interval={:?}", self.txn.gc_interval)?;
        let recurring = [
            ("crashes", self.crashes),
            ("pauses", self.pauses),
            ("partitions", self.partitions),
            ("slow_disks", self.slow_disks),
            ("clock_jumps", self.clock_jumps),
            ("transfers", self.transfers),
            ("campaigns", self.campaigns),
            ("conf_changes", self.conf_changes),
            ("splits", self.splits),
            ("merges", self.merges),
            ("idle_periods", self.idle_periods),
            ("member_faults", self.member_faults),
            ("admin_requests", self.admin_requests),
            ("compactions", self.compactions),
            ("bit_flips", self.bit_flips),
            ("full_disks", self.full_disks),
        ];
        for (name, fault) in recurring {
            if let Some(fault) = fault {
                write!(f, " {name}=every {:?} for {:?}", fault.every, fault.lasts)?;
            }
        }
        write!(
            f,
            " crashes_of_all={} crash_at_vote={} crash_ahead_of_log={}",
            self.crashes_of_all, self.crash_at_vote, self.crash_ahead_of_log
        )?;
        write!(
            f,
            " crash_at_append={} crash_at_split={} crash_at_merge={} stalls_merges={}",
            self.crash_at_append, self.crash_at_split, self.crash_at_merge, self.stalls_merges
        )?;
        write!(f, " sessions={} clock_drift={}%", self.has_sessions, self.clock_drift_percent)?;
        write!(f, " swizzle={} hibernate_after={:?}", self.swizzle, self.hibernate_after)?;
        write!(
            f,
            " turns_max={} splits_at_snapshots={}",
            self.turns_max, self.splits_at_snapshots
        )?;
        write!(
            f,
            " lease={:?} log_entries_max={} flush={:?}",
            self.lease, self.log_entries_max, self.flush_interval
        )?;
        write!(f, " {:?} replay_window={}", self.snapshots, self.replay_window)?;
        write!(f, " log_threshold={:?}", self.log_threshold_bytes)?;
        write!(f, " apply={:?} batch_max={}", self.apply_mean, self.batch_max)?;
        let txn = &self.txn;
        write!(f, " pessimistic={} async_commit={}", txn.pessimistic, txn.async_commit)?;
        write!(f, " one_phase={} heartbeats={}", txn.one_phase, txn.heartbeats)?;
        write!(f, " linearizable={} in_memory={}", txn.linearizable, txn.in_memory)?;
        write!(
            f,
            " ttl={:?} pause={:?} client_crashes={}",
            txn.ttl, txn.pause, txn.client_crashes
        )?;
        write!(f, " pipelined={} shared_locks={}", txn.pipelined, txn.shared_locks)?;
        write!(f, " replays={} value_padding={}", txn.replays, txn.value_padding)?;
        write!(f, " key_bytes={} key_prefix_bytes={}", self.key_bytes, txn.key_prefix.len())?;
        write!(f, " members={} executes_operators={}", self.members, self.executes_operators)?;
        if let Some(links) = &self.broken_links {
            write!(f, " broken_links={links:?}")?;
        }
        write!(f, " ingests={} apps={}", self.ingests, self.apps)?;
        write!(f, " merge_after={:?} split_keys={}", self.merge_after, self.region_split_keys)
    }
}
