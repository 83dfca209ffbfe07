//! The form in which a running store reports its [`Facts`].

use base::{PeerId, RegionId, StoreId};
use proto::ferrite_raft::{ApplyState, RaftState, RegionState, region_state};
use proto::ferrite_rescue::RegionFacts;

use super::{Facts, LogFacts, State};
use crate::log::LogPosition;
use crate::region::merge::Merging;

pub fn to_wire(facts: &Facts) -> RegionFacts {
    let (merging, log) = (facts.merging.clone().unwrap_or_default(), &facts.log);
    let state = match facts.merging {
        Some(_) => region_state::State::Merging,
        None => region_state::State::Normal,
    };
    RegionFacts {
        state: Some(RegionState {
            state: state as i32,
            region: Some(facts.region.clone()),
            peer_id: facts.peer.0,
            since: Some(facts.since),
            target: facts.merging.is_some().then_some(merging.target),
            merge_index: merging.at.index,
            merge_term: merging.at.term,
            ..RegionState::default()
        }),
        applied: Some(ApplyState {
            applied_index: facts.applied.index,
            applied_term: facts.applied.term,
            ..ApplyState::default()
        }),
        log: Some(RaftState {
            term: log.term,
            vote: log.vote,
            commit: log.commit,
            truncated_index: log.truncated.index,
            truncated_term: log.truncated.term,
        }),
        last_index: log.last.index,
        last_term: log.last.term,
        known: Some(facts.known.clone()),
        later_terms: facts.later_terms.iter().map(|run| (run.term, run.index)).collect(),
        lineage: Some(facts.lineage.clone()),
        idle_entries: facts.idle_entries,
    }
}

/// Decodes a store's report of a region.
pub fn from_wire(store: StoreId, wire: RegionFacts) -> Facts {
    let (state, applied, log) = (
        wire.state.unwrap_or_default(),
        wire.applied.unwrap_or_default(),
        wire.log.unwrap_or_default(),
    );
    let position = |index, term| LogPosition { index, term };
    let merging = state.target.clone().map(|target| Merging {
        target,
        at: position(state.merge_index, state.merge_term),
    });
    let truncated = position(log.truncated_index, log.truncated_term);
    let applied = position(applied.applied_index, applied.applied_term);
    let mut later_terms = Vec::from_iter(wire.later_terms.iter().map(|(&term, &index)| position(index, term)));
    later_terms.sort_by_key(|run| run.index);
    Facts {
        store,
        peer: PeerId(state.peer_id),
        state: match &merging {
            _ if applied.index < truncated.index => State::Applying,
            Some(_) => State::Merging,
            None => State::Normal,
        },
        since: state.since.unwrap_or_default(),
        region: state.region.unwrap_or_default(),
        known: wire.known.unwrap_or_default(),
        merging,
        merged_into: RegionId(0),
        applied,
        log: LogFacts {
            term: log.term,
            vote: log.vote,
            commit: log.commit,
            truncated,
            last: position(wire.last_index, wire.last_term),
        },
        later_terms,
        lineage: wire.lineage.unwrap_or_default(),
        idle_entries: wire.idle_entries,
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb::Region;

    use super::*;

    #[test]
    fn facts_round_trip_through_the_wire_format() {
        let position = |index| LogPosition { index, term: 6 };
        let mut facts = Facts {
            store: StoreId(3),
            region: Region {
                id: 7,
                start_key: "a".into(),
                ..Region::default()
            },
            known: Region::default(),
            peer: PeerId(70),
            state: State::Normal,
            merging: None,
            merged_into: RegionId(0),
            since: Default::default(),
            applied: position(8),
            log: LogFacts {
                term: 9,
                vote: 2,
                commit: 8,
                truncated: position(5),
                last: LogPosition { index: 12, term: 9 },
            },
            later_terms: vec![LogPosition { index: 9, term: 7 }, LogPosition { index: 11, term: 9 }],
            lineage: proto::ferrite_raft::Lineage {
                contradicted_in: 9,
                ..Default::default()
            },
            idle_entries: 2,
        };
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
        facts.state = State::Merging;
        facts.merging = Some(Merging {
            target: Region::default(),
            at: position(8),
        });
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
        (facts.state, facts.log.truncated.index) = (State::Applying, 10);
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
    }
}
