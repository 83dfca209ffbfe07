//! [`Guarantee`]: a promise of the product that the model checks by name, and when it is due. It is pure.
//!
//! A guarantee with a gate does not hold during an upgrade. It holds afterwards, unless one of its jobs has started before the
//! upgrade was finished. For example, a standby that has started at the old level has no closed range, and may serve reads for
//! the rest of the run. Everything that the model checks without a name holds at every level.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result};
use base::ClusterLevel;
use base::level::{Gate, gates};

use crate::step::Action;

macro_rules! guarantees {
    ($($(#[$doc:meta])* $guarantee:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Guarantee {
            $($(#[$doc])* $guarantee,)*
        }

        const NAMES: &[(Guarantee, &str)] = &[$((Guarantee::$guarantee, $name),)*];
    };
}

guarantees! {
    /// The keys of a restore or a flashback have their old state or their new one, or reject reads and writes as closed.
    ClosedJobs = "closed-jobs",
    /// A standby and a fenced cluster reject ordinary reads.
    ClosedRoles = "closed-roles",
    /// Whatever a standby serves is a whole state, and a stale read returns exactly the recovery point.
    StandbyReads = "standby-reads",
    /// What a standby backs up or is promoted with is a state of its source, also during a restore there.
    WholeStandbys = "whole-standbys",
    /// A restore from a standby or a fenced cluster reports a time at which the primary had that data.
    SourceTime = "source-time",
    /// A job undoes no commit whose primary key it replaces.
    Settled = "settled",
    /// A promotion or a restore has the keyspaces, grants and quotas of its time. Only a revocation may act early.
    Timeline = "timeline",
    /// A lock never returns to an earlier holder.
    Leases = "leases",
    /// A backup has the raw keys of its snapshot.
    RawSnapshot = "raw-snapshot",
    /// A backup of a whole cluster has its etcd keys.
    EtcdKeys = "etcd-keys",
    /// A backup that succeeds has every keyspace of its snapshot.
    AllKeyspaces = "all-keyspaces",
    /// `latest` does not pass over a damaged backup.
    LatestBackup = "latest-backup",
    /// `latest` notices a missing or damaged file of a log.
    LogReach = "log-reach",
    /// `backup list` and `backup verify` report what a restore would find.
    Catalog = "catalog",
    /// A prune leaves an intact backup.
    Prune = "prune",
    /// A restore that nothing disturbs either finishes or changes nothing.
    Refusal = "refusal",
    /// A backup of the cluster does not prevent a restore into an unused keyspace.
    TenantRestore = "tenant-restore",
}

/// A set of guarantees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guarantees(u32);

impl Guarantee {
    pub fn all() -> impl Iterator<Item = Guarantee> {
        NAMES.iter().map(|(guarantee, _)| *guarantee)
    }

    pub fn name(self) -> &'static str {
        NAMES[self as usize].1
    }

    /// Returns true if it does not hold at the level of the previous release.
    pub fn needs_upgrade(self) -> bool {
        self.gate().is_some_and(|gate| !ClusterLevel::OLDEST.has(gate))
    }

    /// Returns true if an action starts a job that must find the guarantee's gate open.
    pub fn has_job(self, action: Action) -> bool {
        let logs = matches!(action, Action::Follow | Action::Schedule);
        let (replaces, follows) = (action.replaces_keys(), action.is_of_standby());
        match self {
            Guarantee::ClosedJobs => replaces,
            Guarantee::ClosedRoles | Guarantee::SourceTime => follows,
            Guarantee::StandbyReads | Guarantee::WholeStandbys => replaces || follows,
            Guarantee::Timeline => logs || follows,
            Guarantee::Leases => action == Action::Lock,
            Guarantee::RawSnapshot | Guarantee::EtcdKeys => {
                logs || matches!(action, Action::Backup | Action::Increment | Action::Stray)
            }
            Guarantee::LogReach => logs,
            _ => false,
        }
    }

    fn gate(self) -> Option<Gate> {
        match self {
            Guarantee::ClosedJobs
            | Guarantee::ClosedRoles
            | Guarantee::StandbyReads
            | Guarantee::WholeStandbys
            | Guarantee::SourceTime => Some(gates::CLOSED_RANGES),
            Guarantee::Timeline => Some(gates::TIMELINE),
            Guarantee::Leases => Some(gates::SPARED_LEASES),
            Guarantee::RawSnapshot | Guarantee::EtcdKeys | Guarantee::TenantRestore => Some(gates::WHOLE_BACKUPS),
            Guarantee::LogReach => Some(gates::LOG_REACH),
            Guarantee::Settled
            | Guarantee::AllKeyspaces
            | Guarantee::LatestBackup
            | Guarantee::Catalog
            | Guarantee::Prune
            | Guarantee::Refusal => None,
        }
    }
}

impl Guarantees {
    pub fn contains(self, guarantee: Guarantee) -> bool {
        self.0 & (1 << guarantee as u32) != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Guarantee> {
        Guarantee::all().filter(move |guarantee| self.contains(*guarantee))
    }
}

impl FromIterator<Guarantee> for Guarantees {
    fn from_iter<I: IntoIterator<Item = Guarantee>>(all: I) -> Guarantees {
        Guarantees(all.into_iter().fold(0, |bits, guarantee| bits | (1 << guarantee as u32)))
    }
}

/// The outermost cause of a failure that violates it.
impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` is violated", self.name())
    }
}

impl FromStr for Guarantee {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Guarantee> {
        let found = Guarantee::all().find(|guarantee| guarantee.name() == name);
        found.with_context(|| format!("expected one of {:?}", Vec::from_iter(Guarantee::all().map(Guarantee::name))))
    }
}
