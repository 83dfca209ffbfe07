//! Whether keys are a primary, a standby, or fenced (RFC 37). The status, errors, schedules and admin commands all ask here.
//!
//! ```text
//!             follow                      switch-over, in the source
//! standby <------------ primary ------------------------------------> fenced
//!    ^    ------------>                                                 |
//!    |       promote                                                    |
//!    +------------------------------------------------------------------+
//!                         follow, from the new primary
//! ```
//!
//! The role is a function of the job records in PD's etcd store, and is stored nowhere else. A job writes its record before it
//! fences the keys in the stores, and deletes it after it has lifted the fence. So a killed command leaves no keys that count as a
//! primary but reject writes, and the records of earlier releases need no conversion.

mod admin;
pub mod injected_bugs;
mod point;
mod reasons;
#[cfg(test)]
mod tests;

use std::fmt;

use base::{Ts, codec};
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};

pub use self::point::{NoPoint, Point};
pub use self::reasons::{Reason, ReasonKind};
use crate::jobs::{FencePhase, Job, Jobs, Kind, Work};

/// Of a primary's address in a message.
const ADDRESS_CHARS_MAX: usize = 260;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Applications write the keys here.
    Primary,
    /// A switchover has closed the keys. They keep their last state.
    Fenced,
    /// Only a follower writes the keys, and they may hold part of a transaction. This lasts until a promotion has finished.
    Standby,
}

/// Which keys have a role. Their bounds are left out, because the status must show no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    Cluster,
    Keyspace(u32),
    Range,
}

/// The cluster that takes the writes instead, or in a chain of standbys the next one toward it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Primary {
    pub cluster_id: u64,
    /// Empty in the records of releases before 0.6.0.
    pub endpoints: Vec<String>,
}

/// Raw or transactional keys that are not a primary.
#[derive(Clone, Debug)]
pub struct Entry {
    pub role: Role,
    pub extent: Extent,
    pub span: Span,
    pub primary: Primary,
    /// A switchover of the keys is unfinished, so the other cluster may reject writes too.
    pub is_switching: bool,
    /// For fenced keys, a timestamp after their last write, once the switchover has found one.
    pub final_ts: Option<Ts>,
    pub state: StandbyCheckpoint,
}

/// The roles of all keys of one cluster.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    entries: Vec<Entry>,
    /// The switchovers to this cluster whose commands have failed or were killed.
    interrupted: Vec<Job>,
}

impl Role {
    pub const ALL: [Role; 3] = [Role::Primary, Role::Fenced, Role::Standby];

    /// Returns the role of a job's keys from when it has begun until it has succeeded or is removed.
    pub fn of(job: &Job) -> Role {
        match job.kind() {
            Kind::Fence => Role::Fenced,
            Kind::Standby | Kind::Promotion => Role::Standby,
            Kind::Backup | Kind::Log | Kind::Restore | Kind::Flashback | Kind::Migration | Kind::Switchover | Kind::Unknown => {
                Role::Primary
            }
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Role::Primary => "primary",
            Role::Fenced => "fenced",
            Role::Standby => "standby",
        }
    }
}

impl Roles {
    pub fn of(jobs: &Jobs) -> Roles {
        let running = jobs.running.iter().filter(|job| !jobs.starting.contains(&job.id));
        let mut begun = Vec::from_iter(running.chain(&jobs.unfinished));
        // A job stores its record before it deletes that of its predecessor, so the later of two counts.
        begun.sort_by_key(|job| std::cmp::Reverse(job.started_ms));
        let mut entries = Vec::from_iter(begun.into_iter().filter_map(Entry::of));
        entries.sort_by_key(|Entry { span, .. }| (span.family, span.start.clone(), span.end.clone()));
        entries.dedup_by(|earlier, later| earlier.span == later.span);
        for job in jobs.running.iter().chain(&jobs.unfinished) {
            let Work::Switchover { standby_ids } = &job.work else {
                continue;
            };
            for entry in entries.iter_mut().filter(|entry| entry.role == Role::Standby) {
                entry.is_switching |= standby_ids.contains(&entry.state.id);
            }
        }
        let interrupted = jobs
            .unfinished
            .iter()
            .filter(|job| job.kind() == Kind::Switchover)
            .cloned()
            .collect();
        Roles { entries, interrupted }
    }

