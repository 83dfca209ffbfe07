//! Restarts PD from one member: after most members are lost, after all are lost, and after the cluster moved to new addresses.

use base::clock_map::{Jump, JumpCause};
use base::{ClockMap, ClusterId, ClusterLevel, Ts, WallTime};
use proto::ferrite_pd as record;
use proto::ferrite_tenant::KeyspacePolicy;
use proto::metapb::Region;
use raftstore::log::LogPosition;
pub use raftstore::unsafe_recovery::OFFLINE_IDS;

use crate::MemberId;
use crate::cluster::keyspaces::Keyspaces;
use crate::cluster::regions::{Directory, KeyRange, RegionInfo};
use crate::gc::clock::{GAP_MIN_MS, Gaps};
use crate::injected_bugs::{self, Bug};
use crate::raft::log::{Error, FOUNDING, Stored, command_of};
use crate::state::State;
use crate::tso::{RECOVERY_SKIP_MS, encode_jumps};

/// The number of ids to skip, because lost members may have issued them. It is far more than a cluster uses while a member lags.
const IDS_SKIPPED: u64 = 1 << 30;

/// The GC barrier of a rebuilt PD, which has forgotten the other barriers, and may have forgotten longer life times.
pub const REBUILT_BARRIER: &str = "found-pd";

/// Returns the log with which this member continues as the only one. All its entries are applied, committed or not, because no
/// other member is left to consult. Returns `None` if its own log says that it is not a member.
///
/// `now` must not be earlier than the loss of the other members.
pub fn alone(stored: &Stored, now: WallTime) -> Result<Option<Stored>, Error> {
    let mut state = state(stored)?;
    let id = stored.identity.member;
    let Some(mut me) = state.members.remove(&id) else {
        return Ok(None);
    };
    me.is_learner = false;
    state.members = [(id, me.clone())].into();
    state.id_next += IDS_SKIPPED;
    state.keyspaces.skip_ids(0);
    let (jump, gap) = skipped_time(state.tso_bound_ms, now);
    state.record_jumps([jump]);
    state.gc.skip_time(gap);
    state.tso_bound_ms = gap.to_ms;
    Ok(Some(restart_alone(stored, me, &state)))
}

/// The log with which `me` continues as the only member after the whole cluster moved to new addresses. `stored` must be the most
/// recent log of all voters, and none of them may be running, so no committed entry is lost.
///
/// The data may be a copy of a running cluster. The result therefore has the new id `group`, names no other member, withholds
/// the addresses of all stores, and suspends its backups.
pub fn moved(stored: &Stored, me: record::Member, group: u64) -> Result<Stored, Error> {
    let mut state = state(stored)?;
    state.members = [(stored.identity.member, me.clone())].into();
    state.unconfirmed_stores = state.stores.keys().copied().collect();
    if !injected_bugs::on(Bug::MovedClusterKeepsSchedules) {
        state.suspend_backups();
    }
    let mut moved = restart_alone(stored, me, &state);
    moved.identity.group = group;
    Ok(moved)
}

fn restart_alone(stored: &Stored, me: record::Member, state: &State) -> Stored {
    let id = stored.identity.member;
    let position = LogPosition {
        index: last(stored).index,
        // This is above every term in which another leader could have written to this log.
        term: stored.hard_state.term + 1,
    };
    Stored::beginning(id, vec![me], vec![id.0], position, state.to_record())
}

/// The interval that recovery skips. It is also recorded as a gap, so that GC does not count it.
fn skipped_time(last_known_ms: u64, now: WallTime) -> (Jump, record::TsoGap) {
    let from_ms = last_known_ms.max(now.0);
    let to_ms = from_ms + RECOVERY_SKIP_MS;
    let jump = Jump {
        from_ms,
        to_ms,
        time: now,
        cause: JumpCause::Recovery,
    };
    (jump, record::TsoGap { from_ms, to_ms })
}

