//! The kinds of job, their phases, and the transitions between those.

use std::fmt;

use base::Ts;
use proto::ferrite_backup::{RestoreCheckpoint, RunningBackup, StandbyCheckpoint, StandbyLink};

/// What a job does, and what a later run needs to continue it.
#[derive(Clone, Debug, PartialEq)]
pub enum Work {
    /// Its checkpoints are files in its own directory.
    Backup {
        snapshot_ts: Ts,
        allows: RunningBackup,
    },
    /// A continuous backup.
    Log(Log),
    Restore {
        snapshot_ts: Ts,
        /// The [`Log::place`] of the log that it replays, or zero.
        log_place: u64,
        phase: RestorePhase,
    },
    Flashback {
        to_ts: Ts,
        phase: FlashbackPhase,
    },
    Migration {
        snapshot_ts: Ts,
    },
    /// `None` until the follower has found its predecessor's state, or has created one.
    Standby(Option<Box<StandbyCheckpoint>>),
    /// `None` until it has taken the standby's state over, and for keys whose standby PD has lost.
    Promotion(Option<Box<StandbyCheckpoint>>),
    /// The record of a switchover in its source.
    Fence(Fence),
    /// The record of a switchover in its target. It has no spans, because the followers hold the keys.
    Switchover {
        standby_ids: Vec<String>,
    },
    /// A kind of a later release, by its name. It conflicts with every job that changes its keys.
    Unknown(String),
}

