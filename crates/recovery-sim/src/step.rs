//! [`Step`]: one action of the operator with its arguments, and its text for replays. It is pure.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::bucket::Trouble;

/// The prefixes of the keys. On API V2, each is in a keyspace of its own.
pub const ZONES: [&str; 2] = ["a", "b"];
/// The directories below the destination. A schedule has the name of its directory.
pub const DIRECTORIES: [&str; 2] = ["one", "two"];
/// The value of [`Step::on`] that selects the standby of the standby.
pub const ON_CHAINED: usize = 3;
/// The values of [`Step::pick`] are below this.
pub const PICKS: usize = 8;

/// A sequence starts with one of these, so that its other steps have something to work on.
const OPENINGS: &[Action] = &[Action::Follow, Action::Schedule, Action::Backup, Action::Standby];
const FAULTS: [(Fault, &str); 5] = [
    (Fault::Kill, "kill"),
    (Fault::Abandon, "abandon"),
    (Fault::Lose, "lose"),
    (Fault::Stall, "stall"),
    (Fault::Pause, "pause"),
];

struct Row {
    action: Action,
    name: &'static str,
    weight: u32,
    /// About how many messages its command sends and receives. Zero if it cannot be interrupted.
    messages: u32,
}

macro_rules! actions {
    ($($(#[$doc:meta])* $action:ident = ($name:literal, $weight:literal, $messages:literal),)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Action {
            $($(#[$doc])* $action,)*
        }

        const ROWS: &[Row] = &[$(Row { action: Action::$action, name: $name, weight: $weight, messages: $messages },)*];
    };
}

actions! {
    Wait = ("wait", 3, 0),
    Split = ("split", 1, 0),
    /// Crashes all servers of a cluster.
    Restart = ("restart", 1, 0),
    /// Finishes the upgrade of all clusters.
    Upgrade = ("upgrade", 2, 0),
    Gc = ("gc", 2, 0),
    /// Deletes raw keys, or destroys transactional ones with their history.
    DeleteRange = ("delete-range", 2, 0),
    /// Writes the first raw key and then the last one, both transactional ones together, and an etcd key.
    Write = ("write", 3, 0),
    /// A client dies at one step of a commit across regions, and leaves its locks.
    Die = ("die", 4, 0),
    /// The holder of a lock releases it, and another client acquires it.
    Lock = ("lock", 3, 0),
    /// Starts a copy of a cluster's disks that cannot know that it is one.
    Clone = ("clone", 3, 0),
    /// Starts a copy at new addresses.
    Move = ("move", 2, 0),
    Claim = ("claim", 2, 50),
    Backup = ("backup", 5, 100),
    Increment = ("increment", 3, 100),
    /// A backup whose location is the directory itself.
    Stray = ("stray", 1, 100),
    Prune = ("prune", 4, 80),
    /// Restores the latest point into throwaway nodes, and compares it with the cluster.
    Rehearse = ("rehearse", 2, 300),
    /// `backup copy`.
    CopyBackups = ("copy-backups", 2, 120),
    Follow = ("follow", 5, 400),
    StopFollower = ("stop-follower", 2, 80),
    KillFollower = ("kill-follower", 1, 0),
    /// Creates or resumes a schedule, and waits for a backup.
    Schedule = ("schedule", 5, 600),
    PauseSchedule = ("pause-schedule", 1, 20),
    RemoveSchedule = ("remove-schedule", 1, 40),
    KillAgent = ("kill-agent", 2, 0),
    /// Restores a backup by its name.
    Restore = ("restore", 4, 250),
    RestoreTs = ("restore-ts", 3, 350),
    RestoreClock = ("restore-clock", 2, 350),
    RestoreLatest = ("restore-latest", 4, 350),
    /// Restores a zone of a backup under a longer prefix. On API V2, that is in a keyspace of its own.
    RestoreTrial = ("restore-trial", 2, 250),
    Flashback = ("flashback", 3, 120),
    /// Starts or resumes a standby. After a promotion, it runs in the other direction.
    Standby = ("standby", 3, 500),
    /// Starts or resumes a standby of the standby.
    Chain = ("chain", 2, 500),
    StopStandby = ("stop-standby", 1, 100),
    SwitchOver = ("switch-over", 4, 600),
    /// Opens the source of an abandoned switchover again.
    GiveUp = ("give-up", 1, 0),
    FailOver = ("fail-over", 3, 250),
    /// Does what the status advises.
    Advice = ("advice", 2, 500),
    /// Changes a grant, a quota or the state of a keyspace.
    Tenant = ("tenant", 4, 12),
    RevokeCertificate = ("revoke-certificate", 2, 12),
    /// Creates a keyspace with data.
    AddKeyspace = ("add-keyspace", 2, 0),
    /// Disables, archives and removes that keyspace.
    RemoveKeyspace = ("remove-keyspace", 2, 20),
    /// Removes that keyspace with a grace period, and brings it back.
    Undelete = ("undelete", 2, 20),
    /// The storage fails, throttles or keeps its objects immutable for a while.
    Outage = ("outage", 1, 0),
    LoseFile = ("lose-file", 1, 0),
    CorruptFile = ("corrupt-file", 1, 0),
    /// A lifecycle rule moves a backup to an archive tier.
    ArchiveBackup = ("archive-backup", 1, 0),
    /// Deletes all backups of a directory, but not its log.
    LoseBackups = ("lose-backups", 1, 0),
    LoseDirectory = ("lose-directory", 1, 0),
    /// A directory returns to the files that it had a moment ago.
    RollBack = ("roll-back", 1, 0),
    /// Lists a directory, and a little later copies the listed files that still exist.
    CopyFiles = ("copy-files", 1, 0),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kills the command, which the operator repeats.
    Kill,
    /// Kills the command, and the operator goes on to the next step.
    Abandon,
    /// Loses the message.
    Lose,
    /// Pauses the command until its lease has expired.
    Stall,
    /// Pauses the command during the next step.
    Pause,
}

/// A fault at a request before it has an effect, or at a response after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interruption {
    pub fault: Fault,
    /// How many messages pass first.
    pub at: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    /// 0 is the first cluster, 1 an unrelated one or its standby, 2 the latest copy, and 3 the standby of the standby.
    pub on: usize,
    /// An index of `DIRECTORIES`.
    pub dir: usize,
    /// One of `ZONES`, or empty for all keys.
    pub keys: &'static str,
    /// Selects among the action's variants, such as how far back a restore goes.
    pub pick: usize,
    pub interruption: Option<Interruption>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence(pub Vec<Step>);

impl Action {
    pub fn all() -> impl Iterator<Item = Action> {
        ROWS.iter().map(|row| row.action)
    }

    pub fn can_be_interrupted(self) -> bool {
        ROWS[self as usize].messages > 0
    }

    /// How many consecutive picks make it do different things, if it cannot be interrupted.
    pub fn variants(self) -> usize {
        match self {
            Action::Die | Action::LoseFile | Action::CorruptFile => PICKS,
            Action::Outage => Trouble::ALL.len(),
            Action::DeleteRange => 2,
            _ => 1,
        }
    }

    /// Returns true for a restore or a flashback.
    pub fn replaces_keys(self) -> bool {
        (Action::Restore as usize..=Action::Flashback as usize).contains(&(self as usize))
    }

    pub fn is_of_standby(self) -> bool {
        (Action::Standby as usize..=Action::Advice as usize).contains(&(self as usize))
    }

    /// Returns true if a log's follower may stop or fail because of it.
    pub fn may_stop_log(self) -> bool {
        use Action::*;
        let stops = matches!(self, StopFollower | KillFollower | PauseSchedule | RemoveSchedule | KillAgent);
        stops || self.is_of_standby() || matches!(self, Restart | Outage | Clone | Move | Claim)
    }

    pub fn name(self) -> &'static str {
        ROWS[self as usize].name
    }
}

impl Step {
    pub fn plain(action: Action) -> Step {
        Step {
            action,
            on: 0,
            dir: 0,
            keys: "",
            pick: 0,
            interruption: None,
        }
    }

    fn draw(action: Action, random: &mut SmallRng) -> Step {
        let messages = ROWS[action as usize].messages;
        let (any, _) = one_of(&FAULTS, random);
        Step {
            action,
            on: one_of(&[0, 0, 0, 1, 2, 2, ON_CHAINED], random),
            dir: random.random_ratio(1, 6).into(),
            keys: one_of(&["", "", "", ZONES[0], ZONES[1]], random),
            pick: random.random_range(0..PICKS),
            interruption: (messages > 0 && random.random_ratio(1, 2)).then(|| Interruption {
                fault: one_of(&[any, any, Fault::Pause], random),
                at: random.random_range(0..messages),
            }),
        }
    }
}

impl Sequence {
    /// Each sequence uses only some of the actions, so that those meet each other often.
    pub fn draw(seed: u64) -> Sequence {
        let random = &mut SmallRng::seed_from_u64(seed);
        let opening = Step::draw(one_of(OPENINGS, random), random);
        // A standby doubles the cost of a sequence.
        let may_have_standby = opening.action == Action::Standby || random.random_ratio(1, 5);
        let allowed = ROWS.iter().filter(|row| may_have_standby || !row.action.is_of_standby());
        let rows = Vec::from_iter(allowed.filter(|row| row.action == opening.action || random.random_ratio(1, 2)));
        let mut steps = vec![Step {
            on: 0,
            dir: 0,
            ..opening
        }];
        for _ in 0..random.random_range(2..7) {
            let row = rows
                .choose_weighted(random, |row| row.weight)
                .expect("the opening has a weight");
            steps.push(Step::draw(row.action, random));
        }
        Sequence(steps)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(FAULTS[*self as usize].1)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.action.name())?;
        for (name, number) in [("on", self.on), ("dir", self.dir), ("pick", self.pick)] {
            if number > 0 {
                write!(f, ":{name}={number}")?;
            }
        }
        if !self.keys.is_empty() {
            write!(f, ":keys={}", self.keys)?;
        }
        self.interruption
            .map_or(Ok(()), |Interruption { fault, at }| write!(f, ":{fault}@{at}"))
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Step::to_string)).join(","))
    }
}

