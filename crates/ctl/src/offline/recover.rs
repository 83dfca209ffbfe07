//! `offline unsafe-recover`: regions that have lost a majority of their voters continue from one surviving replica. Also the
//! manual repairs for regions that this cannot recover.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use base::{RegionId, StoreId};
use net::random_id;
use proto::metapb::{Peer, Region};
use raftstore::offline::Facts;
use raftstore::region;
use raftstore::unsafe_recovery::{Choice, Fork, Plan, Side, Step, UnsafeRecovery, UnsafeRecoveryError};
use recovery::unsafe_recovery::Loss;
use serde_json::json;

use super::report::{Report, reported};
use super::rollback::Rollback;
use super::{Disk, boundary};
use crate::output::{Field, Output};
use crate::text::Form;

/// The disks are read again after each change. This many rounds suffice, because each region applies its log once and changes
/// once. A fork needs one more for each of its replicas.
const ROUNDS_MAX: usize = 16;

/// Recover regions that have permanently lost a majority of their replicas.
///
/// Each region continues from the surviving replica with the most recent log. Writes that only the lost stores had are lost.
/// Prints the plan; --yes applies it.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    pub(super) flags: LossArgs,
    /// Output of `ferrite ctl offline report` for the surviving stores on other machines.
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    reports: Vec<PathBuf>,
    /// Data directories of the surviving stores on this machine.
    #[arg(required = true)]
    data_dirs: Vec<PathBuf>,
}

/// The lost stores and the recovery options, for both offline and online recovery.
#[derive(Debug, Default, clap::Args)]
pub struct LossArgs {
    /// Ids of the permanently lost stores. In a running cluster they must have been unreachable for 20 s, and the list
    /// can be omitted if a store's disk was rolled back.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    pub lost_stores: Vec<u64>,
    /// Where several sides of a fork have writes of their own, keep the side of the first of these stores that is on one.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    keep_stores: Vec<u64>,
    /// Abort pending merges even if the state of the target region is unknown.
    #[arg(long)]
    give_up_merges: bool,
    /// Regions to skip.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    leave_out: Vec<u64>,
    /// Confirm the change.
    #[arg(long)]
    pub yes: bool,
}

impl LossArgs {
    pub fn loss(&self) -> Loss {
        Loss {
            lost: self.lost_stores.iter().copied().map(StoreId).collect(),
            keep: self.keep_stores.iter().copied().map(StoreId).collect(),
            gives_up_merges: self.give_up_merges,
            leave_out: self.leave_out.iter().copied().collect(),
        }
    }

    /// Prints the plan. Returns false if a fork has no side to keep, in which case nothing must be changed.
    pub fn show(&self, plan: &Plan, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        let (form, keep) = (out.form, &self.loss().keep);
        out.table(plan.steps.iter().map(|step| row(step, form)).collect())?;
        out.table(plan.forks.iter().flat_map(|fork| fork_rows(fork, keep, form)).collect())?;
        print_notes(plan, form);
        let mut is_decided = true;
        for fork in &plan.forks {
            let (region, chosen) = (fork.sides[0].best.id(), fork.choose(keep));
            for side in fork.sides.iter().filter(|side| side.has_own_writes && chosen != Ok(*side)) {
                eprintln!(
                    "region {region}: discarding store {0}'s side loses its writes; `ferrite ctl data export --from-store {0}` \
                     saves them",
                    side.best.store
                );
            }
            if let Err(reason) = chosen {
                eprintln!("region {region}: {reason}");
                is_decided = false;
            }
        }
        if !is_decided {
            eprintln!("nothing was changed: see docs/operate/recover/fork.md");
        }
        Ok(is_decided)
    }
}

/// Destroy the data and Raft log of one replica.
#[derive(Debug, clap::Args)]
pub struct DestroyArgs {
    data_dir: PathBuf,
    id: u64,
    /// Confirm the change.
    #[arg(long)]
    pub(super) yes: bool,
}

/// Create an empty region for a range that has no replica left.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    data_dir: PathBuf,
    /// Id of the lost region, if `ferrite ctl region` still lists it [default: a new id].
    id: Option<u64>,
    /// Start key, as `ferrite ctl region` prints it [default: unbounded].
    #[arg(long, value_name = "KEY", default_value = "")]
    start: String,
    /// End key [default: unbounded].
    #[arg(long, value_name = "KEY", default_value = "")]
    end: String,
    /// Confirm the change.
    #[arg(long)]
    pub(super) yes: bool,
}

