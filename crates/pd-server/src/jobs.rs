//! Reports the backups, restores and migrations that `ferrite ctl` records in the etcd store, in PD's log and metrics.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use base::{ClockMap, Ts, WallTime, runtime};
use futures::StreamExt;
use pd::Handle;
use pd::backups::age_ms_max;
pub use pd::backups::without_keys;
use pd::jobs::{Job, Jobs, Kind, RUNNING};
use pd::role::{Role, Roles};
use prometheus::core::Collector;
use prometheus::{IntGauge, IntGaugeVec};
use proto::etcdserverpb::RangeRequest;
use proto::ferrite_agent::Backups;
use proto::ferrite_backup::StandbyCheckpoint;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;
use tracing::{info, warn};

use crate::etcd::local;
use crate::service::clock_map;

/// A continuous backup or a standby that is further behind needs attention.
pub const LAG_MAX: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The lag grows even if no record changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

static LAST_BACKUP: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_pd_last_backup_timestamp_seconds",
        "Unix time of the snapshot of the latest successful `ferrite ctl backup create`, or 0 if there was none.",
    )
});

static SCHEDULE_AGE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_pd_schedule_backup_age_seconds",
        "Age of the latest verified backup of each schedule that has one.",
        &["schedule"],
    )
});

static SCHEDULE_AGE_MAX: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_pd_schedule_backup_age_limit_seconds",
        "Age at which a schedule's latest backup is old: its interval, that backup's duration, and up to 2 hours for retries.",
        &["schedule"],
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

static ROLE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_pd_cluster_role",
        "1 for the role of the cluster, which is `primary`, `standby` or `fenced`, and 0 for the others.",
        &["role"],
    )
});

/// Returns the lag of a continuous backup or a standby: the age of the latest time that it can recover, or else its own age.
/// `clock` is that of the cluster that stores the job.
pub fn lag(job: &Job, clock: &ClockMap, now: WallTime) -> Option<Duration> {
    let since = match (job.work.recoverable_ts(), job.work.standby()) {
        (Ts(0), _) => clock.time_of_ms(job.started_ms),
        (_, Some(state)) => standby_time(state, clock),
        (ts, None) => clock.time_of(ts),
    };
    Kind::FOLLOWERS
        .contains(&job.kind())
        .then(|| Duration::from_millis(now.0.saturating_sub(since.0)))
}

/// Returns the time of the snapshot of the latest successful backup.
pub fn last_backup_time(jobs: &Jobs, clock: &ClockMap) -> Option<WallTime> {
    jobs.last_backup().map(|job| clock.time_of(job.work.snapshot_ts()))
}

/// Returns the time of a standby's recovery point. Its timestamp is the source's, so `clock` does not apply to it.
fn standby_time(state: &StandbyCheckpoint, clock: &ClockMap) -> WallTime {
    match state.source_time_ms {
        0 => crate::migrate::standby_time(state, clock),
        time_ms => WallTime(time_ms),
    }
}

/// Returns the jobs as this member knows them.
pub async fn read(handle: &Handle) -> Result<Jobs, pd::Error> {
    Ok(read_with_revision(handle).await?.0)
}

/// Returns the roles as this member knows them.
pub async fn roles(handle: &Handle) -> Result<Roles, pd::Error> {
    Ok(Roles::of(&read(handle).await?))
}

/// Runs on every member until aborted.
pub async fn watch(handle: Handle) {
    loop {
        // A watch ends when its history is compacted or the member installs a snapshot. The next one reads the current state.
        let _ended = follow(&handle).await;
        runtime::sleep(RETRY_PAUSE).await;
    }
}