impl FromStr for Action {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Action> {
        let action = ROWS.iter().find(|row| row.name == name).map(|row| row.action);
        action.with_context(|| format!("expected one of {:?}", Vec::from_iter(ROWS.iter().map(|row| row.name))))
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Step> {
        let mut parts = text.split(':');
        let mut step = Step::plain(parts.next().unwrap_or_default().parse()?);
        for part in parts {
            match (part.split_once('='), part.split_once('@')) {
                (Some(("on", on @ ("0" | "1" | "2" | "3"))), _) => step.on = on.parse()?,
                (Some(("dir", dir @ ("0" | "1"))), _) => step.dir = dir.parse()?,
                (Some(("pick", pick)), _) => step.pick = pick.parse()?,
                (Some(("keys", keys)), _) => step.keys = ZONES.into_iter().find(|zone| *zone == keys).context("unknown keys")?,
                (_, Some((name, at))) => {
                    let (fault, _) = FAULTS.into_iter().find(|row| row.1 == name).context("unknown fault")?;
                    step.interruption = Some(Interruption { fault, at: at.parse()? });
                }
                _ => bail!("expected on=0|1|2|3, dir=0|1, pick=N, keys=a|b or FAULT@N instead of {part:?}"),
            }
        }
        Ok(step)
    }
}

impl FromStr for Sequence {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Sequence> {
        let parse = |step: &str| step.parse().with_context(|| format!("invalid step {step:?}"));
        text.split(',').map(parse).collect::<Result<_>>().map(Sequence)
    }
}

fn one_of<T: Copy>(choices: &[T], random: &mut SmallRng) -> T {
    *choices.choose(random).expect("there is a choice")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_action_is_drawn_and_survives_its_text() {
        let all = Sequence((0..400).flat_map(|seed| Sequence::draw(seed).0).collect());
        assert_eq!(all.to_string().parse::<Sequence>().unwrap(), all);
        assert!(ROWS.iter().all(|row| all.0.iter().any(|step| step.action == row.action)));
        for invalid in ["dance", "restore:keys=z", "restore:kill", "restore:dir=2", "restore:dance@1"] {
            assert!(invalid.parse::<Sequence>().is_err(), "{invalid}");
        }
    }
}
