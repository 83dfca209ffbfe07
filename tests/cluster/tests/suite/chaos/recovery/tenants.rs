//! [`World`]: a cluster with several tenants, its log and its standby, and the checks that follow every step.
//!
//! Each [`Tenant`] has a keyspace, a certificate, a writer and a timeline. After every step, and in every copy, each one must read
//! its own state and be denied the others'. The log must also keep each tenant's window, whatever was done to another keyspace.

mod agents;
mod backups;
mod crew;
mod keyspaces;
mod sessions;
mod standby;
mod tenant;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use base::{MonoTime, Ts};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tls::authority::{Authority, Files};

use self::backups::Archive;
use self::crew::Crew;
use self::standby::{Move, Standby};
use self::tenant::{AUDITOR, Tenant};
use super::command::Follower;
use super::operator::{Expect, Operator, crash};
use super::site::{ADMIN, NODE, Site};
use super::step::{Kill, Step, Variant, Victim};
use super::world::JOURNAL;
use super::{SEED, Scenario, retry, wait};

const TENANTS_MIN: usize = 2;
const TENANTS_MAX: usize = 3;
/// The keyspace of trial restores. No tenant has a grant for it.
const TRIAL: &str = "trial";

/// The clients and followers are declared first, so that they end before their clusters.
pub struct World {
    tenants: Vec<Tenant>,
    /// Those that this primary has had, each with a time before its removal.
    removed: Vec<(Tenant, Ts)>,
    /// The keyspaces that a backup may have found disabled.
    once_disabled: Vec<String>,
    /// They run the primary's backup schedule.
    agents: Option<Crew>,
    archive: Archive,
    moving: Option<Move>,
    standby: Option<Standby>,
    primary: Site,
    spare: Site,
    /// The spare cluster has writes that a failover has lost.
    has_failed_over: bool,
    /// A new cluster, while a restore into it is checked.
    scratch: Option<Site>,
    kill: Option<Kill>,
    authority: Authority,
    dir: PathBuf,
    names_used: u64,
    random: StdRng,
    journal: File,
    started: MonoTime,
}

#[derive(Clone, Copy)]
pub enum On {
    Primary,
    Spare,
    Scratch,
}

impl World {
    fn act(&mut self, step: Step) -> Result<()> {
        // The other tenants must not be affected.
        let index = 0;
        match step.variant {
            Variant::CreateKeyspace if self.tenants.len() < TENANTS_MAX => self.add_tenant(),
            Variant::CreateKeyspace | Variant::RemoveKeyspace => self.remove_tenant(index),
            Variant::RemoveDuringBackup => self.remove_during_backup(index),
            Variant::DisableKeyspace => self.disable_for_a_while(index),
            Variant::ToggleGrant => self.toggle_grant(index),
            Variant::SetQuota => self.set_quota(index, step.back as u64),
            Variant::BackupCluster => self.back_up(None).map(drop),
            Variant::BackupKeyspace => self.back_up(Some(index)).map(drop),
            Variant::PruneTenants => self.prune(step),
            Variant::RestoreExpired => self.restore_expired(index, step),
            Variant::KeyspaceToLatest | Variant::KeyspaceToTs | Variant::KeyspaceToBackup => self.restore_in_place(index, step),
            Variant::Trial => self.try_restore(index, step),
            Variant::AbandonTrial => self.abandon_trial(index),
            Variant::ClusterFromLog | Variant::ClusterFromBackup => self.restore_cluster(index, step),
            Variant::MoveIn => self.move_in(index),
            Variant::FinishMove => self.move_in(index).and_then(|()| self.finish_move()),
            Variant::StandbyAll => self.check_standby(),
            Variant::StandbyAgentKill | Variant::StandbyAgentPause => self.disturb_standby_agent(step),
            Variant::SwitchAll => self.switch_over(),
            Variant::FailAll => self.fail_over(),
            Variant::Agents | Variant::AgentKill | Variant::AgentPause | Variant::AgentWindows => self.manage_agents(step),
            _ => bail!("{step:?} requires a world without tenants"),
        }
    }