/// The surviving stores, on this machine and on others.
struct Survivors {
    here: Vec<Disk>,
    elsewhere: Vec<(StoreId, Vec<Facts>)>,
    rollbacks: BTreeMap<StoreId, Rollback>,
}

impl Survivors {
    fn open(args: &RecoverArgs, open: impl Fn(&Path) -> anyhow::Result<Disk>) -> anyhow::Result<Survivors> {
        let here = args
            .data_dirs
            .iter()
            .map(|dir| open(dir))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let cluster = here.first().context("no data directory is given")?.cluster;
        if here.iter().any(|disk| disk.cluster != cluster) {
            bail!("the stores belong to different clusters");
        }
        let (mut elsewhere, mut rollbacks) = (Vec::new(), BTreeMap::<StoreId, Rollback>::new());
        for disk in &here {
            rollbacks.extend(Rollback::read(disk)?.map(|rollback| (disk.id, rollback)));
        }
        for path in &args.reports {
            let report = Report::read(path)?;
            if report.cluster != cluster.0 {
                bail!("report {} belongs to another cluster", path.display());
            }
            let (store, facts) = (StoreId(report.store), report.facts()?);
            match here.iter().find(|disk| disk.id == store) {
                Some(disk) if reported(disk.facts()?) != facts || rollbacks.get(&store) != report.rollback.as_ref() => {
                    bail!("the report of store {store} is out of date: regenerate it, and repeat this command on every machine");
                }
                Some(_) => {}
                None => {
                    elsewhere.push((store, facts));
                    rollbacks.extend(report.rollback.map(|rollback| (store, rollback)));
                }
            }
        }
        Ok(Survivors {
            here,
            elsewhere,
            rollbacks,
        })
    }

    fn plan(&self, args: &RecoverArgs) -> anyhow::Result<Plan> {
        let mut stores = self.elsewhere.clone();
        for disk in &self.here {
            stores.push((disk.id, disk.facts()?));
        }
        let quarantines = self.rollbacks.iter().map(|(store, rollback)| (*store, rollback.quarantine()));
        let mut plan = args.flags.loss().plan(&stores, &quarantines.collect())?;
        let listed: BTreeSet<StoreId> = stores.iter().map(|(store, _)| *store).chain(args.flags.loss().lost).collect();
        for step in &mut plan.steps {
            let rollback = self.rollbacks.get(&step.best.store);
            if let Some(reason) = rollback.and_then(|rollback| rollback.rejection(&step.best, &listed)) {
                step.choice = Choice::Rejected(reason);
            }
        }
        Ok(plan)
    }
}

/// Runs `unsafe-recover`. Returns true if nothing is left to do.
pub fn recover(
    out: &mut Output<impl Write>,
    args: &RecoverArgs,
    open: impl Fn(&Path) -> anyhow::Result<Disk>,
) -> anyhow::Result<bool> {
    let survivors = Survivors::open(args, open)?;
    let first = survivors.plan(args)?;
    if !args.flags.show(&first, out)? {
        return Ok(!args.flags.yes);
    }
    if first.is_finished() {
        return Ok(!args.flags.yes || first.holes.is_empty());
    }
    if !args.flags.yes {
        eprintln!("nothing was changed: pass --yes to confirm");
        return Ok(true);
    }
    let mut failed = BTreeSet::new();
    let rounds = ROUNDS_MAX + first.forks.iter().map(|fork| fork.replicas.len()).sum::<usize>();
    for _ in 0..rounds {
        let mut plan = survivors.plan(args)?;
        plan.steps.retain(|step| !failed.contains(&step.best.id()));
        plan.forks
            .retain(|fork| !fork.replicas.iter().any(|facts| failed.contains(&facts.id())));
        if !execute(&survivors, &plan.next_round(&args.flags.loss().keep), &mut failed)? {
            return Ok(report_remaining(&survivors.plan(args)?, &args.flags.loss(), out.form));
        }
    }
    bail!("not finished after {rounds} rounds; run `ferrite ctl offline check`")
}

