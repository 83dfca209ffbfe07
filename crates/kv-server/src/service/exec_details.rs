//! The execution details of a response (`ExecDetailsV2`), from the request's trace.
//!
//! TiDB shows them in its slow log and in `EXPLAIN ANALYZE`. Its resource groups charge a read for `processed_versions_size` and
//! `process_wall_time_ns`, so the process time must not include waits.

use std::time::Duration;

use base::{MonoTime, runtime};
use proto::kvrpcpb::*;
use storage::trace::{Stage, Trace};

/// How a request counts in TiDB's second model of request units.
#[derive(Clone, Copy)]
pub enum Units {
    /// Its keys are not counted.
    Plain,
    Get,
    BatchGet,
}

/// The moments in the life of a request.
#[derive(Clone, Copy)]
pub struct Timeline {
    pub arrived: MonoTime,
    /// Later than `arrived` by the time of the requests before it in its batch.
    pub started: MonoTime,
    pub ended: MonoTime,
}

impl Timeline {
    pub fn ending_now(arrived: MonoTime, started: MonoTime) -> Timeline {
        let ended = runtime::now();
        Timeline { arrived, started, ended }
    }
}

/// Returns the details of a request that has ended.
pub fn of(units: Units, timeline: Timeline, trace: &Trace) -> Box<ExecDetailsV2> {
    let Timeline { arrived, started, ended } = timeline;
    let (stages, work) = (trace.times(ended), &trace.work);
    let pool_wait = stages
        .get(Stage::ReadPool)
        .saturating_sub(work.pool_running + work.pool_suspended);
    let waits = [Stage::Queue, Stage::Tso, Stage::Latch, Stage::LockWait, Stage::Snapshot];
    let wait = started.since(arrived) + pool_wait + waits.map(|stage| stages.get(stage)).iter().sum::<Duration>();
    let process = work.jobs.unwrap_or_else(|| {
        let suspended = stages.named().map(|(_, time)| time).sum();
        ended.since(started).saturating_sub(suspended) + work.pool_running
    });
    let total = ended.since(arrived);
    // Another thread can start the work before the request has suspended, so the two may overlap.
    let process = process.min(total.saturating_sub(wait));
    let kv_read = if work.jobs.is_some() { Duration::ZERO } else { total };
    Box::new(ExecDetailsV2 {
        // Older TiKV clients read only these.
        time_detail: Some(TimeDetail {
            wait_wall_time_ms: wait.as_millis() as u64,
            process_wall_time_ms: process.as_millis() as u64,
            kv_read_wall_time_ms: kv_read.as_millis() as u64,
            total_rpc_wall_time_ns: nanos(total),
        }),
        time_detail_v2: Some(TimeDetailV2 {
            wait_wall_time_ns: nanos(wait),
            process_wall_time_ns: nanos(process),
            process_suspend_wall_time_ns: nanos(work.pool_suspended),
            kv_read_wall_time_ns: nanos(kv_read),
            total_rpc_wall_time_ns: nanos(total),
            ..Default::default()
        }),
        scan_detail_v2: Some(ScanDetailV2 {
            processed_versions: work.read.keys,
            processed_versions_size: work.read.bytes,
            total_versions: work.read.records,
            get_snapshot_nanos: nanos(stages.get(Stage::Snapshot)),
            read_pool_schedule_wait_nanos: nanos(pool_wait),
            ..Default::default()
        }),
        write_detail: work.jobs.map(|jobs| WriteDetail {
            throttle_nanos: nanos(stages.get(Stage::Queue)),
            latch_wait_nanos: nanos(stages.get(Stage::Latch)),
            pessimistic_lock_wait_nanos: nanos(stages.get(Stage::LockWait)),
            process_nanos: nanos(jobs),
            store_batch_wait_nanos: nanos(work.write.propose_wait),
            persist_log_nanos: nanos(work.write.sync),
            raft_db_sync_log_nanos: nanos(work.write.sync),
            commit_log_nanos: nanos(work.write.commit),
            apply_batch_wait_nanos: nanos(work.write.apply_wait),
            apply_log_nanos: nanos(work.write.apply),
            ..Default::default()
        }),
        ru_v2: request_units(units, work.read.keys),
    })
}

/// Returns the inputs of TiDB's second model of request units.
fn request_units(units: Units, keys: u64) -> Option<Ruv2> {
    let mut inputs = Ruv2::default();
    match units {
        Units::Get => inputs.storage_processed_keys_get = keys,
        Units::BatchGet => inputs.storage_processed_keys_batch_get = keys,
        Units::Plain => return None,
    }
    Some(inputs)
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}
