//! An operator's changes to the schedules.

use proto::ferrite_agent::edit::Kind;
use proto::ferrite_agent::{Backups, Edit, Schedule, Spec, Task, TaskKind};

use super::{SCHEDULES_MAX, check_name, invalid, runs, succession, unsupported};
use crate::Error;

const SPAN_MS_MIN: u64 = 1000;
const SPAN_MS_MAX: u64 = 36_500 * 24 * 3600 * 1000;

pub fn check(edit: &Edit) -> Result<(), Error> {
    match &edit.kind {
        Some(Kind::Inherit(inheritance)) => inheritance.schedules.iter().try_for_each(succession::check),
        Some(Kind::TakeOver(_)) => Ok(()),
        Some(Kind::Create(spec) | Kind::Replace(spec)) => check_spec(&edit.schedule, spec),
        _ => check_name("the schedule", &edit.schedule),
    }
}

/// Returns true if the edit needs [`FOLLOWING_SCHEDULES`](base::level::gates::FOLLOWING_SCHEDULES).
pub fn is_gated(edit: &Edit) -> bool {
    match &edit.kind {
        Some(Kind::Create(spec) | Kind::Replace(spec)) => spec.rehearse_every_ms.is_some() || spec.may_overwrite,
        kind => matches!(kind, Some(Kind::Inherit(_) | Kind::TakeOver(_))),
    }
}

/// Returns true if the edit needs [`SECURITY_RECORD`](base::level::gates::SECURITY_RECORD).
pub fn has_exemption(edit: &Edit) -> bool {
    matches!(&edit.kind, Some(Kind::Create(spec) | Kind::Replace(spec)) if spec.allows_unencrypted || spec.skips_grants)
}

pub fn check_spec(name: &str, spec: &Spec) -> Result<(), Error> {
    check_name("the schedule", name)?;
    check_name("the destination or the source", &spec.place)?;
    let is_span = |ms| (SPAN_MS_MIN..=SPAN_MS_MAX).contains(&ms);
    let standby = Spec {
        place: spec.place.clone(),
        is_standby: true,
        may_overwrite: spec.may_overwrite,
        allows_unencrypted: spec.allows_unencrypted,
        skips_grants: spec.skips_grants,
        ..Spec::default()
    };
    match spec {
        _ if *spec == standby => Ok(()),
        _ if spec.is_standby => Err(invalid(
            "a standby follows the whole cluster all the time, and has no options",
        )),
        _ if spec.skips_grants => Err(invalid("only a standby can skip the grants")),
        _ if !is_span(spec.every_ms) => Err(invalid("--every must be from 1s to 36500d")),
        _ if spec.chain_len_max() > Spec::CHAIN_LEN_LIMIT => Err(invalid(format!(
            "--full-every must be at most {} times --every",
            Spec::CHAIN_LEN_LIMIT
        ))),
        _ if spec.keep_ms != 0 && !is_span(spec.keep_ms) => Err(invalid("--keep must be from 1s to 36500d")),
        _ if !spec.rehearsal_interval_ms().is_none_or(is_span) => Err(invalid("--rehearse-every must be from 1s to 36500d")),
        _ => Ok(()),
    }
}

