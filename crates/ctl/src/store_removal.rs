//! What `store remove` checks, beyond PD's check that the store is down.

use anyhow::bail;
use client::RawClient;
use proto::metapb::{PeerRole, Region, StoreState};

/// Fails if a region could never have a quorum again without store `id`. A removed store cannot rejoin, even with its data.
pub async fn check(client: &RawClient, id: u64) -> anyhow::Result<()> {
    let stores = client.pd().stores(false).await?;
    let tombstones = stores.iter().filter(|store| store.state() == StoreState::Tombstone);
    let removed: Vec<u64> = tombstones.map(|store| store.id).collect();
    let listed = super::inspect::list(client, usize::MAX).await?;
    let mut regions = listed.iter().filter_map(|listed| listed.region.as_ref());
    if let Some(region) = regions.find(|region| depends_on(region, id, &removed)) {
        bail!(
            "region {} can have no quorum without store {id}: start that store, or give up the writes that only it has with \
             `ferrite ctl unsafe-recover --lost-stores`",
            region.id
        );
    }
    Ok(())
}

/// Returns true if `store` votes in `region`, and the other voters that are not `removed` are no majority.
fn depends_on(region: &Region, store: u64, removed: &[u64]) -> bool {
    let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
    let voters: Vec<u64> = voters.map(|peer| peer.store_id).collect();
    let left = voters.iter().filter(|id| **id != store && !removed.contains(id)).count();
    voters.contains(&store) && !removed.contains(&store) && 2 * left <= voters.len()
}

#[cfg(test)]
mod tests {
    use proto::metapb::Peer;

    use super::*;

    #[test]
    fn a_store_that_a_quorum_needs_is_not_removed() {
        // Store 9 has a learner.
        let needs_first = |stores: &[u64], removed: &[u64]| {
            let peer = |&store_id: &u64| Peer {
                store_id,
                role: if store_id == 9 { PeerRole::Learner } else { PeerRole::Voter } as i32,
                ..Peer::default()
            };
            let region = Region {
                peers: stores.iter().map(peer).collect(),
                ..Region::default()
            };
            depends_on(&region, 1, removed)
        };
        assert!(needs_first(&[1], &[]) && needs_first(&[1, 2, 9], &[]) && needs_first(&[1, 2, 3], &[2]));
        assert!(!needs_first(&[1, 2, 3], &[]) && !needs_first(&[2, 3, 4], &[2, 3]));
    }
}