    fn check(&mut self) -> Result<()> {
        self.kill_if_pending()?;
        self.supervise()?;
        while self.tenants.len() < TENANTS_MIN {
            self.add_tenant()?;
        }
        for index in 0..self.tenants.len() {
            let tenant = &self.tenants[index];
            let checked = tenant.check_present().and_then(|()| self.check_access(&self.primary, tenant));
            checked.with_context(|| format!("keyspace {} of the primary", tenant.name))?;
            self.tenants[index].write(&mut self.random)?;
        }
        self.catch_up_log().map(drop)
    }

    /// Checks that a cluster has the present grants and the quota of a tenant's keyspace.
    fn check_access(&self, site: &Site, tenant: &Tenant) -> Result<()> {
        tenant.check_isolation(site, &self.tenants)?;
        tenant.check_policy(site)
    }

    fn followers(&mut self) -> impl Iterator<Item = &mut Follower> {
        let of_move = self.moving.as_mut().map(|moving| &mut moving.follower);
        [
            Some(&mut self.archive.follower),
            of_move,
            self.standby.as_mut().and_then(Standby::follower),
        ]
        .into_iter()
        .flatten()
    }

    fn supervise(&mut self) -> Result<()> {
        self.followers().try_for_each(Follower::start)
    }

    /// Executes a command on the primary that must succeed. See [`Operator::execute`] for `done`.
    fn must(&mut self, line: &str, done: Option<&str>) -> Result<()> {
        self.execute(On::Primary, line, Expect::Success, done).map(drop)
    }

    fn now(&self) -> Result<Ts> {
        retry("PD issues a timestamp", || Ok(wait(self.primary.clients.txn.timestamp())?))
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

impl Scenario for World {
    fn start(dir: &Path) -> Result<World> {
        let (journal, authority) = (File::create(dir.join(JOURNAL))?, Authority::new("recovery"));
        for name in [NODE, ADMIN, AUDITOR] {
            Files::new(dir, name).write(&[&authority], &authority.issue(name))?;
        }
        let primary = Site::start_empty("east", dir, Some(dir))?;
        let mut world = World {
            tenants: Vec::new(),
            removed: Vec::new(),
            once_disabled: Vec::new(),
            agents: None,
            archive: Archive::new(&primary, dir.join("backups").display().to_string())?,
            moving: None,
            standby: None,
            primary,
            spare: Site::start_empty("west", dir, Some(dir))?,
            has_failed_over: false,
            scratch: None,
            kill: None,
            authority,
            dir: dir.to_owned(),
            names_used: 0,
            random: StdRng::seed_from_u64(SEED),
            journal,
            started: MonoTime::now(),
        };
        world.create_keyspace(TRIAL)?;
        world.check()?;
        Ok(world)
    }

    fn perform(&mut self, step: Step) -> Result<()> {
        self.note(&format!(
            "STEP {step:?} (the primary is {}, at {})",
            self.primary.name,
            self.now()?
        ));
        self.kill = step.kill;
        let outcome = self.act(step).and_then(|()| self.check());
        // A server that has exited explains any other error.
        let mut running = [&mut self.primary, &mut self.spare]
            .into_iter()
            .filter(|site| site.is_running());
        running
            .try_for_each(|site| site.node().check_alive())
            .and(outcome)
            .with_context(|| format!("step {step:?}"))
    }

    fn finish(&mut self) -> Result<()> {
        self.finish_agents()
    }
}

impl Operator for World {
    type On = On;

    fn site(&self, on: On) -> &Site {
        match on {
            On::Primary => &self.primary,
            On::Spare => &self.spare,
            On::Scratch => self.scratch.as_ref().expect("the step has started it"),
        }
    }

    /// A switchover needs its follower, so the followers start again at once.
    fn kill_others(&mut self, victim: Victim) -> Result<()> {
        match victim {
            Victim::Command => {}
            Victim::Tools => {
                self.followers().for_each(Follower::kill);
                self.agents.iter().for_each(Crew::kill_workers);
                if let Some(Standby::Schedule(crew)) = &self.standby {
                    crew.kill_workers();
                }
            }
            Victim::Primary => crash(&mut self.primary)?,
            Victim::Spare => crash(self.scratch.as_mut().unwrap_or(&mut self.spare))?,
        }
        self.on_repetition()
    }

    fn on_repetition(&mut self) -> Result<()> {
        self.followers().try_for_each(Follower::supervise)
    }

    fn pending_kill(&mut self) -> &mut Option<Kill> {
        &mut self.kill
    }

    fn record_line(&self, text: &str) {
        self.note(text);
    }
}
