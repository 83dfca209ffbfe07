//! Keeps standbys from following each other in a cycle.
//!
//! A follower can reach only its source. So each one stores which clusters its source follows, directly or not, and reads the
//! same from its source's jobs. A new follower stores its record before it reads. So of two that start at once, at least one sees
//! the other.

use pd::jobs::Job;
use proto::ferrite_backup::StandbySource;

use crate::standby::Route;
use crate::transfer::{Error, Result};

const UPSTREAM_MAX: usize = 64;

/// Returns the clusters that these jobs of the route's source follow. Fails if they follow keys of its target.
pub(super) fn upstream_of<'j>(route: &Route, jobs: impl IntoIterator<Item = &'j Job>) -> Result<Vec<StandbySource>> {
    let Route { from, to, .. } = route;
    let target = StandbySource {
        cluster_id: to.pd().cluster_id(),
        keyspace_id: to.keyspace_id,
    };
    let upstream = upstream(jobs, &target)?;
    // A standby of all keyspaces includes each single one.
    let is_between_keyspaces = from.keyspace_id.is_some() && to.keyspace_id.is_some();
    let mut of_target = upstream.iter().filter(|source| source.cluster_id == target.cluster_id);
    if of_target.any(|source| to.has_all_keyspaces || (is_between_keyspaces && source.keyspace_id.is_none())) {
        return Err(Error::Cycle);
    }
    Ok(upstream)
}

/// Fails if the jobs follow exactly `target`.
fn upstream<'j>(jobs: impl IntoIterator<Item = &'j Job>, target: &StandbySource) -> Result<Vec<StandbySource>> {
    let mut found = Vec::new();
    for state in jobs.into_iter().filter_map(|job| job.work.standby()) {
        found.push(StandbySource {
            cluster_id: state.source_cluster_id,
            keyspace_id: state.source_keyspace_id,
        });
        found.extend(&state.upstream);
    }
    if found.contains(target) {
        return Err(Error::Cycle);
    }
    found.sort_by_key(|source| (source.cluster_id, source.keyspace_id));
    found.dedup();
    found.truncate(UPSTREAM_MAX);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use pd::jobs::{UNFINISHED, Work};
    use proto::ferrite_backup::StandbyCheckpoint;

    use super::*;
    use crate::transfer::origin::tests::{job, survey};

    #[test]
    fn a_cycle_needs_the_same_keyspace_and_common_keys() {
        let source = |cluster_id, keyspace_id| StandbySource { cluster_id, keyspace_id };
        let state = StandbyCheckpoint {
            id: "1".to_owned(),
            source_cluster_id: 2,
            upstream: vec![source(1, None)],
            ..StandbyCheckpoint::default()
        };
        let work = Work::Standby(Some(state.into()));
        let follow = |prefix, target| upstream(&survey(&[(UNFINISHED, &job(work.clone(), prefix))]).begun, &target).ok();
        assert_eq!(follow("a", source(2, None)), None);
        assert_eq!(follow("a", source(1, None)), None);
        assert_eq!(follow("a", source(1, Some(7))), Some(vec![source(1, None), source(2, None)]));
        assert_eq!(follow("b", source(2, None)), Some(Vec::new()));
    }
}
