//! [`Step`]: one action of the operator with its arguments.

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    // The following ones need a world with tenants.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Command,
    /// The command, and a few seconds later the followers, which stay stopped.
    Tools,
    Primary,
    Spare,
}

/// SIGKILL, some time after the start of a command. If the step's commands end sooner, it follows them.
#[derive(Clone, Copy, Debug)]
pub struct Kill {
    pub victim: Victim,
    pub after_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub variant: Variant,
    /// One of [`ZONES`], or empty for all keys.
    pub prefix: &'static str,
    /// How far to go back: in backups for a restore, and in half steps for a time. It also lengthens a prune's `--keep`,
    /// and selects how an agent is killed or paused.
    pub back: usize,
    pub kill: Option<Kill>,
}

impl Step {
    pub fn of(variant: Variant) -> Step {
        Step {
            variant,
            prefix: "",
            back: 0,
            kill: None,
        }
    }

    pub fn keys(self, prefix: &'static str) -> Step {
        Step { prefix, ..self }
    }

    pub fn back(self, back: usize) -> Step {
        Step { back, ..self }
    }

    pub fn kill(self, victim: Victim, after_ms: u64) -> Step {
        let kill = Some(Kill { victim, after_ms });
        Step { kill, ..self }
    }

    /// The flag that selects the step's keys, with a space before it.
    pub fn selection(self) -> String {
        if self.prefix.is_empty() {
            String::new()
        } else {
            format!(" --prefix {}", self.prefix)
        }
    }
}

/// Returns the keys with this prefix. Raw and transactional data use the same ones.
pub fn keys(prefix: &str) -> Vec<String> {
    let zones = ZONES.into_iter().filter(|zone| zone.starts_with(prefix));
    let keys_of = |zone: &'static str| (0..KEYS_PER_ZONE).map(move |number| format!("{zone}{number}"));
    zones.flat_map(keys_of).collect()
}