/// Applies the plan's steps to the stores on this machine. Returns true if anything has changed.
fn execute(survivors: &Survivors, round: &[Step], failed: &mut BTreeSet<RegionId>) -> anyhow::Result<bool> {
    let mut changed = false;
    for disk in &survivors.here {
        let steps = Vec::from_iter(round.iter().filter(|step| step.best.store == disk.id && step.order().is_ok()));
        if steps.is_empty() {
            continue;
        }
        let mut unsafe_recovery = disk.unsafe_recovery()?;
        let continuing = steps.iter().filter(|step| matches!(step.choice, Choice::OnlyVoter { .. }));
        unsafe_recovery.note_breaks(&Vec::from_iter(continuing.map(|step| &step.best.region)))?;
        for step in steps {
            let id = step.best.id();
            match execute_step(&mut unsafe_recovery, step) {
                Ok(reported) => {
                    eprintln!("region {id} on store {}: {reported}", disk.id);
                    changed = true;
                }
                Err(UnsafeRecoveryError::Rejected { reason, .. }) => {
                    eprintln!("region {id} on store {}: rejected: {reason}", disk.id);
                    failed.insert(id);
                    changed = true;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(changed)
}

fn execute_step(unsafe_recovery: &mut UnsafeRecovery, step: &Step) -> Result<String, UnsafeRecoveryError> {
    let id = step.best.id();
    match step.choice {
        Choice::OnlyVoter { above, rolls_back, .. } => {
            let region = unsafe_recovery.make_only_voter(id, above, rolls_back)?;
            let epoch = region::epoch(&region);
            Ok(format!(
                "is the only voter, of version {} and conf_ver {}",
                epoch.version, epoch.conf_ver
            ))
        }
        Choice::ApplyLog { .. } => Ok(format!("applied its log up to entry {}", unsafe_recovery.apply_log(id)?)),
        Choice::Stop { .. } => unsafe_recovery.stop(&step.best).map(|()| "has stopped".to_owned()),
        Choice::Discard { .. } => unsafe_recovery.destroy(&step.best).map(|()| "is discarded".to_owned()),
        Choice::Rejected(_) => Ok("left unchanged".to_owned()),
    }
}

fn ids(stores: &[StoreId]) -> serde_json::Value {
    json!(Vec::from_iter(stores.iter().map(|store| store.0)))
}

/// Returns a row for each side. The range is that of the whole fork.
fn fork_rows(fork: &Fork, keep: &[StoreId], form: Form) -> Vec<Vec<Field>> {
    let regions = || fork.replicas.iter().map(|facts| &facts.region);
    let start = regions().map(|region| &region.start_key[..]).min();
    let end = regions()
        .map(|region| &region.end_key[..])
        .max_by_key(|end| (end.is_empty(), *end));
    let row = |side: &Side| -> Vec<Field> {
        let action = fork
            .choose(keep)
            .map_or("none", |kept| if kept == side { "keep" } else { "discard" });
        vec![
            ("region", side.best.region.id.into()),
            ("start", boundary(form, start.unwrap_or_default())),
            ("end", boundary(form, end.unwrap_or_default())),
            ("store", side.best.store.0.into()),
            ("stores", ids(&side.stores)),
            ("rolled_back", (!side.rolled_back.is_empty()).into()),
            ("last_term", side.best.log.last.term.into()),
            ("last", side.best.log.last.index.into()),
            ("own_writes", side.has_own_writes.into()),
            ("action", action.into()),
        ]
    };
    fork.sides.iter().map(row).collect()
}

fn row(step: &Step, form: Form) -> Vec<Field> {
    let best = &step.best;
    let (action, reason) = match &step.choice {
        Choice::ApplyLog { .. } => ("apply its log, then check again", None),
        Choice::OnlyVoter { rolls_back: true, .. } => ("abort its merge, make it the only voter", None),
        Choice::OnlyVoter { .. } => ("make it the only voter", None),
        Choice::Stop { .. } => ("stop it, then check again", None),
        Choice::Discard { .. } => ("discard it", None),
        Choice::Rejected(reason) => ("none", Some(reason.as_str())),
    };
    vec![
        ("region", best.region.id.into()),
        ("start", boundary(form, &best.region.start_key)),
        ("end", boundary(form, &best.region.end_key)),
        ("store", best.store.0.into()),
        ("last_term", best.log.last.term.into()),
        ("last", best.log.last.index.into()),
        ("unconfirmed", step.doubtful_entries().into()),
        ("lost", ids(&step.lost)),
        ("gives_way", ids(&step.others)),
        ("action", action.into()),
        ("reason", json!(reason)),
    ]
}

/// Prints the parts of the plan that the table does not show.
pub(crate) fn print_notes(plan: &Plan, form: Form) {
    eprintln!(
        "{} regions keep a majority of their voters, {} do not",
        plan.healthy,
        plan.steps.len()
    );
    if !plan.forks.is_empty() {
        eprintln!("{} key ranges have forked", plan.forks.len());
    }
    if !plan.steps.is_empty() {
        eprintln!(
            "writes that only the lost stores had are lost; `unconfirmed` entries become committed, even if they were never acknowledged"
        );
    }
    for (start, end) in &plan.holes {
        let text = |key: &[u8], without: &str| if key.is_empty() { without.to_owned() } else { form.print(key) };
        eprintln!(
            "none of the given stores has data from {} to {}",
            text(start, "the first key"),
            text(end, "the end of the key space")
        );
    }
}

/// Reports the steps that cannot be done on this machine. Returns true if there are none.
fn report_remaining(left: &Plan, loss: &Loss, form: Form) -> bool {
    for step in &left.next_round(&loss.keep) {
        let what = match &step.choice {
            Choice::Rejected(reason) => reason.clone(),
            Choice::ApplyLog { store } | Choice::OnlyVoter { store, .. } | Choice::Stop { store } | Choice::Discard { store } => {
                format!(
                    "must be done on the machine of store {store}; then regenerate all reports and repeat this command on every machine"
                )
            }
        };
        eprintln!("region {}: {what}", step.best.id());
    }
    print_notes(left, form);
    if left.is_finished() && left.holes.is_empty() {
        eprintln!("done: start the stores, remove the lost ones with `ferrite ctl store remove ID --yes`, and add new ones");
    }
    left.is_finished() && left.holes.is_empty()
}

impl Disk {
    fn unsafe_recovery(&self) -> Result<UnsafeRecovery, UnsafeRecoveryError> {
        UnsafeRecovery::open(
            self.id,
            self.engine(),
            self.log(),
            self.snapshots.clone(),
            self.staging.clone(),
        )
    }
}

/// Runs `remove-region`.
pub fn destroy(args: &DestroyArgs, open: impl Fn(&Path) -> anyhow::Result<Disk>) -> anyhow::Result<bool> {
    let (disk, id) = (open(&args.data_dir)?, RegionId(args.id));
    let facts = disk
        .facts()?
        .into_iter()
        .find(|facts| facts.id() == id && facts.state.holds_range());
    let Some(facts) = facts else {
        eprintln!("the store has no data of region {id}");
        return Ok(false);
    };
    if !args.yes {
        let stores = facts.known.peers.iter().map(|peer| peer.store_id);
        let others = match Vec::from_iter(stores.filter(|store| *store != disk.id.0)) {
            others if others.is_empty() => "it is the only one".to_owned(),
            others => format!("the others were on stores {others:?}"),
        };
        bail!(
            "this destroys store {}'s replica of region {id} with all its data, and {others}: pass --yes to confirm",
            disk.id
        );
    }
    disk.unsafe_recovery()?.destroy(&facts)?;
    eprintln!("store {}'s replica of region {id} is destroyed", disk.id);
    Ok(true)
}

/// Returns an ID above all that PD allocates, which count from 1. It fits the 53 bits of a JavaScript number.
fn fresh_id() -> u64 {
    pd::recovery::OFFLINE_IDS | (random_id() >> 12)
}

/// Runs `create-region`.
pub fn create(form: Form, args: &CreateArgs, open: impl Fn(&Path) -> anyhow::Result<Disk>) -> anyhow::Result<bool> {
    let disk = open(&args.data_dir)?;
    let region = Region {
        id: args.id.unwrap_or_else(fresh_id),
        start_key: form.parse_key(&args.start)?,
        end_key: form.parse_key(&args.end)?,
        peers: vec![Peer {
            // PD has already allocated this ID, so no other peer of the region can get it.
            id: disk.id.0,
            store_id: disk.id.0,
            ..Peer::default()
        }],
        ..Region::default()
    };
    if !args.yes {
        bail!(
            "this creates an empty region on store {}; any surviving data of the range is lost: pass --yes to confirm",
            disk.id
        );
    }
    let made = disk.unsafe_recovery()?.create(region, &disk.facts()?)?;
    let epoch = region::epoch(&made);
    eprintln!(
        "store {} holds region {}, empty, of version {} and conf_ver {}",
        disk.id, made.id, epoch.version, epoch.conf_ver
    );
    Ok(true)
}

#[cfg(test)]
mod tests;
