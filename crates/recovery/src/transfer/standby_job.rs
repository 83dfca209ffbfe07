//! Reads the state of a standby from job records.

use pd::role::Role;
use prost::Message;
use proto::ferrite_backup::{Job, Span, StandbyCheckpoint};

/// Returns true for a follower, a promotion, and the source's record of a switchover.
pub fn is_standby(job: &Job) -> bool {
    Role::of(job) != Role::Primary
}

/// Returns the checkpoint of the latest standby or promotion on exactly these keys.
pub fn latest_checkpoint<'j>(jobs: impl IntoIterator<Item = &'j Job>, span: &Span) -> Option<StandbyCheckpoint> {
    let on_span = jobs
        .into_iter()
        .filter(|job| is_standby(job) && job.spans == std::slice::from_ref(span));
    let latest = on_span.max_by_key(|job| job.started_ms)?;
    Some(checkpoint_of(latest)).filter(|checkpoint| !checkpoint.id.is_empty())
}

/// The result has no id if the job has no checkpoint.
pub fn checkpoint_of(job: &Job) -> StandbyCheckpoint {
    StandbyCheckpoint::decode(job.checkpoint.clone()).unwrap_or_default()
}
