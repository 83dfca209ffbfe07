//! Converts region heartbeats and operators to and from their wire form.

use base::RegionId;
use proto::eraftpb::ConfChangeType;
use proto::pdpb::{self, PeerStats, RegionHeartbeatRequest, RegionHeartbeatResponse, TimeInterval};

use crate::cluster::outbox::{Receipt, Wanted};
use crate::cluster::regions::{DownPeer, Flow, KeyRange, RegionInfo};
use crate::schedule::operator::{Dispatch, Operator};

/// The wire protocol gives sizes in MiB.
const MIB: u64 = 1 << 20;
/// Region sizes are capped at this, so that their sums cannot overflow.
const REGION_MIB_MAX: u64 = 1 << 20;

/// Converts a region heartbeat without validating it. Missing fields become empty.
pub fn heartbeat_of_wire(request: RegionHeartbeatRequest) -> RegionInfo {
    let down = |stats: PeerStats| DownPeer {
        peer: stats.peer.unwrap_or_default(),
        down_seconds: stats.down_seconds,
    };
    RegionInfo {
        region: request.region.unwrap_or_default(),
        leader: request.leader.unwrap_or_default(),
        term: request.term,
        down_peers: request.down_peers.into_iter().map(down).collect(),
        pending_peers: request.pending_peers,
        approximate_bytes: request.approximate_size.min(REGION_MIB_MAX) * MIB,
        approximate_keys: request.approximate_keys,
        flow: Flow {
            written_bytes: request.bytes_written,
            written_keys: request.keys_written,
            read_bytes: request.bytes_read,
            read_keys: request.keys_read,
            millis: request.interval.map_or(0, millis),
        },
    }
}

/// Returns the length of an interval, which the wire protocol gives in seconds.
fn millis(interval: TimeInterval) -> u32 {
    let seconds = interval.end_timestamp.saturating_sub(interval.start_timestamp);
    u32::try_from(seconds.saturating_mul(1000)).unwrap_or(u32::MAX)
}

/// Builds the heartbeat of a region, without a header.
pub fn heartbeat_to_wire(info: RegionInfo) -> RegionHeartbeatRequest {
    RegionHeartbeatRequest {
        down_peers: down_peers(&info),
        region: Some(info.region),
        leader: Some(info.leader),
        term: info.term,
        pending_peers: info.pending_peers,
        approximate_size: info.approximate_bytes.div_ceil(MIB),
        approximate_keys: info.approximate_keys,
        bytes_written: info.flow.written_bytes,
        keys_written: info.flow.written_keys,
        bytes_read: info.flow.read_bytes,
        keys_read: info.flow.read_keys,
        // Only the length of the interval matters.
        interval: Some(TimeInterval {
            start_timestamp: 0,
            end_timestamp: u64::from(info.flow.millis).div_ceil(1000),
        }),
        ..RegionHeartbeatRequest::default()
    }
}

/// Builds the response that sends an operator to the region's leader, without a header.
pub fn operator_to_wire(dispatch: Dispatch) -> RegionHeartbeatResponse {
    let base_response = RegionHeartbeatResponse {
        region_id: dispatch.region.0,
        region_epoch: Some(dispatch.epoch),
        target_peer: Some(dispatch.leader),
        ferrite_is_balancing: dispatch.is_balancing,
        ..RegionHeartbeatResponse::default()
    };
    let change = |kind: ConfChangeType, peer| pdpb::ChangePeer {
        peer: Some(peer),
        change_type: kind as i32,
    };
    let change_peer = match dispatch.operator {
        Operator::AddLearner(peer) => change(ConfChangeType::AddLearnerNode, peer),
        Operator::Promote { peer, instead_of: None } => change(ConfChangeType::AddNode, peer),
        Operator::Promote {
            peer,
            instead_of: Some(old),
        } => {
            let changes = vec![(ConfChangeType::AddNode, peer), (ConfChangeType::AddLearnerNode, old)];
            let operator = Operator::ChangePeers(changes);
            return operator_to_wire(Dispatch { operator, ..dispatch });
        }
        Operator::ChangePeers(changes) => {
            let changes = changes.into_iter().map(|(kind, peer)| change(kind, peer)).collect();
            return RegionHeartbeatResponse {
                change_peer_v2: Some(pdpb::ChangePeerV2 { changes }),
                ..base_response
            };
        }
        Operator::Remove(peer) => change(ConfChangeType::RemoveNode, peer),
        Operator::Split(keys) => {
            let policy = i32::from(if keys.is_empty() {
                pdpb::CheckPolicy::Scan
            } else {
                pdpb::CheckPolicy::Usekey
            });
            return RegionHeartbeatResponse {
                split_region: Some(pdpb::SplitRegion { policy, keys }),
                ..base_response
            };
        }
        Operator::Merge(target) => {
            return RegionHeartbeatResponse {
                merge: Some(pdpb::Merge { target: Some(target) }),
                ..base_response
            };
        }
        Operator::TransferLeader(peer) => {
            let transfer_leader = Some(pdpb::TransferLeader {
                peer: Some(peer),
                ..pdpb::TransferLeader::default()
            });
            return RegionHeartbeatResponse {
                transfer_leader,
                ..base_response
            };
        }
    };
    RegionHeartbeatResponse {
        change_peer: Some(change_peer),
        ..base_response
    }
}