async fn follow(handle: &Handle) -> Result<(), pd::Error> {
    let (revision, all) = (update_metrics(handle).await?, Jobs::request());
    let mut batches = std::pin::pin!(local::watch(handle, (&all.key, &all.range_end), revision + 1, true).await?);
    loop {
        let events = match runtime::timeout(REFRESH_INTERVAL, batches.next()).await {
            Ok(Some(changes)) => changes?.events,
            Ok(None) => return Ok(()),
            Err(_) => Vec::new(),
        };
        let status = handle.status();
        if status.leader == Some(status.me) && !events.is_empty() {
            let clock = clock_map(handle).await.unwrap_or_default();
            events.iter().for_each(|event| log(event, &clock));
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
    let clock = clock_map(handle).await?;
    LAST_BACKUP.set(last_backup_time(&jobs, &clock).map_or(0, WallTime::seconds) as i64);
    UNFINISHED.set(jobs.unfinished.iter().filter(|job| !job.kind().is_lasting()).count() as i64);
    let current = Roles::of(&jobs).of_cluster();
    for role in Role::ALL {
        ROLE.with_label_values(&[role.name()]).set((role == current).into());
    }
    for kind in Kind::FOLLOWERS {
        let of_kind = jobs.running.iter().chain(&jobs.unfinished).filter(|job| job.kind() == kind);
        let highest = of_kind.filter_map(|job| lag(job, &clock, WallTime::now())).max();
        LAG.with_label_values(&[kind.name()])
            .set(highest.unwrap_or_default().as_secs() as i64);
    }
    update_schedule_metrics(&*crate::backups::read(handle).await?, WallTime::now());
    Ok(revision)
}

fn update_schedule_metrics(backups: &Backups, now: WallTime) {
    let mut current = BTreeSet::new();
    for schedule in &backups.schedules {
        let Some(max_ms) = age_ms_max(schedule) else { continue };
        let age_ms = now.0.saturating_sub(schedule.backup_snapshot_ms);
        for (gauge, ms) in [(&SCHEDULE_AGE, age_ms), (&SCHEDULE_AGE_MAX, max_ms)] {
            gauge.with_label_values(&[&schedule.name]).set((ms / 1000) as i64);
        }
        current.insert(schedule.name.as_str());
    }
    for gauge in [&SCHEDULE_AGE, &SCHEDULE_AGE_MAX] {
        let families = gauge.collect();
        let labels = families[0].get_metric().iter().flat_map(prometheus::proto::Metric::get_label);
        for removed in labels.filter(|label| !current.contains(label.value())) {
            let _is_gone = gauge.remove_label_values(&[removed.value()]);
        }
    }
}

/// Logs the creation and the deletion of a running record. Its last value holds the job's result.
fn log(event: &Event, clock: &ClockMap) {
    let is_deleted = event.r#type() == EventType::Delete;
    let pair = if is_deleted { &event.prev_kv } else { &event.kv };
    let pair = pair.as_ref().filter(|pair| pair.key.starts_with(RUNNING.as_bytes()));
    let pair = pair.filter(|pair| is_deleted || pair.version == 1);
    let Some(job) = pair.and_then(|pair| Job::decode(&pair.value)) else {
        return;
    };
    let [started, ended] = [job.started_ms, job.ended_ms].map(|ms| clock.time_of_ms(ms));
    let seconds = ended.0.saturating_sub(started.0) / 1000;
    let (Job { id, subject, .. }, kind) = (&job, job.kind().name());
    match (is_deleted, job.ended_ms, job.error.as_str()) {
        (false, ..) => info!(id, kind, subject, "job started"),
        (true, 0, _) => warn!(id, kind, subject, phase = job.activity.name, "job was interrupted"),
        (true, _, "") if job.kind().is_lasting() => info!(id, kind, subject, seconds, "job stopped"),
        (true, _, "") => info!(
            id,
            kind,
            subject,
            seconds,
            snapshot_ts = job.work.snapshot_ts().0,
            "job succeeded"
        ),
        (true, _, error) => warn!(id, kind, subject, seconds, error = without_keys(error), "job failed"),
    }
}

#[cfg(test)]
mod tests {
    use base::clock_map::{Jump, JumpCause};
    use pd::jobs::{Log, Work};

    use super::*;

    #[test]
    fn lags_are_measured_on_the_clock() {
        // This cluster's TSO jumped at 100 s. Its timestamp of 3,707 s has the time 108 s.
        let clock = ClockMap::new([Jump {
            from_ms: 100_000,
            to_ms: 3_700_000,
            time: WallTime(100_000),
            cause: JumpCause::Recovery,
        }]);
        let ts = |seconds: u64| Ts::compose(seconds * 1000, 0).0;
        for (kind, recoverable_ts, source_time_ms, target_ts, expected) in [
            (Kind::Backup, 0, 0, 0, None),
            (Kind::Log, 0, 0, 0, Some(20)),
            (Kind::Log, ts(3_707), 0, 0, Some(12)),
            (Kind::Standby, ts(9_000), 115_000, ts(3_714), Some(5)),
            // Records of release 0.3.0.
            (Kind::Standby, ts(107), 0, ts(3_707), Some(13)),
            (Kind::Standby, ts(9_000), 0, ts(3_707), Some(12)),
            (Kind::Standby, ts(117), 0, 0, Some(3)),
        ] {
            let work = match kind {
                Kind::Log => Work::Log(Log {
                    recoverable_ts: Ts(recoverable_ts),
                    ..Log::default()
                }),
                Kind::Standby => Work::Standby(Some(Box::new(StandbyCheckpoint {
                    source_ts: recoverable_ts,
                    source_time_ms,
                    target_ts,
                    ..StandbyCheckpoint::default()
                }))),
                _ => Work::backup(),
            };
            let job = Job {
                started_ms: 3_700_000,
                ..Job::new(work, String::new(), Vec::new())
            };
            let seconds = lag(&job, &clock, WallTime(120_000)).map(|lag| lag.as_secs());
            assert_eq!(seconds, expected, "{job:?}");
        }
    }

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
