use std::sync::Arc;

use base::{MonoTime, StoreId};
use engine::MemEngine;
use proto::ferrite_raft::RaftState;
use proto::metapb;

use super::*;
use crate::apply::{ApplyTask, Committed};
use crate::log::{Entry, MemLog};
use crate::offline;
use crate::snapshot::MemSnapshots;

const ID: RegionId = RegionId(3);

/// Returns a stopped store that has applied entries 6 to 10 of term 7, while its log was `synced`. The log now has the current
/// `term`, and entries of these `terms` from index 6 on.
fn crashed(synced: Option<u64>, term: u64, terms: &[u64]) -> Store {
    let (engine, log) = (Arc::<MemEngine>::default(), Arc::<MemLog>::default());
    let me = metapb::Peer {
        id: 10,
        store_id: 1,
        ..Default::default()
    };
    let region = metapb::Region {
        id: ID.0,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![me],
        ..Default::default()
    };
    crate::store::write_regions(&*engine, &*log, StoreId(1), &[region]).unwrap();
    let (snapshots, staging) = (Arc::<MemSnapshots>::default(), Arc::<engine::staging::MemStaging>::default());
    let mut store = Store::new(StoreId(1), Arc::default(), engine, log, snapshots, staging, 7);

    let (_, mut applier) = store.recover(MonoTime(0)).unwrap().remove(0);
    let committed = |index| Committed {
        index,
        term: 7,
        synced: synced.filter(|synced| *synced < index),
        ..Committed::default()
    };
    let _outcome = applier.run(ApplyTask::Entries((6..=10).map(committed).collect())).unwrap();

    let entry = |(index, term): (u64, &u64)| Entry {
        index,
        term: *term,
        ..Entry::default()
    };
    let state = RaftState {
        term,
        vote: 10,
        ..store.log.find(ID).unwrap().unwrap().state
    };
    let write = RaftWrite {
        region: ID,
        entries: (6..).zip(terms).map(entry).collect(),
        state: Some(state),
        ..RaftWrite::default()
    };
    store.log.write(&[write], true).unwrap();
    store
}

/// Restarts the store, and returns the first and the last index of the log. The offline check must predict the outcome.
fn restart(store: &mut Store) -> Result<(u64, u64)> {
    let facts = offline::read(StoreId(1), &*store.engine, &*store.log).unwrap();
    let faults = offline::check(&facts, &*store.log, &*store.snapshots).unwrap();
    store.registry = Arc::default();
    let recovered = store.recover(MonoTime(0));
    assert_eq!(faults.is_empty(), recovered.is_ok(), "{faults:?}");
    let (peer, _) = recovered?.remove(0);
    assert_eq!((peer.applied().index, peer.committed_index()), (10, 10));
    assert_eq!(facts[0].log.last.index, peer.last_index());
    Ok((peer.first_index(), peer.last_index()))
}

#[test]
fn log_that_lost_only_unsynced_entries_continues_after_the_applied_one() {
    for terms in [&[7, 7][..], &[7, 7, 7, 7], &[7, 7, 8, 8, 8, 8]] {
        let mut store = crashed(Some(7), 8, terms);
        for _ in 0..2 {
            assert_eq!(restart(&mut store).unwrap(), (11, 10), "{terms:?}");
        }
        let found = store.log.find(ID).unwrap().unwrap();
        assert_eq!((found.state.term, found.state.vote, found.state.truncated_term), (8, 10, 7));
        assert!(found.term_runs.is_empty());
    }
}

#[test]
fn log_that_has_the_applied_entry_is_kept() {
    assert_eq!(restart(&mut crashed(Some(7), 7, &[7; 6])).unwrap(), (6, 11));
}

#[test]
fn log_that_lost_synced_data_is_rejected() {
    for (synced, term, terms) in [(Some(7), 7, &[7][..]), (None, 7, &[7; 4][..]), (Some(7), 6, &[6, 6][..])] {
        let outcome = restart(&mut crashed(synced, term, terms));
        assert!(matches!(outcome, Err(Error::Inconsistent { .. })), "{outcome:?}");
    }
}