/// Returns the operator in a heartbeat response, if it has one that this version supports.
pub fn operator_of_wire(response: &RegionHeartbeatResponse) -> Option<Operator> {
    if let Some(split) = &response.split_region {
        return Some(Operator::Split(split.keys.clone()));
    }
    if let Some(target) = response.merge.as_ref().and_then(|merge| merge.target.clone()) {
        return Some(Operator::Merge(target));
    }
    if let Some(transfer) = &response.transfer_leader {
        return transfer
            .peer
            .or(transfer.peers.first().copied())
            .map(Operator::TransferLeader);
    }
    let changes = match &response.change_peer_v2 {
        Some(several) => &several.changes[..],
        None => std::slice::from_ref(response.change_peer.as_ref()?),
    };
    let read = |change: &pdpb::ChangePeer| Some((ConfChangeType::try_from(change.change_type).ok()?, change.peer?));
    let changes: Vec<_> = changes.iter().map(read).collect::<Option<_>>()?;
    Some(match changes[..] {
        [(ConfChangeType::AddLearnerNode, peer)] => Operator::AddLearner(peer),
        [(ConfChangeType::AddNode, peer)] => Operator::Promote { peer, instead_of: None },
        [(ConfChangeType::RemoveNode, peer)] => Operator::Remove(peer),
        [(ConfChangeType::AddNode, peer), (ConfChangeType::AddLearnerNode, old)] => Operator::Promote {
            peer,
            instead_of: Some(old),
        },
        _ => Operator::ChangePeers(changes),
    })
}

pub fn receipt_to_wire(receipt: &Receipt) -> pdpb::HeartbeatReceipt {
    let mut wire = pdpb::HeartbeatReceipt {
        idle_skips: receipt.idle_skips,
        ..Default::default()
    };
    for wanted in receipt.wanted.iter().cloned() {
        match wanted {
            Wanted::Id(id) => wire.wanted_ids.push(id.0),
            Wanted::Range(range) => wire.wanted_ranges.push(pdpb::KeyRange {
                start_key: range.start,
                end_key: range.end,
            }),
            Wanted::EndingAt(key) => wire.wanted_ends.push(key),
        }
    }
    wire
}

pub fn receipt_of_wire(wire: pdpb::HeartbeatReceipt) -> Receipt {
    let ids = wire.wanted_ids.into_iter().map(RegionId).map(Wanted::Id);
    let ends = wire.wanted_ends.into_iter().map(Wanted::EndingAt);
    let ranges = wire
        .wanted_ranges
        .iter()
        .map(|range| KeyRange::new(&range.start_key, &range.end_key));
    Receipt {
        wanted: ids.chain(ends).chain(ranges.map(Wanted::Range)).collect(),
        idle_skips: wire.idle_skips,
    }
}

/// The peers of a region that are down, in wire form.
pub fn down_peers(info: &RegionInfo) -> Vec<PeerStats> {
    let stats = |down: &DownPeer| PeerStats {
        peer: Some(down.peer),
        down_seconds: down.down_seconds,
    };
    info.down_peers.iter().map(stats).collect()
}

#[cfg(test)]
mod tests {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    use proto::metapb::PeerRole;

    use super::*;
    use crate::schedule::testkit::{peer, region};

    /// TiKV's PD sends every membership change as a `ChangePeerV2`.
    #[test]
    fn change_peer_v2_may_have_any_number_of_changes() {
        let [a, b, c] = [4, 5, 6].map(|store| peer(store, PeerRole::Learner));
        let dispatch = |changes| Dispatch::new(&region("1 2 3"), Operator::ChangePeers(changes));
        let read = |changes| operator_of_wire(&operator_to_wire(dispatch(changes)));
        assert_eq!(read(vec![(AddLearnerNode, a)]), Some(Operator::AddLearner(a)));
        assert_eq!(read(vec![(RemoveNode, a)]), Some(Operator::Remove(a)));
        let promote = |instead_of| Some(Operator::Promote { peer: a, instead_of });
        assert_eq!(read(vec![(AddNode, a)]), promote(None));
        assert_eq!(read(vec![(AddNode, a), (AddLearnerNode, b)]), promote(Some(b)));
        for changes in [vec![], vec![(AddNode, a), (AddNode, b), (AddLearnerNode, c)]] {
            assert_eq!(read(changes.clone()), Some(Operator::ChangePeers(changes)));
        }
    }
}
