//! Tests of the interval between a split and the creation of its peers.

use raft::eraftpb::MessageType;

use super::*;

/// Dropping the request would leave the new region without a leader for an election timeout. TiKV's Java client times out after 2
/// s.
#[test]
fn vote_request_is_buffered_during_split() {
    let cluster = Cluster::new(3, 3);
    let shared = cluster.stores()[1].shared.clone();
    let [parent, mut child] = <[Region; 2]>::try_from(regions(3)).expect("two regions");
    (child.id, child.start_key, child.end_key) = (3, "".into(), "c".into());
    child.peers.iter_mut().for_each(|peer| peer.id += 10);
    let request = RaftMessage {
        region_id: child.id,
        from: Some(child.peers[0]),
        to: Some(child.peers[1]),
        epoch: child.region_epoch,
        kind: MessageType::MsgRequestPreVote as u32,
        term: 9,
        ..RaftMessage::default()
    };
    let me = parent.peers[1];
    let parts = crate::region::split::Parts {
        region: Region {
            start_key: child.end_key.clone(),
            ..parent
        },
        children: vec![child],
    };
    let (created, ()) = shared.registry.split(&parts, &me, |_| ());
    assert_eq!(created.len(), 1);

    cluster.stores()[1].on_messages(vec![request.clone()]);
    assert_eq!(shared.registry.take_early(RegionId(3)), [request]);
}
