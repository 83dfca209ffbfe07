//! [`Step`]: one action of the operator with its arguments, and its text for replays. It is pure.
//!
//! A sequence looks like `backup,import-txn:keys=b,restore:keys=b:back=1:kill=command@200`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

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

/// A random world starts with these, so that most actions meet a log, a backup and a standby.
pub const PRELUDE: [Action; 3] = [Action::Follow, Action::Backup, Action::Standby];

/// The kind of a world. Each has its own actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// API V1, without TLS.
    Plain,
    Tenants,
}

/// The unit of coverage.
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

/// A variant, its name, its action, and its weight among the variants of that action.
type Row = (Variant, &'static str, Action, usize);

/// The rows of an action are adjacent, and the first is its plain form.
static VARIANTS: [Row; 64] = [
    (Variant::BackupFull, "backup", Action::Backup, 1),
    (Variant::BackupIncremental, "backup-incremental", Action::Backup, 1),
    (Variant::BackupStandby, "backup-standby", Action::Backup, 1),
    (Variant::Follow, "follow", Action::Follow, 3),
    (Variant::FollowStop, "follow-stop", Action::Follow, 1),
    (Variant::FollowKill, "follow-kill", Action::Follow, 1),
    (Variant::Restore, "restore", Action::Restore, 2),
    (Variant::RestoreAllowEmpty, "restore-allow-empty", Action::Restore, 1),
    (Variant::RestoreTs, "restore-ts", Action::RestoreTime, 1),
    (Variant::RestoreClock, "restore-clock", Action::RestoreTime, 1),
    (Variant::RestoreLatest, "restore-latest", Action::RestoreTime, 1),
    (Variant::FlashbackTs, "flashback-ts", Action::Flashback, 1),
    (Variant::FlashbackClock, "flashback-clock", Action::Flashback, 1),
    (Variant::DeleteRaw, "delete-raw", Action::DeleteRange, 1),
    (Variant::DeleteAtomic, "delete-atomic", Action::DeleteRange, 1),
    (Variant::DeleteTxn, "delete-txn", Action::DeleteRange, 1),
    (Variant::DestroyTxn, "destroy-txn", Action::DeleteRange, 1),
    (Variant::ImportRaw, "import-raw", Action::Import, 1),
    (Variant::ImportTxn, "import-txn", Action::Import, 1),
    (Variant::FoundPd, "found-pd", Action::RecoverPd, 1),
    (Variant::RecoverPd, "recover-pd", Action::RecoverPd, 1),
    (Variant::RecoverOnline, "recover-online", Action::RecoverRegions, 1),
    (Variant::RecoverOffline, "recover-offline", Action::RecoverRegions, 1),
    (Variant::LoseBackups, "lose-backups", Action::DamageBackups, 1),
    (Variant::Remount, "remount", Action::DamageBackups, 1),
    (Variant::RollBack, "roll-back", Action::DamageBackups, 1),
    (Variant::MakeHole, "make-hole", Action::DamageBackups, 1),
    (Variant::Prune, "prune", Action::Prune, 1),
    (Variant::PruneLink, "prune-link", Action::Prune, 1),
    (Variant::Standby, "standby", Action::Standby, 4),
    (Variant::StandbyStop, "standby-stop", Action::Standby, 1),
    (Variant::StandbyKill, "standby-kill", Action::Standby, 1),
    (Variant::StandbyReverse, "standby-reverse", Action::Standby, 1),
    (Variant::StandbyForget, "standby-forget", Action::Standby, 1),
    (Variant::SwitchOver, "switch-over", Action::Promote, 1),
    (Variant::FailOver, "fail-over", Action::Promote, 1),
    (Variant::CreateKeyspace, "create-keyspace", Action::Keyspaces, 1),
    (Variant::RemoveKeyspace, "remove-keyspace", Action::Keyspaces, 1),
    (Variant::RemoveDuringBackup, "remove-during-backup", Action::Keyspaces, 1),
    (Variant::DisableKeyspace, "disable-keyspace", Action::Keyspaces, 1),
    (Variant::ToggleGrant, "toggle-grant", Action::Access, 1),
    (Variant::SetQuota, "set-quota", Action::Access, 1),
    (Variant::BackupCluster, "backup-cluster", Action::TenantBackup, 1),
    (Variant::BackupKeyspace, "backup-keyspace", Action::TenantBackup, 1),
    (Variant::PruneTenants, "prune-tenants", Action::TenantBackup, 1),
    (Variant::KeyspaceToLatest, "keyspace-to-latest", Action::TenantRestore, 1),
    (Variant::KeyspaceToTs, "keyspace-to-ts", Action::TenantRestore, 1),
    (Variant::KeyspaceToBackup, "keyspace-to-backup", Action::TenantRestore, 1),
    (Variant::RestoreExpired, "restore-expired", Action::TenantRestore, 1),
    (Variant::Trial, "trial", Action::Trial, 1),
    (Variant::AbandonTrial, "abandon-trial", Action::Trial, 1),
    (Variant::ClusterFromLog, "cluster-from-log", Action::NewCluster, 1),
    (Variant::ClusterFromBackup, "cluster-from-backup", Action::NewCluster, 1),
    (Variant::MoveIn, "move-in", Action::Move, 2),
    (Variant::FinishMove, "finish-move", Action::Move, 1),
    (Variant::StandbyAll, "standby-all", Action::ClusterStandby, 1),
    (Variant::StandbyAgentKill, "standby-agent-kill", Action::ClusterStandby, 1),
    (Variant::StandbyAgentPause, "standby-agent-pause", Action::ClusterStandby, 1),
    (Variant::SwitchAll, "switch-all", Action::ClusterStandby, 1),
    (Variant::FailAll, "fail-all", Action::ClusterStandby, 1),
    (Variant::Agents, "agents", Action::Agents, 1),
    (Variant::AgentKill, "agent-kill", Action::Agents, 3),
    (Variant::AgentPause, "agent-pause", Action::Agents, 3),
    (Variant::AgentWindows, "agent-windows", Action::Agents, 1),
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

    pub fn all(setting: Setting) -> Vec<Action> {
        let mut actions = Vec::from_iter(VARIANTS.iter().map(|row| row.2));
        actions.dedup();
        actions.retain(|action| action.setting() == setting);
        actions
    }
}

impl Step {
    pub fn plain(action: Action) -> Step {
        let first = VARIANTS.iter().find(|row| row.2 == action);
        Step::of(first.expect("every action has a variant").0)
    }

    pub fn draw(action: Action, random: &mut StdRng) -> Step {
        use Action::{Backup, DeleteRange, Flashback, Import, Prune, Restore, RestoreTime};
        let rows = VARIANTS.iter().filter(|row| row.2 == action);
        let variants = Vec::from_iter(rows.flat_map(|row| std::iter::repeat_n(row.0, row.3)));
        let mut step = Step::of(*variants.choose(random).expect("every action has a variant"));
        if matches!(action, Backup | Restore | RestoreTime | Flashback | DeleteRange | Import) && random.random_ratio(3, 5) {
            step.prefix = ZONES[random.random_range(0..ZONES.len())];
        }
        if matches!(action, Restore | RestoreTime | Flashback | Prune) {
            step.back = random.random_range(0..8_usize).min(random.random_range(0..8_usize));
        }
        if action.setting() == Setting::Tenants {
            (step.back, step.tenant) = (random.random_range(0..8), random.random_range(0..6));
        }
        step.kill = random.random_ratio(1, 3).then(|| Kill::draw(random));
        step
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

impl Kill {
    /// Commands take between some tens of milliseconds and seconds, so the delay is drawn on a logarithmic scale.
    fn draw(random: &mut StdRng) -> Kill {
        let victims = [Victim::Command, Victim::Primary];
        let victims = Vec::from_iter(VICTIMS.iter().map(|(victim, _)| *victim).chain(victims));
        let shortest = 25_u64 << random.random_range(0..6_u32);
        Kill {
            victim: victims[random.random_range(0..victims.len())],
            after_ms: random.random_range(shortest..2 * shortest),
        }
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
fn every_step_survives_its_text() {
    let mut random = <StdRng as rand::SeedableRng>::seed_from_u64(1);
    let actions = [Setting::Plain, Setting::Tenants]
        .map(Action::all)
        .concat()
        .into_iter()
        .cycle()
        .take(2000);
    let steps = Vec::from_iter(actions.map(|action| Step::draw(action, &mut random)));
    assert_eq!(parse_sequence(&format_sequence(&steps)).unwrap(), steps);
    assert!(VARIANTS.iter().all(|row| steps.iter().any(|step| step.variant == row.0)));
    for invalid in ["dance", "restore:keys=z", "restore:kill=command", "restore:speed=1"] {
        assert!(parse_sequence(invalid).is_err(), "{invalid}");
    }
}