pub fn apply(backups: &mut Backups, edit: &Edit, now_ms: u64) -> Result<(), Error> {
    let name = &edit.schedule;
    let found = backups.schedules.iter_mut().find(|schedule| schedule.name == *name);
    match (edit.kind.as_ref().ok_or_else(unsupported)?, found) {
        (Kind::Inherit(inheritance), _) => succession::inherit(backups, &inheritance.schedules, now_ms),
        (Kind::TakeOver(handover), _) => succession::take_over(backups, *handover, now_ms),
        (Kind::Create(spec), None) => create(backups, name, spec, now_ms)?,
        (Kind::Create(spec), Some(schedule)) if schedule.spec() == spec => {}
        (Kind::Remove(_), _) => backups.schedules.retain(|schedule| schedule.name != *name),
        (_, Some(schedule)) if schedule.is_dormant() => {
            return Err(invalid(format!(
                "schedule {name} follows the primary, and runs here after a switchover or a failover: change it in the primary"
            )));
        }
        (Kind::Create(_), Some(_)) => {
            return Err(invalid(format!(
                "schedule {name} exists with other options: change it with `ferrite ctl backup schedule set`"
            )));
        }
        (_, None) => return Err(invalid(format!("there is no schedule {name}"))),
        (Kind::Replace(spec), Some(schedule)) => replace(schedule, spec)?,
        (Kind::SetPaused(is_paused), Some(schedule)) => set_paused(schedule, *is_paused, now_ms),
        (Kind::RunNow(_), Some(schedule)) if schedule.is_moved => {
            return Err(invalid(format!(
                "schedule {name} is paused, because the cluster has started from a copy or at new addresses: see `ferrite ctl status`"
            )));
        }
        (Kind::RunNow(_), Some(schedule)) if schedule.is_paused => {
            return Err(invalid(format!("schedule {name} is paused: resume it first")));
        }
        (Kind::RunNow(_), Some(schedule)) => {
            schedule.requested_ms = now_ms;
            for task in &mut schedule.tasks {
                task.is_wanted |= task.kind() == TaskKind::Backup;
                task.failures = 0;
            }
        }
    }
    Ok(())
}

pub fn set_paused(schedule: &mut Schedule, is_paused: bool, now_ms: u64) {
    (schedule.is_paused, schedule.is_moved) = (is_paused, false);
    if is_paused {
        runs::stop_all(schedule, now_ms);
    }
}

pub fn create(backups: &mut Backups, name: &str, spec: &Spec, now_ms: u64) -> Result<(), Error> {
    if backups.schedules.len() >= SCHEDULES_MAX {
        return Err(invalid(format!(
            "the limit of {SCHEDULES_MAX} schedules is reached: remove one"
        )));
    }
    if let Some(other) = backups
        .schedules
        .iter()
        .find(|other| spec.is_standby && other.spec().is_standby)
    {
        return Err(invalid(format!(
            "schedule {} already makes this cluster a standby",
            other.name
        )));
    }
    // The prune comes first, so that backups which take longer than their interval do not starve it.
    let kinds: &[TaskKind] = match (spec.is_standby, spec.is_continuous) {
        (true, _) => &[TaskKind::Standby],
        (false, true) => &[TaskKind::Log, TaskKind::Prune, TaskKind::Backup],
        (false, false) => &[TaskKind::Prune, TaskKind::Backup],
    };
    let task = |kind: &TaskKind| Task {
        kind: (*kind).into(),
        ..Task::default()
    };
    backups.schedules.push(Schedule {
        name: name.to_owned(),
        spec: Some(spec.clone()),
        created_ms: now_ms,
        tasks: kinds.iter().map(task).collect(),
        ..Schedule::default()
    });
    Ok(())
}

/// The options that cannot change.
pub fn fixed(spec: &Spec) -> (&str, Option<u32>, bool, bool) {
    (&spec.place, spec.keyspace_id, spec.is_standby, spec.is_continuous)
}

pub fn replace(schedule: &mut Schedule, spec: &Spec) -> Result<(), Error> {
    if fixed(spec) != fixed(schedule.spec()) {
        return Err(invalid(
            "the destination, the keyspace and the kind of a schedule cannot change: create another one",
        ));
    }
    if spec.keep_ms != schedule.spec().keep_ms {
        // A waiting prune would apply the old retention.
        for prune in schedule.tasks.iter_mut().filter(|task| task.kind() == TaskKind::Prune) {
            (prune.is_wanted, prune.running, prune.failure) = (false, None, None);
        }
    }
    if spec.rehearsal_interval_ms().is_none() {
        schedule.tasks.retain(|task| task.kind() != TaskKind::Rehearsal);
    }
    schedule.spec = Some(spec.clone());
    Ok(())
}
