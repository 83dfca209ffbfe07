//! Reads the state of a standby from job records.

use pd::jobs::Job;
use pd::role::Role;
use proto::ferrite_backup::{Span, StandbyCheckpoint};

/// Returns true for a follower, a promotion, and the source's record of a switchover.
pub fn is_standby(job: &Job) -> bool {
    Role::of(job) != Role::Primary
}

/// Returns true for such a job that knows which standby it is about. One that has only just started may not.
pub fn has_standby(job: &Job) -> bool {
    job.work.standby().is_some() || job.work.fence().is_some_and(|fence| !fence.standby_id.is_empty())
}

/// Returns the checkpoint of the latest standby or promotion on exactly these keys, unless they were fenced since.
pub fn latest_checkpoint<'j>(jobs: impl IntoIterator<Item = &'j Job>, span: &Span) -> Option<StandbyCheckpoint> {
    let on_span = jobs
        .into_iter()
        .filter(|job| is_standby(job) && job.spans == std::slice::from_ref(span));
    on_span.max_by_key(|job| job.started_ms)?.work.standby().cloned()
}

/// Returns the timestamp after the last write, if `job` has fenced its keys for the standby with this id.
pub fn final_ts(job: &Job, standby_id: &str) -> Option<base::Ts> {
    job.work
        .fence()
        .filter(|fence| fence.standby_id == standby_id)?
        .phase
        .final_ts()
}
