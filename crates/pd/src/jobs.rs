//! A job is one run of a command that holds a lease on key ranges, such as a backup, a restore or a standby (RFC 49).
//!
//! Its record is in PD's etcd store. Only the holder of the lease writes it, in `recovery::lease`. PD, the dashboard and other
//! commands read it. [`Work`] has the kinds of job with their phases, and `record` has the stored form.

mod record;
#[cfg(test)]
mod tests;
mod work;

use base::codec;
use proto::etcdserverpb::RangeRequest;
use proto::ferrite_agent::{Backups, Schedule};
use proto::ferrite_backup::Span;
use proto::mvccpb::KeyValue;

pub use self::work::{Fence, FencePhase, FlashbackPhase, Kind, Log, RestorePhase, Work};
use crate::Error;

/// Followed by the job's id. The key is attached to an etcd lease, so it disappears when the command ends or dies.
pub const RUNNING: &str = "/ferrite/jobs/running/";
/// Followed by the job's id. The key exists from the job's first change to the data until its success.
pub const UNFINISHED: &str = "/ferrite/jobs/unfinished/";
/// Followed by a kind. The key holds the latest job of that kind that succeeded. Each promotion has a key of its own, its id.
pub const SUCCEEDED: &str = "/ferrite/jobs/succeeded/";
/// Followed by a kind and a location. The key holds a backup that has not succeeded, or a continuous one that could not start.
pub const FAILED: &str = "/ferrite/jobs/failed/";
const FIRST_ID_DIGITS: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub struct Job {
    pub id: String,
    pub work: Work,
    /// The backup's location or the other cluster, without credentials.
    pub subject: String,
    pub spans: Vec<Span>,
    /// The physical part of a timestamp, so that it can be compared with snapshots. `base::ClockMap` gives its time.
    pub started_ms: u64,
    /// Zero until the command reports its result.
    pub ended_ms: u64,
    /// Empty unless the job has failed.
    pub error: String,
    /// The error after which a running follower is retrying. Empty while it is healthy.
    pub retrying: String,
    pub activity: Activity,
    /// A GC barrier that outlives the command. Removing the job deletes it.
    pub gc_barrier: String,
}

/// What a job is doing, for operators. No decision depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    pub name: String,
    pub done: u64,
    /// In the unit of `done`. Zero if it is unknown.
    pub total: u64,
}

/// All stored jobs, each in one list.
#[derive(Clone, Debug, Default)]
pub struct Jobs {
    pub running: Vec<Job>,
    /// Jobs that were interrupted or have failed, and may have left their spans partly written.
    pub unfinished: Vec<Job>,
    pub succeeded: Vec<Job>,
    /// The backups that have failed or were interrupted since the last successful one of their keys, oldest first.
    pub failed: Vec<Job>,
    /// The ids of the running jobs that have changed nothing yet.
    pub starting: Vec<String>,
}

impl Job {
    /// The lease gives it its id and its time.
    pub fn new(work: Work, subject: String, spans: Vec<Span>) -> Job {
        Job {
            id: String::new(),
            work,
            subject,
            spans,
            started_ms: 0,
            ended_ms: 0,
            error: String::new(),
            retrying: String::new(),
            activity: Activity::default(),
            gc_barrier: String::new(),
        }
    }

    pub fn kind(&self) -> Kind {
        self.work.kind()
    }

    /// Returns the id that its claims name. That gets a suffix when a later one takes some of its keys over.
    pub fn first_id(&self) -> &str {
        self.id.get(..FIRST_ID_DIGITS).unwrap_or(&self.id)
    }

    /// Returns true if this job does the work of `schedule`.
    pub fn belongs_to(&self, schedule: &Schedule) -> bool {
        let rest = schedule.location().and_then(|location| self.subject.strip_prefix(&location));
        match self.kind() {
            Kind::Backup => rest.is_some_and(|rest| rest.starts_with('/')),
            Kind::Log => schedule.spec().is_continuous && rest == Some(""),
            Kind::Standby | Kind::Fence => schedule.spec().is_standby,
            _ => false,
        }
    }

    /// Returns the schedule whose work this job does.
    pub fn schedule<'a>(&self, backups: &'a Backups) -> Option<&'a Schedule> {
        backups.schedules.iter().find(|schedule| self.belongs_to(schedule))
    }
}

impl Jobs {
    /// The request for all keys.
    pub fn request() -> RangeRequest {
        RangeRequest {
            key: "/ferrite/jobs/".into(),
            range_end: "/ferrite/jobs0".into(),
            ..RangeRequest::default()
        }
    }

    /// Parses the response to [`Jobs::request`]. Any client can write to etcd, so invalid values are skipped.
    pub fn decode(pairs: &[KeyValue]) -> Jobs {
        let below = |prefix: &str| -> Vec<Job> {
            let pairs = pairs.iter().filter(|pair| pair.key.starts_with(prefix.as_bytes()));
            pairs.filter_map(|pair| Job::decode(&pair.value)).collect()
        };
        let (mut running, mut unfinished) = (below(RUNNING), below(UNFINISHED));
        // A command can be killed between recording its success and revoking its lease.
        running.retain(|job| job.ended_ms == 0 || !job.error.is_empty() || job.kind().is_lasting());
        let mut starting = Vec::from_iter(running.iter().map(|job| job.id.clone()));
        starting.retain(|id| unfinished.iter().all(|job| job.id != *id));
        unfinished.retain(|job| running.iter().all(|other| other.id != job.id));
        let mut failed = below(FAILED);
        failed.retain(|job| {
            !running
                .iter()
                .any(|other| other.kind() == job.kind() && other.subject == job.subject)
        });
        failed.sort_by_key(|job| job.started_ms);
        for job in failed.iter_mut().filter(|job| job.error.is_empty()) {
            "its command was killed, or has lost contact with PD".clone_into(&mut job.error);
        }
        Jobs {
            failed,
            starting,
            running,
            unfinished,
            succeeded: below(SUCCEEDED),
        }
    }

    /// Fails while a restore or a flashback holds keys of this keyspace alone. It could never finish after the keyspace's removal,
    /// and its closed keys would stop the backups of the whole cluster.
    pub fn check_removal(&self, keyspace: u32) -> Result<(), Error> {
        let is_inside = |span: &Span| keyspace_around(span) == Some(keyspace);
        let is_in_the_way = |job: &&Job| matches!(job.kind(), Kind::Restore | Kind::Flashback) && job.spans.iter().all(is_inside);
        let Some(job) = self.running.iter().chain(&self.unfinished).find(is_in_the_way) else {
            return Ok(());
        };
        let (kind, id) = (job.kind(), &job.id);
        let way_out = match kind {
            Kind::Restore => format!("stop it if it runs, and give it up with `ferrite ctl job remove {id} --yes`"),
            _ => "let it finish, or repeat its command".to_owned(),
        };
        let reason = format!("{kind} job {id} of this keyspace has not finished: {way_out}");
        Err(Error::Invalid { reason })
    }

    pub fn last_backup(&self) -> Option<&Job> {
        self.succeeded.iter().find(|job| job.kind() == Kind::Backup)
    }
}

/// Returns the keyspace that has all keys of `span`, which must be of API V2.
fn keyspace_around(span: &Span) -> Option<u32> {
    let (start, end) = (
        codec::decode_bytes(&span.start).ok()?.0,
        codec::decode_bytes(&span.end).ok()?.0,
    );
    let prefix = u32::from_be_bytes(*start.first_chunk()?);
    (end[..] <= prefix.checked_add(1)?.to_be_bytes()[..]).then_some(prefix & 0xFF_FFFF)
}
