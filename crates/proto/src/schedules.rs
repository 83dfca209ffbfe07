//! Accessors of the backup schedules' messages, which PD, the dashboard and `ferrite ctl` share.

use std::fmt;
use std::sync::LazyLock;

use crate::ferrite_agent::{Agent, Outcome, Place, Report, Run, Schedule, Spec, TaskKind, Window};

/// The names of the kinds of work that a schedule gives to jobs.
const BACKUP: &str = "backup";
const CONTINUOUS_BACKUP: &str = "continuous-backup";
const STANDBY: &str = "standby";

impl Schedule {
    pub fn spec(&self) -> &Spec {
        static EMPTY: LazyLock<Spec> = LazyLock::new(Spec::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// The runs that have not ended.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.tasks.iter().filter_map(|task| task.running.as_ref())
    }

    pub fn windows(&self) -> &[Window] {
        self.catalog.as_ref().map_or(&[], |catalog| &catalog.windows)
    }

    /// The directory that restores every time of the schedule. It is unknown until an agent has run the schedule.
    pub fn root(&self) -> Option<String> {
        let place = self.place.as_ref().filter(|place| !place.is_source)?;
        Some(format!("{}/{}", place.location.trim_end_matches('/'), self.name))
    }

    /// The directory of this cluster's backups and log.
    pub fn location(&self) -> Option<String> {
        let subdirectory = self.succession.as_ref().map_or("", |succession| &succession.subdirectory);
        Some(join(&self.root()?, subdirectory))
    }

    /// What to pass to `restore --from` for one of the schedule's windows.
    pub fn location_of(&self, window: &Window) -> String {
        join(&self.root().unwrap_or_default(), &window.backup)
    }

    /// Returns true if the schedule waits for this cluster to become the primary.
    pub fn is_dormant(&self) -> bool {
        self.succession.as_ref().is_some_and(|succession| succession.is_dormant)
    }

    /// Returns true if it has begun to write plain text, and the operator has not asked for that. It continues when the cluster
    /// starts to encrypt, because its end would leave the data without backups.
    pub fn is_plain_by_default(&self) -> bool {
        let has_begun = self.backup_started_ms > 0 || !self.windows().is_empty() || self.succession.is_some();
        let is_plain = self.place.as_ref().is_some_and(|place| place.key_fingerprint.is_empty());
        has_begun && is_plain && !self.spec().is_standby && !self.spec().allows_unencrypted && !self.is_dormant()
    }
}

fn join(directory: &str, name: &str) -> String {
    format!("{directory}/{name}").trim_end_matches('/').to_owned()
}

impl Spec {
    /// A standby of `source` without options.
    pub fn standby_of(source: &str) -> Spec {
        Spec {
            place: source.to_owned(),
            is_standby: true,
            ..Spec::default()
        }
    }

    /// The most backups in a chain, which is a full backup and its increments.
    pub const CHAIN_LEN_LIMIT: u64 = 168;
    const CHAIN_LEN_DEFAULT: u64 = 7;
    const REHEARSE_EVERY_MS_DEFAULT: u64 = 7 * 24 * 3600 * 1000;

    /// The time between two rehearsals, unless there are none.
    pub fn rehearsal_interval_ms(&self) -> Option<u64> {
        Some(self.rehearse_every_ms.unwrap_or(Spec::REHEARSE_EVERY_MS_DEFAULT)).filter(|ms| *ms > 0 && !self.is_standby)
    }

    /// The most backups in one of this schedule's chains. By default, a chain spans at most half the retention.
    pub fn chain_len_max(&self) -> u64 {
        let intervals = |span_ms: u64| span_ms.checked_div(self.every_ms).unwrap_or(0).max(1);
        match (self.full_every_ms, self.keep_ms) {
            (0, 0) if !self.is_standby => Spec::CHAIN_LEN_DEFAULT,
            (0, keep_ms) => intervals(keep_ms / 2).min(Spec::CHAIN_LEN_DEFAULT),
            (full_every_ms, _) => intervals(full_every_ms),
        }
    }

    pub fn kind_name(&self) -> &'static str {
        match (self.is_standby, self.is_continuous) {
            (true, _) => STANDBY,
            (false, true) => CONTINUOUS_BACKUP,
            (false, false) => BACKUP,
        }
    }
}

impl Window {
    /// Returns true if the window restores this keyspace or, with `None`, the whole cluster.
    pub fn covers(&self, keyspace_id: Option<u32>) -> bool {
        keyspace_id.map_or(self.is_whole_cluster, |id| self.keyspace_ids.binary_search(&id).is_ok())
    }
}

impl Agent {
    /// What the schedule's destination or source means to this agent.
    pub fn place_of(&self, schedule: &Schedule) -> Option<&Place> {
        let spec = schedule.spec();
        self.places
            .iter()
            .find(|place| place.name == spec.place && place.is_source == spec.is_standby)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key_fingerprint.as_str() {
            "" => write!(f, "{} without a key", self.location),
            fingerprint => write!(f, "{} with key {fingerprint}", self.location),
        }
    }
}

impl Report {
    pub fn new(run_id: u64, outcome: Outcome) -> Report {
        Report {
            run_id,
            outcome: outcome.into(),
            ..Report::default()
        }
    }

    pub fn failed(run_id: u64, error: String) -> Report {
        Report {
            error,
            ..Report::new(run_id, Outcome::Failed)
        }
    }
}

impl TaskKind {
    /// Returns true if the task runs until it is stopped.
    pub fn is_follower(self) -> bool {
        matches!(self, TaskKind::Log | TaskKind::Standby | TaskKind::Helper)
    }

    /// The kind of its job, if it has one.
    pub fn name(self) -> &'static str {
        match self {
            TaskKind::Backup => BACKUP,
            TaskKind::Prune => "prune",
            TaskKind::Log => CONTINUOUS_BACKUP,
            TaskKind::Standby => STANDBY,
            TaskKind::Helper => "helper",
            TaskKind::Rehearsal => "rehearsal",
        }
    }
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Running => "running",
            Outcome::Succeeded => "succeeded",
            Outcome::Failed => "failed",
            Outcome::Stopped => "stopped",
        }
    }
}