/// What a store knows about its cluster.
#[derive(Clone, Debug)]
pub struct Seen {
    pub cluster: ClusterId,
    pub level: ClusterLevel,
    /// The regions that have a peer on the store.
    pub regions: Vec<Region>,
    /// The highest id, timestamp and keyspace id.
    pub id: u64,
    pub ts: Ts,
    pub keyspace: u32,
    /// The jumps of the lost PD that the store remembers.
    pub clock_map: ClockMap,
    /// A GC safe point that the lost PD had reached for every key.
    pub safe_point: Ts,
    /// The keyspaces that had a quota or were not enabled.
    pub keyspaces: Vec<KeyspacePolicy>,
}

/// Returns the log of the first member of a new group, built from one store after all PD data was lost. PD learns the other
/// stores and regions as they start and report. Returns `None` if the store has no region.
///
/// `now` must not be earlier than the loss of the old group.
pub fn rebuild_from_store(member: MemberId, seen: Seen, max_peer_count: u32, now: WallTime) -> Option<Stored> {
    let mut known = Directory::default();
    for region in seen.regions {
        // A region that a newer one has replaced is left out.
        let _known = RegionInfo::without_heartbeat(region).and_then(|info| known.put(info));
    }
    let mut keyspaces = Keyspaces::default();
    keyspaces.skip_ids(seen.keyspace);
    let all_keys = KeyRange::default();
    let first_regions = known.scan(&all_keys, usize::MAX);
    // The lost PD may have been ahead of the store's last write.
    let jumped_ms = seen.clock_map.jumps().last().map_or(0, |jump| jump.to_ms);
    let reached_ms = seen.ts.max(seen.safe_point).max(seen.clock_map.ts_at(now)).physical_ms();
    let (jump, gap) = skipped_time(reached_ms.max(jumped_ms), now);
    let clock_map = seen.clock_map.with([jump], Ts::default());
    let state = record::State {
        cluster_id: seen.cluster.0,
        created_at_seconds: now.seconds(),
        first_regions: first_regions.map(|info| info.region.clone()).collect(),
        id_next: seen.id + IDS_SKIPPED,
        tso_bound_ms: gap.to_ms,
        tso_gaps: gaps_of(&clock_map).0,
        tso_jumps: encode_jumps(clock_map.jumps()),
        gc_safe_point: seen.safe_point.0,
        txn_safe_point: seen.safe_point.0,
        max_peer_count,
        keyspace_id_next: keyspaces.id_next(),
        feature_level: seen.level.into(),
        pins: vec![record::Pin {
            name: REBUILT_BARRIER.to_owned(),
            ts: seen.safe_point.0,
            ..record::Pin::default()
        }],
        ..record::State::default()
    };
    let mut state = State::from_record(state);
    state.restore_keyspaces(&seen.keyspaces, now);
    let state = state.to_record();
    // The member registers its name and addresses once it leads.
    let me = record::Member {
        id: member.0,
        ..record::Member::default()
    };
    (!known.is_empty()).then(|| Stored::beginning(member, vec![me], vec![member.0], FOUNDING, state))
}

/// Returns the large jumps as gaps. Otherwise GC would count them as age, and collect versions within their life time.
fn gaps_of(map: &ClockMap) -> Gaps {
    let mut gaps = Gaps::default();
    for &Jump { from_ms, to_ms, .. } in map.jumps() {
        if to_ms - from_ms >= GAP_MIN_MS {
            gaps.push(record::TsoGap { from_ms, to_ms });
        }
    }
    gaps
}

/// Returns the state after applying the member's whole log, including uncommitted entries.
pub fn state(stored: &Stored) -> Result<State, Error> {
    let mut state = State::from_record(stored.snapshot.state.clone());
    for entry in &stored.entries {
        if let Some(command) = command_of(entry)? {
            // A command that was rejected originally is rejected again, and changes nothing.
            let _outcome = state.apply(&command);
        }
    }
    Ok(state)
}