    /// All other keys are a primary.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// A cluster is a primary unless all its transactional keys or all its raw keys have another role.
    pub fn of_cluster(&self) -> Role {
        self.find(None).map_or(Role::Primary, |entry| entry.role)
    }

    pub fn of_keyspace(&self, id: u32) -> Role {
        self.find(Some(id)).map_or(Role::Primary, |entry| entry.role)
    }

    /// Returns the reason why a keyspace or, with `None`, the cluster is not a primary.
    pub fn find(&self, keyspace_id: Option<u32>) -> Option<&Entry> {
        self.covering(keyspace_id).max_by_key(|entry| entry.role)
    }

    /// Returns true if a keyspace or the cluster can have no log backup now, because its transactional keys are a standby.
    pub fn suspends_log(&self, keyspace_id: Option<u32>) -> bool {
        self.covering(keyspace_id)
            .any(|entry| entry.role == Role::Standby && entry.span.family() == Family::Txn)
    }

    fn covering(&self, keyspace_id: Option<u32>) -> impl Iterator<Item = &Entry> {
        let extents = [Extent::Cluster, keyspace_id.map_or(Extent::Cluster, Extent::Keyspace)];
        self.entries.iter().filter(move |entry| extents.contains(&entry.extent))
    }
}

impl Entry {
    /// Returns `None` if the job's keys are a primary.
    pub fn of(job: &Job) -> Option<Entry> {
        let role = Some(Role::of(job)).filter(|role| *role != Role::Primary)?;
        let span = job.spans.first()?.clone();
        let (fence, mut state) = (job.work.fence(), job.work.standby().cloned().unwrap_or_default());
        if let Some(fence) = fence {
            (state.id, state.link) = (fence.standby_id.clone(), fence.link.clone());
        }
        // A promotion has no subject, and fenced keys have no source.
        let named = job.subject.strip_prefix("cluster ").and_then(|id| id.parse().ok());
        Some(Entry {
            role,
            extent: Extent::of(&span),
            span,
            primary: Primary {
                cluster_id: named.unwrap_or(state.source_cluster_id),
                endpoints: state.link.clone().unwrap_or_default().endpoints,
            },
            is_switching: fence.is_some_and(|fence| !matches!(fence.phase, FencePhase::HandedOver(_))),
            final_ts: fence.and_then(|fence| fence.phase.final_ts()),
            state,
        })
    }
}

impl Extent {
    fn of(span: &Span) -> Extent {
        if span.start.is_empty() && span.end.is_empty() {
            return Extent::Cluster;
        }
        let prefix = |bound: &[u8]| Some(u32::from_be_bytes(codec::decode_bytes(bound).ok()?.0.try_into().ok()?));
        let mode = u32::from(if span.family() == Family::Txn { b'x' } else { b'r' });
        match (prefix(&span.start), prefix(&span.end)) {
            (Some(start), Some(end)) if start >> 24 == mode && end == start + 1 => Extent::Keyspace(start & 0xFF_FFFF),
            _ => Extent::Range,
        }
    }
}

impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Extent::Cluster => f.write_str("this cluster"),
            Extent::Keyspace(id) => write!(f, "keyspace {id}"),
            Extent::Range => f.write_str("a key range"),
        }
    }
}

impl fmt::Display for Primary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}", self.cluster_id)?;
        let address = self.endpoints.first().map(|address| address.escape_debug().to_string());
        address.map_or(Ok(()), |address| write!(f, " at {address:.ADDRESS_CHARS_MAX$}"))
    }
}

/// A clause such as "this cluster is a standby of cluster 7 at east:2379".
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry { extent, primary, .. } = self;
        match (self.role, self.is_switching) {
            (Role::Standby, true) => write!(f, "{extent} is a standby in an unfinished switchover from {primary}"),
            (Role::Standby, false) => write!(f, "{extent} is a standby of {primary}"),
            (_, true) => write!(f, "{extent} is fenced by an unfinished switchover to {primary}"),
            (_, false) => write!(f, "{extent} is fenced after a switchover to {primary}"),
        }
    }
}
