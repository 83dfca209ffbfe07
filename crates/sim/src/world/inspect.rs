//! Inspects and compares the data of the stores.

use std::collections::BTreeSet;

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use engine::{Cf, keys};
use proto::ferrite_raft::{Change, change};
use raftstore::command::{self, RANGE_CONTEXT};
use raftstore::log::RaftLog;
use raftstore::peer::Peer;

use super::{Failure, World};

/// One store's replica of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    pub store: u64,
    pub peer: PeerId,
    pub applied: u64,
    pub committed: u64,
    /// The first index that the Raft log still holds.
    pub first_index: u64,
    pub last_index: u64,
    pub members: usize,
    /// The pairs of all user data column families. Garbage is excluded, because each replica collects it at a different time.
    pub pairs: Vec<(Cf, Bytes, Bytes)>,
}

impl World {
    /// Returns the regions that have a peer on any running store.
    pub fn region_ids(&self) -> BTreeSet<RegionId> {
        let running = self.stores.keys().filter_map(|&store| self.running(store));
        running.flat_map(|store| store.peers().map(Peer::region_id)).collect()
    }

    /// Returns a region's replicas on running stores. Omits peers that are uninitialized or are installing a snapshot.
    pub fn replicas(&self, region: RegionId) -> Vec<Replica> {
        let is_whole = |store: &&u64| self.running(**store).is_some_and(|running| !running.is_installing(region));
        let stores = self.stores.keys().filter(is_whole);
        stores.filter_map(|&store| self.replica(store, region)).collect()
    }

    /// A store's replica of a region. A store that may be corrupt is not read, because it must find the corruption by itself.
    pub fn replica(&self, store: u64, region: RegionId) -> Option<Replica> {
        let running = self.running(store).filter(|running| !running.data().may_be_corrupt)?;
        let peer = running.peer(region).filter(|peer| peer.is_initialized())?;
        let range = running.region(region)?;
        let (start, end) = (keys::data_key(&range.start_key), keys::data_end_key(&range.end_key));
        let snapshot = running.data().engine.snapshot();
        let pairs_of = |cf| {
            let mut cursor = snapshot.cursor(cf, &start, &end).expect("reads do not fail");
            let mut is_garbage = txn::gc::garbage_filter(cf, self.pins.collected());
            std::iter::from_fn(move || cursor.next().expect("reads do not fail"))
                .filter(move |(key, value)| !is_garbage(key, value))
        };
        let pairs = Cf::DATA
            .into_iter()
            .flat_map(|cf| pairs_of(cf).map(move |(key, value)| (cf, key, value)))
            .collect();
        Some(Replica {
            store,
            peer: peer.peer_id(),
            applied: running.applied(region),
            committed: peer.committed_index(),
            first_index: peer.first_index(),
            last_index: peer.last_index(),
            members: range.peers.len(),
            pairs,
        })
    }

    /// Whether every member of every region has applied the same index, and no store holds a peer that is no member.
    pub fn replicas_agree(&self) -> bool {
        self.region_ids().into_iter().all(|region| self.agrees(region))
    }

    fn agrees(&self, region: RegionId) -> bool {
        let Some((_, leader)) = self.leader(region) else {
            return false;
        };
        let wanted = leader.last_index();
        let members = &leader.region().peers;
        let is_member = |peer: &Peer| members.iter().any(|member| member.id == peer.peer_id().0);
        let have_all = members.iter().all(|member| {
            let peer = self.running(member.store_id).and_then(|store| store.peer(region));
            peer.is_some_and(|peer| peer.applied().index == wanted && peer.peer_id().0 == member.id)
        });
        let mut peers = self.stores.keys().filter_map(|&store| self.running(store)?.peer(region));
        have_all && peers.all(is_member)
    }

    /// Compares the data of all members that applied the same index.
    pub fn check_replicas(&self) -> Result<(), Failure> {
        self.region_ids().into_iter().try_for_each(|region| self.check_region(region))
    }

    fn check_region(&self, region: RegionId) -> Result<(), Failure> {
        let mut replicas = self.replicas(region);
        replicas.retain(|replica| !self.may_have_applied_part(region, replica));
        for (at, one) in replicas.iter().enumerate() {
            for other in replicas[..at].iter().filter(|other| other.applied == one.applied) {
                if let Some(what) = difference(one, other) {
                    return Err(Failure::ReplicasDiffer { region: region.0, what });
                }
            }
        }
        Ok(())
    }

    /// Returns true if the replica's next entry deletes a range or ingests files. A crash can keep some of its effects, and lose the
    /// applied index that covers them.
    fn may_have_applied_part(&self, region: RegionId, replica: &Replica) -> bool {
        let (store, next) = (self.running(replica.store).expect("it has a replica"), replica.applied + 1);
        let entries = store.data().log.entries(region, next, next + 1, u64::MAX);
        let Some(entry) = entries.expect("reads do not fail").pop() else {
            return false;
        };
        // Unlike the others, the entries of GC mix range deletions with other changes.
        let is_range = |change: &Change| change.kind() == change::Kind::DeleteRange;
        entry.context == RANGE_CONTEXT || command::decode(&entry.data).is_ok_and(|command| command.changes.iter().any(is_range))
    }

    /// Returns a running store, for scenarios that inspect it.
    pub fn store(&self, store: StoreId) -> Option<&crate::store::Store> {
        self.running(store.0)
    }
}

fn difference(one: &Replica, other: &Replica) -> Option<String> {
    if one.pairs == other.pairs {
        return None;
    }
    let place = format!("stores {} and {} at applied index {}", one.store, other.store, one.applied);
    let missing = |a: &Replica, b: &Replica| {
        a.pairs
            .iter()
            .find(|pair| b.pairs.binary_search(pair).is_err())
            .map(|(_, key, _)| key.clone())
    };
    let key = missing(one, other).or_else(|| missing(other, one)).unwrap_or_default();
    Some(format!("{place}, first at key {:?}", keys::region_key(&key)))
}
