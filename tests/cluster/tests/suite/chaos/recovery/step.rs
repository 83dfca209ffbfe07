//! [`Step`]: one action of the operator with its arguments, and its text for replays. It is pure.
//!
//! A sequence looks like `backup,import-txn:keys=b,restore:keys=b:back=1:kill=command@200`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, bail};

/// The prefixes of the keys. The writer leaves [`QUIET_ZONE`] alone, so it is often empty.
pub const ZONES: [&str; 3] = ["a", "b", "c"];
pub const QUIET_ZONE: &str = "b";
/// Only this zone gets values that have already expired.
pub const EXPIRED_ZONE: &str = "c";
/// The keys that expire while a world with tenants runs. The timeline does not have them.
pub const TIMED_ZONE: &str = "t";
/// The transactional key that holds a counter. Imports skip it, because its number is odd.
pub const COUNTER: &str = "a5";
const KEYS_PER_ZONE: u32 = 6;

/// The kind of a world. Each has its own actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// API V1, without TLS.
    Plain,
    Tenants,
}

/// A group of variants that one function performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Backup,
    Follow,
    Restore,
    RestoreTime,
    Flashback,
    DeleteRange,
    Import,
    RecoverPd,
    RecoverRegions,
    DamageBackups,
    Prune,
    Standby,
    Promote,
    // The following ones are for tenants.
    Keyspaces,
    Access,
    TenantBackup,
    TenantRestore,
    Trial,
    NewCluster,
    Move,
    ClusterStandby,
    Agents,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Variant {
    BackupFull,
    BackupIncremental,
    BackupStandby,
    Follow,
    FollowStop,
    FollowKill,
    Restore,
    RestoreAllowEmpty,
    RestoreTs,
    RestoreClock,
    RestoreLatest,
    FlashbackTs,
    FlashbackClock,
    DeleteRaw,
    DeleteAtomic,
    DeleteTxn,
    DestroyTxn,
    ImportRaw,
    ImportTxn,
    FoundPd,
    RecoverPd,
    RecoverOnline,
    RecoverOffline,
    LoseBackups,
    Remount,
    RollBack,
    MakeHole,
    Prune,
    PruneLink,
    Standby,
    StandbyStop,
    StandbyKill,
    StandbyReverse,
    StandbyForget,
    SwitchOver,
    FailOver,
    CreateKeyspace,
    RemoveKeyspace,
    RemoveDuringBackup,
    DisableKeyspace,
    ToggleGrant,
    SetQuota,
    BackupCluster,
    BackupKeyspace,
    PruneTenants,
    KeyspaceToLatest,
    KeyspaceToTs,
    KeyspaceToBackup,
    RestoreExpired,
    Trial,
    AbandonTrial,
    ClusterFromLog,
    ClusterFromBackup,
    MoveIn,
    FinishMove,
    StandbyAll,
    StandbyAgentKill,
    StandbyAgentPause,
    SwitchAll,
    FailAll,
    Agents,
    AgentKill,
    AgentPause,
    AgentWindows,
}

