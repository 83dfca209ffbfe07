//! [`World`]: two clusters, their backups and followers, and the checks that follow every step.
//!
//! The actions are in the submodules. Each states from the manual whether its command must succeed, and what it must leave.

mod archive;
mod backups;
mod data;
mod disasters;
mod execute;
mod log;
mod standby;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use archive::Archive;
use backups::Backup;
use base::{MonoTime, Ts};
use client::KeyRange;
use proto::jobs::FOLLOWERS;
use standby::Standby;

use super::command::Follower;
use super::mirror::Mirror;
use super::operator::Operator;
use super::site::Site;
use super::step::{Kill, Step, Variant, ZONES};
use super::term::Term;
use super::writer::Writer;
use super::{KINDS, SEED, Scenario};
use crate::chaos::model::Kind;
use history::timeline::{View, Window};

/// The file that lists a world's steps and commands.
pub const JOURNAL: &str = "journal.log";
/// Enough to include a transaction that starts after the wait does.
const WRITES_PER_STEP: u64 = 4;
/// The snapshots of this many half steps are read after each step.
const HALF_STEPS_READ: usize = 5;
/// The deadline of a read that may fail.
const DOUBTFUL_READ_DEADLINE: Duration = Duration::from_secs(2);

/// The clients and followers are declared first, so that they end before their clusters.
pub struct World {
    writer: Writer,
    mirrors: [Mirror; 2],
    /// One for each term. The last one is the primary's.
    archives: Vec<Archive>,
    standby: Option<Standby>,
    /// Those that still exist, oldest first.
    backups: Vec<Backup>,
    primary: Site,
    spare: Site,
    /// The current step's kill, until it is done.
    kill: Option<Kill>,
    dir: PathBuf,
    names_used: u64,
    journal: File,
    started: MonoTime,
}

impl Scenario for World {
    fn start(dir: &Path) -> Result<World> {
        let (journal, started) = (File::create(dir.join(JOURNAL))?, MonoTime::now());
        let (primary, spare) = (Site::start("east", dir)?, Site::start("west", dir)?);
        let term = Term::start(primary.clients.clone(), 0)?;
        let mut world = World {
            writer: Writer::start(&term, SEED),
            mirrors: KINDS.map(Mirror::new),
            archives: vec![Archive::new(&term, &primary, dir, 0)?],
            standby: None,
            backups: Vec::new(),
            primary,
            spare,
            kill: None,
            dir: dir.to_owned(),
            names_used: 0,
            journal,
            started,
        };
        world.on_break("", Window::up_to(term.now()?));
        world.check()?;
        Ok(world)
    }

    fn perform(&mut self, step: Step) -> Result<()> {
        let now = self.term().now()?;
        self.note(&format!("STEP {step:?} (the primary is {}, at {now})", self.primary.name));
        self.kill = step.kill;
        let outcome = self.act(step).and_then(|()| self.check());
        // A server that has exited explains any other error.
        let outcome = self.check_servers().and(outcome);
        outcome.with_context(|| format!("step {step:?}"))
    }
}

impl World {
    fn act(&mut self, step: Step) -> Result<()> {
        use Variant::*;
        match step.variant {
            BackupFull | BackupIncremental | BackupStandby => self.back_up(step),
            Follow | FollowStop | FollowKill => self.follow(step),
            Restore | RestoreAllowEmpty => self.restore_backup(step),
            RestoreTs | RestoreClock | RestoreLatest => self.restore_time(step),
            FlashbackTs | FlashbackClock => self.flash_back(step),
            DeleteRaw | DeleteAtomic | DeleteTxn | DestroyTxn => self.delete_range(step),
            ImportRaw | ImportTxn => self.import(step),
            FoundPd | RecoverPd => self.recover_pd(step),
            RecoverOnline | RecoverOffline => self.recover_regions(step),
            LoseBackups | Remount | RollBack | MakeHole => self.damage_backups(step),
            Prune | PruneLink => self.prune(step),
            Standby | StandbyStop | StandbyKill | StandbyReverse | StandbyForget => self.manage_standby(step),
            SwitchOver | FailOver => self.promote(step),
            _ => bail!("{step:?} requires a world with tenants"),
        }
    }

