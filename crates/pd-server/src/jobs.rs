//! Reports the backups, restores and migrations that `ferrite ctl` records in the etcd store, in PD's log and metrics.

use std::sync::LazyLock;
use std::time::Duration;

use base::{Ts, WallTime};
use futures::StreamExt;
use pd::Handle;
use prometheus::{IntGauge, IntGaugeVec};
use prost::Message;
use proto::etcdserverpb::RangeRequest;
use proto::ferrite_backup::Job;
use proto::jobs::{FOLLOWERS, Jobs, RUNNING};
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tracing::{info, warn};

use crate::etcd::local;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The lag grows even if no record changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

static LAST_BACKUP: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_last_backup_timestamp_seconds",
        "Unix time of the snapshot of the latest successful `ferrite ctl backup create`, or 0 if there was none.",
    )
});

static UNFINISHED: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_unfinished_jobs",
        "Restores and migrations that were interrupted or have failed, and have left keys partly written.",
    )
});

static LAG: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_pd_job_lag_seconds",
        "Age of the latest time that a continuous backup or a standby can recover, whether it runs or not. The highest of its kind, or 0.",
        &["kind"],
    )
});

/// Returns the lag of a continuous backup or a standby: the age of the latest time that it can recover, or else its own age.
pub fn lag(job: &Job, now: WallTime) -> Option<Duration> {
    let since_ms = match job.recoverable_ts {
        0 => job.started_ms,
        ts => Ts(ts).physical_ms(),
    };
    is_follower(job).then(|| Duration::from_millis(now.0.saturating_sub(since_ms)))
}

fn is_follower(job: &Job) -> bool {
    FOLLOWERS.contains(&job.kind.as_str())
}

/// Returns the jobs as this member knows them.
pub async fn read(handle: &Handle) -> Result<Jobs, pd::Error> {
    Ok(read_with_revision(handle).await?.0)
}

/// Runs on every member until aborted.
pub async fn watch(handle: Handle) {
    loop {
        // A watch ends when its history is compacted or the member installs a snapshot. The next one reads the current state.
        let _ended = follow(&handle).await;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn follow(handle: &Handle) -> Result<(), pd::Error> {
    let (revision, all) = (update_metrics(handle).await?, Jobs::request());
    let mut batches = std::pin::pin!(local::watch(handle, (&all.key, &all.range_end), revision + 1, true).await?);
    loop {
        let events = match tokio::time::timeout(REFRESH_INTERVAL, batches.next()).await {
            Ok(Some(changes)) => changes?.events,
            Ok(None) => return Ok(()),
            Err(_) => Vec::new(),
        };
        let status = handle.status();
        if status.leader == Some(status.me) {
            events.iter().for_each(log);
        }
        update_metrics(handle).await?;
    }
}

async fn read_with_revision(handle: &Handle) -> Result<(Jobs, i64), pd::Error> {
    let request = RangeRequest {
        serializable: true,
        ..Jobs::request()
    };
    let found = local::range(handle, request).await?;
    Ok((Jobs::decode(&found.kvs), local::revision(found.header)))
}

/// Returns the revision that the metrics reflect.
async fn update_metrics(handle: &Handle) -> Result<i64, pd::Error> {
    let (jobs, revision) = read_with_revision(handle).await?;
    LAST_BACKUP.set(jobs.last_backup().map_or(0, |job| Ts(job.snapshot_ts).physical_ms() / 1000) as i64);
    UNFINISHED.set(jobs.unfinished.iter().filter(|job| !is_follower(job)).count() as i64);
    for kind in FOLLOWERS {
        let of_kind = jobs.running.iter().chain(&jobs.unfinished).filter(|job| job.kind == kind);
        let highest = of_kind.filter_map(|job| lag(job, WallTime::now())).max();
        LAG.with_label_values(&[kind])
            .set(highest.unwrap_or_default().as_secs() as i64);
    }
    Ok(revision)
}

/// Logs the creation and the deletion of a running record. Its last value holds the job's result.
fn log(event: &Event) {
    let is_deleted = event.r#type() == EventType::Delete;
    let pair = if is_deleted { &event.prev_kv } else { &event.kv };
    let pair = pair.as_ref().filter(|pair| pair.key.starts_with(RUNNING.as_bytes()));
    let pair = pair.filter(|pair| is_deleted || pair.version == 1);
    let Some(job) = pair.and_then(|pair| Job::decode(pair.value.clone()).ok()) else {
        return;
    };
    let seconds = job.ended_ms.saturating_sub(job.started_ms) / 1000;
    let Job { id, kind, subject, .. } = &job;
    match (is_deleted, job.ended_ms, job.error.as_str()) {
        (false, ..) => info!(id, kind, subject, "job started"),
        (true, 0, _) => warn!(id, kind, subject, phase = job.phase, "job was interrupted"),
        (true, _, "") if is_follower(&job) => info!(id, kind, subject, seconds, "job stopped"),
        (true, _, "") => info!(id, kind, subject, seconds, snapshot_ts = job.snapshot_ts, "job succeeded"),
        (true, _, error) => warn!(id, kind, subject, seconds, error = without_keys(error), "job failed"),
    }
}

/// The errors of jobs put keys in double quotes. The log is not encrypted, so it gets none.
fn without_keys(error: &str) -> String {
    let Some((before, rest)) = error.split_once('"') else {
        return error.to_owned();
    };
    let after = rest.rsplit_once('"').map_or("", |(_, after)| after);
    format!("{before}<hidden>{after}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_errors_have_no_keys() {
        for (error, logged) in [
            ("store 1 is down", "store 1 is down"),
            (
                r#"job 7 on keys from "a\"b" to "c" is unfinished"#,
                "job 7 on keys from <hidden> is unfinished",
            ),
            (r#"truncated in "a key"#, "truncated in <hidden>"),
        ] {
            assert_eq!(without_keys(error), logged);
        }
    }
}
