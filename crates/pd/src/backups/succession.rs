//! Lets the backup schedules follow the primary (RFC 50).
//!
//! A standby *inherits* the schedules of its source, and keeps them *dormant*. Its promotion *takes them over*. The old primary
//! inherits them in turn when it becomes a standby, which stops its own runs.

use proto::ferrite_agent::{Backups, Handover, Schedule, Succession, TaskKind};

use super::{check_name, edit, invalid, runs};
use crate::Error;

pub fn check(offered: &Schedule) -> Result<(), Error> {
    edit::check_spec(&offered.name, offered.spec())?;
    match &offered.succession {
        Some(succession) if !offered.spec().is_standby && succession.subdirectory.is_empty() => Ok(()),
        Some(succession) if !offered.spec().is_standby => check_name("the subdirectory", &succession.subdirectory),
        _ => Err(invalid("only a schedule of backups can be inherited")),
    }
}

/// A schedule of this cluster's own stays as it is, even if the source has another one of that name.
pub fn inherit(backups: &mut Backups, offered: &[Schedule], now_ms: u64) {
    backups
        .schedules
        .retain(|own| !own.is_dormant() || offered.iter().any(|new| is_same(own, new)));
    for new in offered {
        let is_known = backups.schedules.iter().any(|own| own.name == new.name);
        if !is_known && edit::create(backups, &new.name, new.spec(), now_ms).is_err() {
            continue;
        }
        let mut schedules = backups.schedules.iter_mut();
        let Some(own) = schedules.find(|own| own.name == new.name && (!is_known || is_same(own, new))) else {
            continue;
        };
        if edit::replace(own, new.spec()).is_err() {
            continue;
        }
        runs::stop_all(own, now_ms);
        own.is_paused = new.is_paused || own.is_moved;
        own.succession = Some(Succession {
            is_dormant: true,
            handover: None,
            ..new.succession.clone().unwrap_or_default()
        });
    }
}

/// Each schedule starts afresh, with a backup that is due at once.
pub fn take_over(backups: &mut Backups, handover: Handover, now_ms: u64) {
    for schedule in backups.schedules.iter_mut().filter(|schedule| schedule.is_dormant()) {
        let succession = schedule.succession.get_or_insert_default();
        (succession.is_dormant, succession.handover) = (false, Some(handover));
        (schedule.backup_started_ms, schedule.backup_snapshot_ms) = (0, 0);
        (schedule.created_ms, schedule.requested_ms, schedule.catalog) = (now_ms, now_ms, None);
        for task in &mut schedule.tasks {
            (task.failures, task.failure, task.last) = (0, None, None);
            task.is_wanted = task.kind() == TaskKind::Backup;
        }
    }
}

/// An offer without a subdirectory returns to the cluster that has created the schedule.
fn is_same(own: &Schedule, offered: &Schedule) -> bool {
    let home = |schedule: &Schedule| {
        let away = schedule.succession.as_ref().filter(|it| !it.subdirectory.is_empty());
        away.map(|succession| succession.home_cluster_id)
    };
    own.name == offered.name && home(own) == home(offered) && edit::fixed(own.spec()) == edit::fixed(offered.spec())
}