    fn check(&mut self) -> Result<()> {
        self.kill_if_pending()?;
        let term = self.term();
        // This comes before the writer can overwrite a wrong value.
        for kind in KINDS {
            let (found, view) = term.read(kind, "")?;
            term.check(view, &found).context("the primary has wrong data")?;
        }
        let mut unfinished = self.primary.jobs()?.unfinished;
        unfinished.retain(|job| !FOLLOWERS.contains(&job.kind.as_str()));
        ensure!(unfinished.is_empty(), "the step has left unfinished jobs: {unfinished:?}");
        term.resume_writer();
        self.followers().into_iter().try_for_each(Follower::supervise)?;
        self.writer.wait_for(WRITES_PER_STEP)?;
        self.check_watches(&term)?;
        term.mark()?;
        for half_steps in 1..=HALF_STEPS_READ {
            let ts = term.clock.lock().past(half_steps).ts;
            ZONES.into_iter().try_for_each(|zone| check_snapshot(&term, zone, ts))?;
        }
        Ok(())
    }

    fn check_watches(&mut self, term: &Term) -> Result<()> {
        let (goal, mut errors) = (term.now()?, Vec::<String>::new());
        for mirror in &mut self.mirrors {
            errors.extend(mirror.catch_up(term, goal)?);
        }
        errors.dedup();
        for error in errors {
            self.note(&error);
        }
        Ok(())
    }

    fn check_servers(&mut self) -> Result<()> {
        for site in [&mut self.primary, &mut self.spare] {
            if site.is_running() {
                let name = site.name;
                site.node().check_alive().with_context(|| format!("the server of {name}"))?;
            }
        }
        Ok(())
    }

    fn term(&self) -> Arc<Term> {
        self.archives[self.current()].term.clone()
    }

    /// The index of the primary's archive.
    fn current(&self) -> usize {
        self.archives.len() - 1
    }

    fn latest_log(&self) -> Result<usize> {
        self.archives
            .iter()
            .rposition(|archive| archive.has_log)
            .context("there is no log")
    }

    fn latest_used_archive(&self) -> Result<usize> {
        let is_used = |archive: &Archive| archive.has_log || archive.has_backups;
        self.archives.iter().rposition(is_used).context("there are no backups")
    }

    fn followers(&mut self) -> Vec<&mut Follower> {
        let of_standby = self.standby.iter_mut().flat_map(|standby| standby.followers.iter_mut());
        let of_logs = self.archives.iter_mut().map(|archive| &mut archive.follower);
        of_logs.chain(of_standby).collect()
    }

    /// Notes that the primary may no longer read these keys at these times, and that its log may get a gap.
    fn on_break(&mut self, prefix: &'static str, window: Window) {
        let current = self.current();
        let archive = &mut self.archives[current];
        archive.term.timeline.lock().add_break(prefix, window);
        archive.promised = None;
    }

    fn new_name(&mut self, stem: &str) -> String {
        self.names_used += 1;
        format!("{stem}-{}", self.names_used)
    }

    fn new_path(&mut self, stem: &str) -> String {
        let name = self.new_name(stem);
        self.dir.join(name).display().to_string()
    }

    fn note(&self, text: &str) {
        let seconds = MonoTime::now().since(self.started).as_secs_f64();
        writeln!(&self.journal, "{seconds:8.2} s  {text}").expect("the journal is writable");
    }
}

/// A snapshot read returns the state of its time. It may fail only if a break has made that time unreadable.
fn check_snapshot(term: &Term, zone: &'static str, ts: Ts) -> Result<()> {
    let is_broken = term.timeline.lock().is_broken(zone, Window::at(ts));
    let found = if is_broken {
        let clients = term.clients.with_deadline(DOUBTFUL_READ_DEADLINE);
        let Ok(found) = clients.scan(Kind::Txn, KeyRange::prefix(zone), ts) else {
            return Ok(());
        };
        found
    } else {
        let what = format!("the keys {zone:?} are readable at {ts}, which no break concerns");
        term.until(&what, || term.clients.scan(Kind::Txn, KeyRange::prefix(zone), ts))?
    };
    let checked = term.check(View::new(Kind::Txn, zone, Window::at(ts)), &found);
    checked.context("a snapshot read of a past time has returned wrong data")
}
