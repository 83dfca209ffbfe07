//! Finds the keyspaces of a time for which a log has no events, to the second.
//!
//! A log of a cluster that records no events lists the keyspaces in its segments instead.

use std::collections::BTreeMap;

use backup::log::{Log, clock};
use backup::policy;
use backup::stored::is_removed;
use base::{Ts, WallTime};
use proto::ferrite_backup::{LogSegment, Replacement};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

/// A segment lists all keyspaces if one has changed. This drops those that equal their `latest` version.
pub(super) fn keep_changed(keyspaces: &mut Vec<KeyspaceMeta>, latest: &mut BTreeMap<u32, KeyspaceMeta>) {
    keyspaces.retain(|keyspace| latest.get(&keyspace.id) != Some(keyspace));
    keyspaces.shrink_to_fit();
    latest.extend(keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.clone())));
}

/// Returns the keyspaces at `ts`, from those of the base, of the replayed `segments`, and the latest `known` ones.
pub(super) fn restored_keyspaces(
    log: &Log,
    ts: Ts,
    of_base: &[KeyspaceMeta],
    segments: &[&LogSegment],
    known: &[KeyspaceMeta],
) -> Vec<KeyspaceMeta> {
    let (time, logged) = (log.clock.time_of(ts), segments.iter().flat_map(|segment| &segment.keyspaces));
    let existing = known.iter().filter(|keyspace| clock::of_seconds(keyspace.created_at) <= time);
    let versions = of_base.iter().chain(logged).chain(existing);
    let mut keyspaces = keyspaces_at(time, versions.clone());
    // Like its grants, whether a keyspace is disabled comes from the newest record, unless it was removed since.
    for newest in known.iter().filter(|keyspace| keyspace.state() <= KeyspaceState::Disabled) {
        if let Ok(at) = keyspaces.binary_search_by_key(&newest.id, |keyspace| keyspace.id)
            && !is_removed(&keyspaces[at])
            && keyspaces[at].state_changed_at <= newest.state_changed_at
        {
            keyspaces[at].state = newest.state;
        }
    }
    // PD records whole seconds. Within the second of a removal, the data shows whether it has happened.
    for removed in versions.filter(|version| is_removed(version)) {
        let Ok(at) = keyspaces.binary_search_by_key(&removed.id, |keyspace| keyspace.id) else {
            continue;
        };
        let since = log.clock.ts_at(clock::of_seconds(removed.state_changed_at));
        let destroys =
            |found: &Replacement| (since..=ts).contains(&Ts(found.ts)) && policy::has_keyspace(found.span.as_slice(), removed.id);
        let mut replacements = segments.iter().flat_map(|segment| &segment.replacements);
        if !is_removed(&keyspaces[at]) && (of_base.contains(removed) || replacements.any(destroys)) {
            keyspaces[at].clone_from(removed);
        }
    }
    keyspaces
}

/// Returns the keyspaces as they were at `time`, from their recorded `versions`, oldest first.
///
/// A segment has the keyspaces of the moment when it was written. That is later than its changes, by hours if the follower was
/// catching up, so a version may show a deletion that had not happened yet.
fn keyspaces_at<'a>(time: WallTime, versions: impl Iterator<Item = &'a KeyspaceMeta>) -> Vec<KeyspaceMeta> {
    let (seconds, mut keyspaces) = (time.seconds() as i64, BTreeMap::<u32, KeyspaceMeta>::new());
    for version in versions {
        let known = keyspaces.entry(version.id).or_insert_with(|| KeyspaceMeta {
            state: KeyspaceState::Enabled.into(),
            state_changed_at: version.created_at,
            ..version.clone()
        });
        if (known.state_changed_at..seconds).contains(&version.state_changed_at) {
            known.clone_from(version);
        }
    }
    keyspaces.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_has_its_state_of_the_restored_time() {
        use KeyspaceState::{Disabled, Enabled, Tombstone};
        let versions = [(1, Enabled, 0), (1, Disabled, 10), (1, Tombstone, 20), (2, Tombstone, 20)];
        let versions = versions.map(|(id, state, state_changed_at)| KeyspaceMeta {
            id,
            state: state.into(),
            state_changed_at,
            ..KeyspaceMeta::default()
        });
        for (seconds, expected) in [(10, [Enabled; 2]), (11, [Disabled, Enabled]), (21, [Tombstone; 2])] {
            let keyspaces = keyspaces_at(WallTime(seconds * 1000), versions.iter());
            assert_eq!(
                Vec::from_iter(keyspaces.iter().map(KeyspaceMeta::state)),
                expected,
                "{seconds}"
            );
        }
    }

    #[test]
    fn only_the_changes_of_keyspaces_stay_in_memory() {
        let keyspace = |(id, state)| KeyspaceMeta {
            id,
            state,
            ..KeyspaceMeta::default()
        };
        let mut latest = BTreeMap::new();
        for (state, expected) in [(0, vec![1, 2]), (0, vec![]), (1, vec![2]), (0, vec![2])] {
            let mut listed = Vec::from([(1, 0), (2, state)].map(keyspace));
            keep_changed(&mut listed, &mut latest);
            assert_eq!(Vec::from_iter(listed.iter().map(|kept| kept.id)), expected);
        }
    }
}
