//! Decides whether enough replicas can apply an ingestion.
//!
//! A replica that lacks the files of an entry stops there until a Raft snapshot arrives. If two ingestions left out different
//! followers, each follower would stop at one of them, and only the leader would have all the data. So before the leader leaves
//! out a replica, a quorum of those with the files confirms that it has applied every earlier ingestion. The replicas answer
//! from their own state, so the rule also holds across a leader change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{MonoTime, StoreId, runtime};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use proto::ferrite_raft::PinRequest;
use proto::metapb::{PeerRole, Region};

use super::{CATCH_UP_TIMEOUT, Error, Importer, Replication, Result};

/// How long the leader waits for the other replicas once it has a quorum. A replica that is left out needs a whole snapshot.
const STRAGGLER_TIMEOUT: Duration = CATCH_UP_TIMEOUT;

impl Importer {
    /// Returns the stores that have pinned the files. They include this store and a majority of the voters.
    pub(super) async fn pin_on_quorum(
        &self,
        region: &Region,
        request: &PinRequest,
        deadline: MonoTime,
    ) -> Result<BTreeSet<StoreId>> {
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
            if give_up.is_none() {
                let reason = "it did not respond in time".to_owned();
                return Err(failures.remove(&store).unwrap_or(Error::Replica { store, reason }));
            }
            runtime::reach("ingest_without_replica");
        }
        Ok(pinned)
    }
}

/// Succeeds once a quorum of the stores in `pinned` has applied the log up to `applied_index`, which the `leader` has done.
pub(super) async fn confirm_caught_up(
    replication: &dyn Replication,
    region: &Region,
    leader: StoreId,
    pinned: &BTreeSet<StoreId>,
    applied_index: u64,
    deadline: MonoTime,
) -> Result<()> {
    let confirm = |store: StoreId| {
        let request = PinRequest {
            store_id: store.0,
            region_id: region.id,
            epoch: region.region_epoch,
            applied_index,
            ..PinRequest::default()
        };
        replication.pin(request, deadline).map(move |result| (store, result))
    };
    let followers = pinned.iter().copied().filter(|store| *store != leader);
    let mut calls: FuturesUnordered<_> = followers.map(confirm).collect();
    let (mut caught_up, mut behind) = (BTreeSet::from([leader]), leader);
    while !is_quorum(region, &caught_up) {
        match calls.next().await {
            Some((store, Ok(()))) => drop(caught_up.insert(store)),
            Some((store, Err(_))) => behind = store,
            None => {
                let reason = "it has not caught up with the leader".to_owned();
                return Err(Error::Replica { store: behind, reason });
            }
        }
    }
    Ok(())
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
    use engine::kv;
    use futures::future::{self, BoxFuture};
    use proto::ferrite_raft::Ingest;
    use proto::metapb::Peer;
    use tonic::Status;

    use super::*;

    /// The applied indexes of stores 1, 2 and so on. A store without one never responds.
    struct Replicas<'a>(&'a [Option<u64>]);

    impl Replication for Replicas<'_> {
        fn pin(&self, request: PinRequest, _: MonoTime) -> BoxFuture<'_, std::result::Result<(), Status>> {
            match self.0[request.store_id as usize - 1] {
                Some(applied) if applied >= request.applied_index => future::ok(()).boxed(),
                Some(_) => future::err(Status::aborted("behind")).boxed(),
                None => future::pending().boxed(),
            }
        }

        fn propose(&self, _: &kv::Context, _: Ingest, _: kv::Reply<()>) {
            panic!("a confirmation proposes nothing");
        }
    }

    #[test]
    fn a_follower_that_is_stopped_at_an_earlier_entry_does_not_count() {
        let confirm = |applied: &[Option<u64>], pinned: &[u64]| {
            let peer = |store_id| Peer {
                store_id,
                ..Peer::default()
            };
            let region = Region {
                peers: (1..=applied.len() as u64).map(peer).collect(),
                ..Region::default()
            };
            let (replicas, pinned) = (Replicas(applied), pinned.iter().copied().map(StoreId).collect());
            let result = confirm_caught_up(&replicas, &region, StoreId(1), &pinned, 9, MonoTime(0)).now_or_never();
            result.expect("the responses decide").map_err(|error| match error {
                Error::Replica { store, .. } => store.0,
                error => panic!("{error}"),
            })
        };
        // Store 3 lacked the files of entry 9. Only store 2 may take part in the next ingestion without the other.
        assert_eq!(confirm(&[Some(9), Some(9), Some(8)], &[1, 3]), Err(3));
        assert_eq!(confirm(&[Some(9), Some(9), Some(8)], &[1, 2]), Ok(()));
        assert_eq!(confirm(&[Some(9), None, Some(9), Some(10), Some(8)], &[1, 2, 3, 4]), Ok(()));
        assert_eq!(confirm(&[Some(9), Some(9), Some(9), Some(8), Some(9)], &[1, 2, 4]), Err(4));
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
