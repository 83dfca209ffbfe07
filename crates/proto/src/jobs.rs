//! The keys under which [`Job`]s are stored in PD's etcd store. `ferrite ctl` writes them, and PD and the dashboard read them.

use prost::Message;

use crate::etcdserverpb::RangeRequest;
use crate::ferrite_backup::Job;
use crate::mvccpb::KeyValue;

/// Followed by the job's id. The key is attached to an etcd lease, so it disappears when the command ends or dies.
pub const RUNNING: &str = "/ferrite/jobs/running/";
/// Followed by the job's id. The key exists from the job's first change to the data until its success.
pub const UNFINISHED: &str = "/ferrite/jobs/unfinished/";
/// Followed by a kind. The key holds the latest job of that kind that succeeded. Each promotion has a key of its own, its id.
pub const SUCCEEDED: &str = "/ferrite/jobs/succeeded/";
/// Followed by a kind and a location. The key holds a backup that has not succeeded, or a continuous one that could not start.
pub const FAILED: &str = "/ferrite/jobs/failed/";

/// The values of [`Job::kind`].
pub const BACKUP: &str = "backup";
pub const FLASHBACK: &str = "flashback";
pub const RESTORE: &str = "restore";
pub const MIGRATE: &str = "migrate";
/// `backup follow`.
pub const CONTINUOUS_BACKUP: &str = "continuous-backup";
/// `migrate --follow`.
pub const STANDBY: &str = "standby";
pub const PROMOTE: &str = "promote";
/// In the target, from before a switchover fences the source until both clusters have recorded its end.
pub const SWITCHOVER: &str = "switchover";

/// The kinds of job that follow a change feed until they are stopped. They report [`Job::recoverable_ts`].
pub const FOLLOWERS: [&str; 2] = [CONTINUOUS_BACKUP, STANDBY];

/// The phase of the standby job that a switchover leaves in the old primary. It only explains the fence there.
pub const SWITCHED_OVER: &str = "switched over";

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
    pub fn is_switched_over(&self) -> bool {
        self.kind == STANDBY && self.phase == SWITCHED_OVER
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
            pairs.filter_map(|pair| Job::decode(pair.value.clone()).ok()).collect()
        };
        let (running, mut unfinished) = (below(RUNNING), below(UNFINISHED));
        let mut starting = Vec::from_iter(running.iter().map(|job| job.id.clone()));
        starting.retain(|id| unfinished.iter().all(|job| job.id != *id));
        unfinished.retain(|job| running.iter().all(|other| other.id != job.id));
        let mut failed = below(FAILED);
        failed.retain(|job| {
            !running
                .iter()
                .any(|other| other.kind == job.kind && other.subject == job.subject)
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

    pub fn last_backup(&self) -> Option<&Job> {
        self.succeeded.iter().find(|job| job.kind == BACKUP)
    }
}
