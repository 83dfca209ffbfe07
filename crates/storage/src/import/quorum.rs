//! Pins the files of an ingestion on enough replicas to propose it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::ferrite_raft::PinRequest;
use proto::metapb::{PeerRole, Region};

use super::{CATCH_UP_TIMEOUT, Error, Importer, Result};
use crate::runtime;

/// How long the leader waits for the other replicas once it has a quorum. A replica that is left out needs a whole snapshot.
const STRAGGLER_TIMEOUT: Duration = CATCH_UP_TIMEOUT;
/// How long a replica that was left out does not count for a quorum. By then it has stopped at the entry, and rejects pins.
const LEFT_OUT_TIME: Duration = Duration::from_secs(3);

/// The replicas that lack the files of a recent ingestion, by region and store.
///
/// If two ingestions left out different followers, each would stop at another entry, and only the leader would have all the data.
#[derive(Default)]
pub(super) struct LeftOut(BTreeMap<(u64, StoreId), MonoTime>);

impl LeftOut {
    /// Records the replicas that are not in `pinned`. Fails with a store instead if the quorum depends on one that was left out.
    fn admit(&mut self, region: &Region, pinned: &BTreeSet<StoreId>, now: MonoTime) -> std::result::Result<(), StoreId> {
        self.0.retain(|_, until| now < *until);
        let (behind, current): (BTreeSet<_>, _) = pinned.iter().partition(|store| self.0.contains_key(&(region.id, **store)));
        if let Some(&store) = behind.first().filter(|_| !is_quorum(region, &current)) {
            return Err(store);
        }
        let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        let missing = stores.filter(|store| !pinned.contains(store));
        self.0.extend(missing.map(|store| ((region.id, store), now + LEFT_OUT_TIME)));
        Ok(())
    }
}

impl Importer {
    /// Succeeds if this store and a majority of the voters have pinned the files, and all other replicas can do without them.
    pub(super) async fn pin_on_quorum(&self, region: &Region, request: &PinRequest, deadline: MonoTime) -> Result<()> {
        let me = self.parts.store;
        let mut stores: Vec<_> = region.peers.iter().map(|peer| StoreId(peer.store_id)).collect();
        let call = |store| async move { (store, self.pin_on(store, request.clone(), deadline).await) };
        let mut calls: FuturesUnordered<_> = stores.iter().copied().map(call).collect();
        let (mut pinned, mut failures, mut give_up) = (BTreeSet::new(), BTreeMap::new(), None::<MonoTime>);
        loop {
            let next = match give_up {
                None => calls.next().await,
                Some(give_up) => runtime::timeout_at(give_up, calls.next()).await.flatten(),
            };
            match next {
                Some((store, Ok(()))) => drop(pinned.insert(store)),
                Some((store, Err(error))) => drop(failures.insert(store, error)),
                None => break,
            }
            if give_up.is_none() && pinned.contains(&me) && is_quorum(region, &pinned) {
                give_up = Some(runtime::now() + STRAGGLER_TIMEOUT);
            }
        }
        if let Some(error) = failures.remove(&me) {
            return Err(error);
        }
        stores.retain(|store| !pinned.contains(store));
        for store in stores {
            if give_up.is_none() || !self.parts.replication.tolerates_missing_files(store, deadline).await {
                let reason = "it did not respond in time".to_owned();
                return Err(failures.remove(&store).unwrap_or(Error::Replica { store, reason }));
            }
            runtime::reach("ingest_without_replica");
        }
        let admitted = self.left_out.lock().admit(region, &pinned, runtime::now());
        admitted.map_err(|store| Error::Replica {
            store,
            reason: "it has not caught up with an earlier ingestion".to_owned(),
        })
    }
}

/// Whether `stores` have a majority of the voters, in both halves of a joint configuration.
fn is_quorum(region: &Region, stores: &BTreeSet<StoreId>) -> bool {
    [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|half| {
        let voters = region
            .peers
            .iter()
            .filter(|peer| [PeerRole::Voter, half].contains(&peer.role()));
        let included = voters.clone().filter(|peer| stores.contains(&StoreId(peer.store_id)));
        2 * included.count() > voters.count()
    })
}

#[cfg(test)]
mod tests {
    use proto::metapb::Peer;

    use super::*;

    #[test]
    fn consecutive_ingestions_cannot_leave_out_different_followers() {
        let peer = |store_id| Peer {
            store_id,
            ..Peer::default()
        };
        let region = Region {
            peers: (1..=3).map(peer).collect(),
            ..Region::default()
        };
        let (mut left_out, start) = (LeftOut::default(), MonoTime(0));
        let mut admit = |stores: &[u64], now| left_out.admit(&region, &stores.iter().copied().map(StoreId).collect(), now);
        assert_eq!(admit(&[1, 2], start), Ok(()));
        assert_eq!(admit(&[1, 3], start), Err(StoreId(3)));
        assert_eq!(admit(&[1, 2, 3], start), Ok(()));
        assert_eq!(admit(&[1, 2], start), Ok(()));
        assert_eq!(admit(&[1, 3], start + LEFT_OUT_TIME), Ok(()));
    }

    #[test]
    fn a_quorum_ignores_learners_and_covers_both_halves_of_a_joint_configuration() {
        use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
        let check = |roles: &[PeerRole], stores: &[u64]| {
            let peer = |(store_id, role): (u64, &PeerRole)| Peer {
                store_id,
                role: *role as i32,
                ..Peer::default()
            };
            let region = Region {
                peers: (1..).zip(roles).map(peer).collect(),
                ..Region::default()
            };
            is_quorum(&region, &stores.iter().copied().map(StoreId).collect())
        };
        assert!(check(&[Voter, Voter, Voter, Learner], &[1, 3]));
        assert!(!check(&[Voter, Voter, Voter, Learner], &[1, 4]));
        assert!(!check(&[Voter, Voter], &[1]));
        assert!(!check(&[Voter, Voter, DemotingVoter, IncomingVoter], &[1, 3]));
        assert!(check(&[Voter, Voter, DemotingVoter, IncomingVoter], &[1, 3, 4]));
    }
}
