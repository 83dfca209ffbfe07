//! Which jobs may run at the same time.

use backup::span;
use pd::jobs::{Job, Work};
use proto::ferrite_backup::Span;

/// Returns true if `job` must not start while `other` runs.
pub(super) fn conflict(job: &Job, other: &Job) -> bool {
    let are_compatible = match (&job.work, &other.work) {
        (Work::Log(_), Work::Log(_)) => return job.id != other.id && is_same_log(job, other),
        // It records what any other job does.
        (Work::Log(_), _) | (_, Work::Log(_)) => true,
        (Work::Restore { .. }, Work::Backup { allows, .. }) => allows.allows_partial_restores && !covers(job, other),
        (Work::Backup { allows, .. }, Work::Restore { .. }) => {
            allows.isolates_keyspaces && span::keyspace_of(&other.spans).is_some()
        }
        (Work::Backup { .. }, work) | (work, Work::Backup { .. }) => match work {
            // A backup only reads, and these jobs write like any client, which a backup tolerates.
            Work::Backup { .. } | Work::Migration { .. } | Work::Standby(_) | Work::Promotion(_) | Work::Fence(_) => true,
            Work::Log(_) | Work::Restore { .. } | Work::Flashback { .. } | Work::Switchover { .. } | Work::Unknown(_) => false,
        },
        _ => false,
    };
    job.id != other.id && !are_compatible && span::overlap(&job.spans, &other.spans)
}

/// Returns true if both are continuous backups that write to one place, or to one log under two names.
pub(super) fn is_same_log(job: &Job, other: &Job) -> bool {
    let (Work::Log(own), Work::Log(log)) = (&job.work, &other.work) else {
        return false;
    };
    own.place == log.place || (!own.id.is_empty() && own.id == log.id) || crate::migrate::is_old_follower_of_log(job, other)
}

/// Returns true if a restore replaces all of a backup's keys, in the families that they share.
fn covers(restore: &Job, backup: &Job) -> bool {
    let is_restored = |own: &&Span| restore.spans.iter().any(|span| span.family == own.family);
    let mut shared = backup.spans.iter().filter(is_restored);
    shared.all(|own| span::is_within(own, &restore.spans))
}

#[cfg(test)]
mod tests {
    use base::Ts;
    use pd::jobs::Log;
    use proto::ferrite_backup::RunningBackup;

    use super::*;

    fn job(work: Work, spans: &[Span]) -> Job {
        Job {
            id: backup::random_id(),
            ..Job::new(work, String::new(), spans.to_vec())
        }
    }

    #[test]
    fn only_followers_of_one_log_conflict() {
        let follower = |id: &str, place| {
            let (id, recoverable_ts) = (id.to_owned(), Ts(0));
            job(
                Work::Log(Log {
                    id,
                    place,
                    recoverable_ts,
                    has_key: false,
                }),
                &[Span::default()],
            )
        };
        let others = [("b", 2), ("", 2), ("b", 1), ("a", 2), ("", 0)];
        let conflicts = others.map(|(id, place)| conflict(&follower("a", 1), &follower(id, place)));
        assert_eq!(conflicts, [false, false, true, true, true]);
        assert!(!conflict(&follower("", 1), &follower("", 2)));
    }

    #[test]
    fn a_backup_holds_up_only_a_restore_of_all_its_keys() {
        let backup = |spans: &[Span], (allows_partial_restores, isolates_keyspaces)| {
            let allows = RunningBackup {
                allows_partial_restores,
                isolates_keyspaces,
            };
            let snapshot_ts = Ts(0);
            job(Work::Backup { snapshot_ts, allows }, spans)
        };
        let (all, tenant) = ([Span::default()], span::of_keyspace(7));
        // Whether a restore of the tenant must wait, whether the backup must wait for that, and whether a whole restore must.
        for (backup, expected) in [
            (backup(&all, (true, true)), [false, false, true]),
            (backup(&all, (true, false)), [false, true, true]),
            (backup(&tenant, (true, false)), [true; 3]),
            (backup(&all, (false, false)), [true; 3]),
        ] {
            let [one, whole] = [&tenant[..], &all].map(|spans| job(Work::restore(Ts(1)), spans));
            assert_eq!(
                [conflict(&one, &backup), conflict(&backup, &one), conflict(&whole, &backup)],
                expected
            );
        }
    }
}