/// A variant, its name and its action.
type Row = (Variant, &'static str, Action);

/// The rows of an action are adjacent, and the first is its plain form.
static VARIANTS: [Row; 64] = [
    (Variant::BackupFull, "backup", Action::Backup),
    (Variant::BackupIncremental, "backup-incremental", Action::Backup),
    (Variant::BackupStandby, "backup-standby", Action::Backup),
    (Variant::Follow, "follow", Action::Follow),
    (Variant::FollowStop, "follow-stop", Action::Follow),
    (Variant::FollowKill, "follow-kill", Action::Follow),
    (Variant::Restore, "restore", Action::Restore),
    (Variant::RestoreAllowEmpty, "restore-allow-empty", Action::Restore),
    (Variant::RestoreTs, "restore-ts", Action::RestoreTime),
    (Variant::RestoreClock, "restore-clock", Action::RestoreTime),
    (Variant::RestoreLatest, "restore-latest", Action::RestoreTime),
    (Variant::FlashbackTs, "flashback-ts", Action::Flashback),
    (Variant::FlashbackClock, "flashback-clock", Action::Flashback),
    (Variant::DeleteRaw, "delete-raw", Action::DeleteRange),
    (Variant::DeleteAtomic, "delete-atomic", Action::DeleteRange),
    (Variant::DeleteTxn, "delete-txn", Action::DeleteRange),
    (Variant::DestroyTxn, "destroy-txn", Action::DeleteRange),
    (Variant::ImportRaw, "import-raw", Action::Import),
    (Variant::ImportTxn, "import-txn", Action::Import),
    (Variant::FoundPd, "found-pd", Action::RecoverPd),
    (Variant::RecoverPd, "recover-pd", Action::RecoverPd),
    (Variant::RecoverOnline, "recover-online", Action::RecoverRegions),
    (Variant::RecoverOffline, "recover-offline", Action::RecoverRegions),
    (Variant::LoseBackups, "lose-backups", Action::DamageBackups),
    (Variant::Remount, "remount", Action::DamageBackups),
    (Variant::RollBack, "roll-back", Action::DamageBackups),
    (Variant::MakeHole, "make-hole", Action::DamageBackups),
    (Variant::Prune, "prune", Action::Prune),
    (Variant::PruneLink, "prune-link", Action::Prune),
    (Variant::Standby, "standby", Action::Standby),
    (Variant::StandbyStop, "standby-stop", Action::Standby),
    (Variant::StandbyKill, "standby-kill", Action::Standby),
    (Variant::StandbyReverse, "standby-reverse", Action::Standby),
    (Variant::StandbyForget, "standby-forget", Action::Standby),
    (Variant::SwitchOver, "switch-over", Action::Promote),
    (Variant::FailOver, "fail-over", Action::Promote),
    (Variant::CreateKeyspace, "create-keyspace", Action::Keyspaces),
    (Variant::RemoveKeyspace, "remove-keyspace", Action::Keyspaces),
    (Variant::RemoveDuringBackup, "remove-during-backup", Action::Keyspaces),
    (Variant::DisableKeyspace, "disable-keyspace", Action::Keyspaces),
    (Variant::ToggleGrant, "toggle-grant", Action::Access),
    (Variant::SetQuota, "set-quota", Action::Access),
    (Variant::BackupCluster, "backup-cluster", Action::TenantBackup),
    (Variant::BackupKeyspace, "backup-keyspace", Action::TenantBackup),
    (Variant::PruneTenants, "prune-tenants", Action::TenantBackup),
    (Variant::KeyspaceToLatest, "keyspace-to-latest", Action::TenantRestore),
    (Variant::KeyspaceToTs, "keyspace-to-ts", Action::TenantRestore),
    (Variant::KeyspaceToBackup, "keyspace-to-backup", Action::TenantRestore),
    (Variant::RestoreExpired, "restore-expired", Action::TenantRestore),
    (Variant::Trial, "trial", Action::Trial),
    (Variant::AbandonTrial, "abandon-trial", Action::Trial),
    (Variant::ClusterFromLog, "cluster-from-log", Action::NewCluster),
    (Variant::ClusterFromBackup, "cluster-from-backup", Action::NewCluster),
    (Variant::MoveIn, "move-in", Action::Move),
    (Variant::FinishMove, "finish-move", Action::Move),
    (Variant::StandbyAll, "standby-all", Action::ClusterStandby),
    (Variant::StandbyAgentKill, "standby-agent-kill", Action::ClusterStandby),
    (Variant::StandbyAgentPause, "standby-agent-pause", Action::ClusterStandby),
    (Variant::SwitchAll, "switch-all", Action::ClusterStandby),
    (Variant::FailAll, "fail-all", Action::ClusterStandby),
    (Variant::Agents, "agents", Action::Agents),
    (Variant::AgentKill, "agent-kill", Action::Agents),
    (Variant::AgentPause, "agent-pause", Action::Agents),
    (Variant::AgentWindows, "agent-windows", Action::Agents),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Victim {
    Command,
    /// The command, and a few seconds later the followers, which stay stopped.
    Tools,
    /// Their supervisor starts them again.
    Followers,
    Primary,
    Spare,
}

const VICTIMS: [(Victim, &str); 5] = [
    (Victim::Command, "command"),
    (Victim::Tools, "tools"),
    (Victim::Followers, "followers"),
    (Victim::Primary, "primary"),
    (Victim::Spare, "spare"),
];

/// SIGKILL, some time after the start of a command. If the step's commands end sooner, it follows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kill {
    pub victim: Victim,
    pub after_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Step {
    pub variant: Variant,
    /// One of [`ZONES`], or empty for all keys.
    pub prefix: &'static str,
    /// How far to go back: in backups for a restore, and in half steps for a time. It also lengthens a prune's `--keep`,
    /// and selects how an agent is killed or paused.
    pub back: usize,
    /// Selects one of the tenants, modulo their number.
    pub tenant: usize,
    pub kill: Option<Kill>,
}

impl Action {
    pub fn setting(self) -> Setting {
        if self < Action::Keyspaces {
            Setting::Plain
        } else {
            Setting::Tenants
        }
    }
}

impl Step {
    pub fn plain(action: Action) -> Step {
        let first = VARIANTS.iter().find(|row| row.2 == action);
        Step::of(first.expect("every action has a variant").0)
    }

    pub fn action(self) -> Action {
        self.row().2
    }

    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// The flag that selects the step's keys, with a space before it.
    pub fn selection(self) -> String {
        if self.prefix.is_empty() {
            String::new()
        } else {
            format!(" --prefix {}", self.prefix)
        }
    }

    fn of(variant: Variant) -> Step {
        Step {
            variant,
            prefix: "",
            back: 0,
            tenant: 0,
            kill: None,
        }
    }

    fn row(self) -> Row {
        let row = VARIANTS.iter().find(|row| row.0 == self.variant);
        *row.expect("every variant has a row")
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        if !self.prefix.is_empty() {
            write!(f, ":keys={}", self.prefix)?;
        }
        if self.back > 0 {
            write!(f, ":back={}", self.back)?;
        }
        if self.tenant > 0 {
            write!(f, ":tenant={}", self.tenant)?;
        }
        let Some(kill) = self.kill else { return Ok(()) };
        let (_, victim) = VICTIMS.into_iter().find(|row| row.0 == kill.victim).expect("a row");
        write!(f, ":kill={victim}@{}", kill.after_ms)
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Step> {
        let mut parts = text.split(':');
        let name = parts.next().unwrap_or_default();
        let row = VARIANTS.iter().find(|row| row.1 == name);
        let row = row.with_context(|| format!("expected one of {:?}", VARIANTS.map(|row| row.1)))?;
        let mut step = Step::of(row.0);
        for part in parts {
            match part.split_once('=') {
                Some(("keys", prefix)) => step.prefix = ZONES.into_iter().find(|zone| *zone == prefix).context("unknown keys")?,
                Some(("back", back)) => step.back = back.parse()?,
                Some(("tenant", tenant)) => step.tenant = tenant.parse()?,
                Some(("kill", kill)) => step.kill = Some(kill.parse()?),
                _ => bail!("expected keys=, back=, tenant= or kill= instead of {part:?}"),
            }
        }
        Ok(step)
    }
}

impl FromStr for Kill {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Kill> {
        let (name, after_ms) = text.split_once('@').context("expected VICTIM@MILLISECONDS")?;
        let row = VICTIMS.into_iter().find(|row| row.1 == name);
        Ok(Kill {
            victim: row
                .with_context(|| format!("expected one of {:?}", VICTIMS.map(|row| row.1)))?
                .0,
            after_ms: after_ms.parse()?,
        })
    }
}

/// Returns the keys with this prefix. Raw and transactional data use the same ones.
pub fn keys(prefix: &str) -> Vec<String> {
    let zones = ZONES.into_iter().filter(|zone| zone.starts_with(prefix));
    let keys_of = |zone: &'static str| (0..KEYS_PER_ZONE).map(move |number| format!("{zone}{number}"));
    zones.flat_map(keys_of).collect()
}

pub fn parse_sequence(text: &str) -> Result<Vec<Step>> {
    text.split_terminator(',')
        .map(|step| step.parse::<Step>().with_context(|| format!("invalid step {step:?}")))
        .collect()
}

pub fn format_sequence(steps: &[Step]) -> String {
    Vec::from_iter(steps.iter().map(Step::to_string)).join(",")
}

#[test]
fn every_step_is_in_a_sequence_and_survives_its_text() {
    let sequences = [&super::SHORT_SEQUENCES[..], &super::LONG_SEQUENCES].concat();
    let steps = parse_sequence(&sequences.join(",")).unwrap();
    assert_eq!(parse_sequence(&format_sequence(&steps)).unwrap(), steps);
    assert!(VARIANTS.iter().all(|row| steps.iter().any(|step| step.variant == row.0)));
    for invalid in ["dance", "restore:keys=z", "restore:kill=command", "restore:speed=1"] {
        assert!(parse_sequence(invalid).is_err(), "{invalid}");
    }
}