/// Returns the position of the member's last entry. Recover from the surviving member with the highest term, then index.
pub fn last(stored: &Stored) -> LogPosition {
    stored.entries.back().map_or(stored.snapshot.position, |entry| LogPosition {
        index: entry.index,
        term: entry.term,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use prost::Message;
    use proto::ferrite_pd::change_member::Kind;
    use proto::ferrite_pd::command::Kind as Command;
    use proto::ferrite_pd::{ChangeMember, CreateKeyspace, Member, ReserveIds, ReserveTso};
    use proto::ferrite_raft::Entry;
    use proto::metapb::{Peer, RegionEpoch};

    use super::*;
    use crate::cluster::keyspaces::COUNT_MAX;

    fn member(id: u64) -> Member {
        Member {
            id,
            name: format!("pd-{id}"),
            ..Member::default()
        }
    }

    fn recovery(from_ms: u64, time_ms: u64) -> Jump {
        Jump {
            from_ms,
            to_ms: from_ms + RECOVERY_SKIP_MS,
            time: WallTime(time_ms),
            cause: JumpCause::Recovery,
        }
    }

    fn entry(index: u64, command: Command) -> Entry {
        let changes_members = matches!(command, Command::ChangeMember(_));
        let encoded = record::Command { kind: Some(command) }.encode_to_vec();
        let (data, context) = if changes_members {
            (Vec::new(), [vec![0; 16], encoded].concat())
        } else {
            (encoded, Vec::new())
        };
        Entry {
            kind: if changes_members { 2 } else { 0 },
            term: 3,
            index,
            data: data.into(),
            context: context.into(),
        }
    }

    #[test]
    fn a_sole_survivor_applies_its_whole_log_and_skips_ids_and_time() {
        let mut stored = Stored::founding(MemberId(1), vec![member(1), member(2), member(3)]);
        let shop = CreateKeyspace {
            name: "shop".to_owned(),
            ..CreateKeyspace::default()
        };
        let reserves = [
            Command::CreateKeyspace(shop.clone()),
            Command::ReserveIds(ReserveIds { count: 500 }),
            Command::ReserveTso(ReserveTso {
                bound_ms: 9_000,
                ..ReserveTso::default()
            }),
        ];
        stored.entries = (2..).zip(reserves).map(|(index, command)| entry(index, command)).collect();
        stored.hard_state.term = 4;
        for (now, bound) in [(2_000, 9_000), (12_000, 12_000)] {
            let alone = alone(&stored, WallTime(now)).unwrap().expect("it is a member");
            assert_eq!(alone.snapshot.conf_state.voters, [1]);
            assert_eq!(alone.snapshot.state.members, [member(1)]);
            assert_eq!(alone.snapshot.state.tso_bound_ms, bound + RECOVERY_SKIP_MS);
            let clock_map = State::from_record(alone.snapshot.state.clone()).clock_map;
            assert_eq!(clock_map.jumps(), [recovery(bound, now)]);
            assert!(alone.snapshot.state.id_next > 500 + IDS_SKIPPED);
            assert_eq!(alone.snapshot.position, LogPosition { index: 4, term: 5 });
            let mut keyspaces = State::from_record(alone.snapshot.state).keyspaces;
            let known = keyspaces.find("shop").expect("it is in the log").id;
            let name = "next".to_owned();
            let next = keyspaces
                .create(&CreateKeyspace { name, ..shop.clone() })
                .expect("a good name")
                .id;
            assert!(next - known > COUNT_MAX as u32, "others may have been made");
            assert_eq!(alone.entries, VecDeque::new());
            assert_ne!(
                alone.identity.group, stored.identity.group,
                "the others are rejected if they return"
            );
        }
    }

    #[test]
    fn a_rebuilt_pd_is_ahead_of_what_the_store_has_seen() {
        let region = |id, start: &str, end: &str, version| Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: vec![Peer {
                id: id + 1,
                store_id: 4,
                ..Peer::default()
            }],
            ..Region::default()
        };
        let seen = |regions| Seen {
            cluster: ClusterId(7),
            level: ClusterLevel::NEWEST,
            regions,
            id: 500,
            ts: Ts::compose(9_000, 3),
            keyspace: 70_000,
            clock_map: ClockMap::default(),
            safe_point: Ts(40),
            keyspaces: Vec::new(),
        };
        assert_eq!(rebuild_from_store(MemberId(1), seen(Vec::new()), 3, WallTime(1)), None);
        let regions = vec![region(10, "a", "m", 3), region(12, "c", "f", 2), region(14, "m", "", 2)];
        let begun = rebuild_from_store(MemberId(1), seen(regions), 3, WallTime(2_000)).expect("there are regions");
        let state = State::from_record(begun.snapshot.state);
        assert_eq!(
            state.first_regions.iter().map(|region| region.id).collect::<Vec<_>>(),
            [10, 14]
        );
        assert!(state.is_bootstrapped() && state.cluster == ClusterId(7));
        assert_eq!(state.level, ClusterLevel::NEWEST);
        assert!(state.keyspaces.id_next() > 70_000);
        assert_eq!(state.gc.lowest_gc_safe_point(), Ts(40));
        assert!(state.id_next > 500 && state.tso_bound_ms >= 9_000 + RECOVERY_SKIP_MS);
        assert_eq!(state.clock_map.jumps(), [recovery(9_000, 2_000)]);

        let keyspaces = Vec::from_iter([(0, "DEFAULT", 0), (5, "a", 0), (6, "b", 1), (7, "c", 2), (8, "d", 3)].map(
            |(id, name, state)| KeyspacePolicy {
                id,
                name: name.to_owned(),
                state,
                quota: (state == 0).then(|| proto::ferrite_tenant::Quota {
                    gc_life_time_ms: 9,
                    ..Default::default()
                }),
            },
        ));
        let limited = Seen {
            keyspaces: keyspaces.clone(),
            ..seen(vec![region(10, "", "", 1)])
        };
        let begun = rebuild_from_store(MemberId(1), limited, 3, WallTime(2_000)).expect("there is a region");
        let state = State::from_record(begun.snapshot.state);
        assert!(state.tenants.is_untouched() && state.gc.keyspaces.contains_key(&5));
        assert_eq!((&state.tenants.keyspaces, state.tenants.version), (&keyspaces, 2_000));

        // The store remembers an earlier recovery, and has had no write since.
        let earlier = recovery(10_000, 10_000);
        let remembers = Seen {
            clock_map: ClockMap::new([earlier]),
            ..seen(vec![region(10, "", "", 1)])
        };
        let begun = rebuild_from_store(MemberId(1), remembers, 3, WallTime(18_000)).expect("there is a region");
        let State { clock_map, gc, .. } = State::from_record(begun.snapshot.state);
        assert_eq!(clock_map.jumps(), [earlier, recovery(earlier.to_ms + 7_000, 18_000)]);
        let now = clock_map.jumps()[1].skipped().end;
        assert_eq!(gc.gaps.before(now, 8_000), Ts::compose(9_000, 0), "GC counts neither jump");
    }

    #[test]
    fn a_recovery_is_still_known_after_release_0_3_has_dropped_the_jumps() {
        let stored = Stored::founding(MemberId(1), vec![member(1), member(2)]);
        let mut record = alone(&stored, WallTime(5_000))
            .unwrap()
            .expect("it is a member")
            .snapshot
            .state;
        record.tso_jumps.clear();
        assert_eq!(State::from_record(record).clock_map.jumps(), [recovery(5_000, 5_000)]);
    }

    #[test]
    fn a_removed_member_cannot_recover_alone() {
        let mut stored = Stored::founding(MemberId(1), vec![member(1), member(2)]);
        let removal = ChangeMember {
            kind: Kind::Remove as i32,
            member: Some(member(1)),
        };
        stored.entries = [entry(2, Command::ChangeMember(removal))].into();
        assert_eq!(alone(&stored, WallTime(1)).unwrap(), None);
    }
}