/// A [`Work`] without its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Backup,
    Log,
    Restore,
    Flashback,
    Migration,
    Standby,
    Promotion,
    Fence,
    Switchover,
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// Empty until the follower has opened or created the log.
    pub id: String,
    /// A hash of the log's location and endpoint. Zero in the records of release 0.3.0.
    pub place: u64,
    /// The latest timestamp that the log can restore, or zero.
    pub recoverable_ts: Ts,
    /// False in the records of release 0.6.0.
    pub has_key: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RestorePhase {
    /// A repetition has to clear the keys first.
    Clearing,
    Ingesting(RestoreCheckpoint),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlashbackPhase {
    /// It has closed no region, or has reopened all.
    Open,
    /// Some regions may be closed, and no key has changed.
    Closing { start_ts: Ts },
    /// All regions have been closed, and some may be reverted.
    Reverting { start_ts: Ts, commit_ts: Ts },
}

/// Keys that a switchover hands over to their standby.
#[derive(Clone, Debug, PartialEq)]
pub struct Fence {
    /// Empty if another job has taken some of the keys over.
    pub standby_id: String,
    /// Absent in the records of releases before 0.6.0.
    pub link: Option<StandbyLink>,
    pub phase: FencePhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FencePhase {
    /// Transactions may still commit.
    Closing,
    /// Every write has a lower timestamp. The standby is not known to be promoted.
    Closed(Ts),
    /// The standby is promoted.
    HandedOver(Ts),
}

impl Work {
    /// A backup that has no snapshot yet, and allows no restore beside it.
    pub fn backup() -> Work {
        let (snapshot_ts, allows) = Default::default();
        Work::Backup { snapshot_ts, allows }
    }

    /// A restore of a backup without a log, at its start.
    pub fn restore(snapshot_ts: Ts) -> Work {
        Work::Restore {
            snapshot_ts,
            log_place: 0,
            phase: RestorePhase::Clearing,
        }
    }

    pub fn kind(&self) -> Kind {
        match self {
            Work::Backup { .. } => Kind::Backup,
            Work::Log(_) => Kind::Log,
            Work::Restore { .. } => Kind::Restore,
            Work::Flashback { .. } => Kind::Flashback,
            Work::Migration { .. } => Kind::Migration,
            Work::Standby(_) => Kind::Standby,
            Work::Promotion(_) => Kind::Promotion,
            Work::Fence(_) => Kind::Fence,
            Work::Switchover { .. } => Kind::Switchover,
            Work::Unknown(_) => Kind::Unknown,
        }
    }

    /// Returns true if one run of a command may go from this state to `next`. A repetition skips the phases that are done.
    pub fn leads_to(&self, next: &Work) -> bool {
        match (self, next) {
            (Work::Backup { .. }, Work::Backup { .. })
            | (Work::Migration { .. }, Work::Migration { .. })
            | (Work::Switchover { .. }, Work::Switchover { .. })
            | (Work::Standby(None), Work::Standby(_))
            | (Work::Promotion(None), Work::Promotion(_)) => true,
            (Work::Log(old), Work::Log(new)) => old.place == new.place,
            // It clears the keys again if they differ from the backup.
            (Work::Restore { snapshot_ts: old, .. }, Work::Restore { snapshot_ts: new, .. }) => old == new,
            (
                Work::Flashback { to_ts, phase },
                Work::Flashback {
                    to_ts: new_ts,
                    phase: new,
                },
            ) => match (phase, new) {
                // The second is a failed verification, which leaves nothing to resume.
                (FlashbackPhase::Open, _) | (FlashbackPhase::Reverting { .. }, FlashbackPhase::Open) => true,
                (FlashbackPhase::Closing { .. }, _) => to_ts == new_ts && phase.start_ts() == new.start_ts(),
                (FlashbackPhase::Reverting { .. }, _) => self == next,
            },
            (Work::Standby(Some(old)), Work::Standby(Some(new))) => old.id == new.id,
            (Work::Promotion(Some(old)), Work::Promotion(Some(new))) => (&old.id, old.source_ts) == (&new.id, new.source_ts),
            (Work::Fence(old), Work::Fence(new)) => {
                let keeps_ts = old.phase.final_ts().is_none_or(|ts| new.phase.final_ts() == Some(ts));
                old.standby_id == new.standby_id && old.phase <= new.phase && keeps_ts
            }
            _ => false,
        }
    }

    /// Returns what remains true once another job has changed some of the keys. Nothing can resume from it.
    pub fn superseded(self) -> Work {
        match self {
            Work::Restore {
                snapshot_ts, log_place, ..
            } => Work::Restore {
                snapshot_ts,
                log_place,
                phase: RestorePhase::Clearing,
            },
            Work::Flashback { to_ts, .. } => Work::Flashback {
                to_ts,
                phase: FlashbackPhase::Open,
            },
            Work::Standby(_) => Work::Standby(None),
            Work::Promotion(_) => Work::Promotion(None),
            Work::Fence(Fence { phase, .. }) => Work::Fence(Fence {
                standby_id: String::new(),
                link: None,
                phase: phase.final_ts().map_or(FencePhase::Closing, FencePhase::HandedOver),
            }),
            Work::Backup { .. } | Work::Log(_) | Work::Migration { .. } | Work::Switchover { .. } | Work::Unknown(_) => self,
        }
    }

    /// Returns the state of a standby or of its promotion.
    pub fn standby(&self) -> Option<&StandbyCheckpoint> {
        match self {
            Work::Standby(state) | Work::Promotion(state) => state.as_deref(),
            _ => None,
        }
    }

    pub fn fence(&self) -> Option<&Fence> {
        match self {
            Work::Fence(fence) => Some(fence),
            _ => None,
        }
    }

    /// Returns the timestamp of the state that the job copies or keeps, or zero.
    pub fn snapshot_ts(&self) -> Ts {
        match self {
            Work::Backup { snapshot_ts, .. } | Work::Restore { snapshot_ts, .. } | Work::Migration { snapshot_ts } => {
                *snapshot_ts
            }
            Work::Flashback { to_ts, .. } => *to_ts,
            Work::Promotion(Some(state)) => Ts(state.source_ts),
            Work::Fence(fence) => fence.phase.final_ts().unwrap_or_default(),
            Work::Log(_) | Work::Standby(_) | Work::Promotion(None) | Work::Switchover { .. } | Work::Unknown(_) => Ts(0),
        }
    }

    /// Returns the latest timestamp that a follower's copy can recover, or zero. A standby's is one of its source.
    pub fn recoverable_ts(&self) -> Ts {
        match self {
            Work::Log(log) => log.recoverable_ts,
            // A point counts once its changes to keyspaces and grants are applied.
            Work::Standby(Some(state)) => Ts(state
                .source_ts
                .min(state.due.as_ref().map_or(u64::MAX, |due| due.previous_ts))),
            _ => Ts(0),
        }
    }
}

impl Kind {
    /// The kinds that follow a change feed until they are stopped.
    pub const FOLLOWERS: [Kind; 2] = [Kind::Log, Kind::Standby];

    /// The name in records, messages and metrics. Operators see a fence as a standby that is switched over.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Backup => "backup",
            Kind::Log => "continuous-backup",
            Kind::Restore => "restore",
            Kind::Flashback => "flashback",
            Kind::Migration => "migrate",
            Kind::Standby | Kind::Fence => "standby",
            Kind::Promotion => "promote",
            Kind::Switchover => "switchover",
            Kind::Unknown => "unknown",
        }
    }

    /// Returns true if such a job never finishes, so that its record stays when its command ends.
    pub fn is_lasting(self) -> bool {
        matches!(self, Kind::Log | Kind::Standby | Kind::Fence)
    }

    pub fn changes_data(self) -> bool {
        !matches!(self, Kind::Backup | Kind::Log | Kind::Switchover)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FlashbackPhase {
    /// Returns `None` unless regions may be closed.
    pub fn start_ts(self) -> Option<Ts> {
        match self {
            FlashbackPhase::Open => None,
            FlashbackPhase::Closing { start_ts } | FlashbackPhase::Reverting { start_ts, .. } => Some(start_ts),
        }
    }

    /// Returns `None` unless keys may have changed.
    pub fn commit_ts(self) -> Option<Ts> {
        match self {
            FlashbackPhase::Open | FlashbackPhase::Closing { .. } => None,
            FlashbackPhase::Reverting { commit_ts, .. } => Some(commit_ts),
        }
    }
}

impl FencePhase {
    /// Returns a timestamp after the last write, once the switchover has found one.
    pub fn final_ts(self) -> Option<Ts> {
        match self {
            FencePhase::Closing => None,
            FencePhase::Closed(ts) | FencePhase::HandedOver(ts) => Some(ts),
        }
    }
}
