//! Converts region heartbeats and operators to and from their wire form.

use proto::eraftpb::ConfChangeType;
use proto::pdpb::{self, PeerStats, RegionHeartbeatRequest, RegionHeartbeatResponse, TimeInterval};

use crate::cluster::regions::{DownPeer, Flow, RegionInfo};
use crate::schedule::operator::Operator;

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
pub fn operator_to_wire(info: &RegionInfo, operator: Operator) -> RegionHeartbeatResponse {
    let base_response = RegionHeartbeatResponse {
        region_id: info.region.id,
        region_epoch: info.region.region_epoch,
        target_peer: Some(info.leader),
        ..RegionHeartbeatResponse::default()
    };
    let change = |kind: ConfChangeType, peer| pdpb::ChangePeer {
        peer: Some(peer),
        change_type: kind as i32,
    };
    let change_peer = match operator {
        Operator::AddLearner(peer) => change(ConfChangeType::AddLearnerNode, peer),
        Operator::Promote { peer, instead_of: None } => change(ConfChangeType::AddNode, peer),
        Operator::Promote {
            peer,
            instead_of: Some(old),
        } => {
            let changes = vec![
                change(ConfChangeType::AddNode, peer),
                change(ConfChangeType::AddLearnerNode, old),
            ];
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
    if let Some(peer) = response.transfer_leader.as_ref().and_then(|transfer| transfer.peer) {
        return Some(Operator::TransferLeader(peer));
    }
    if let Some(joint) = &response.change_peer_v2 {
        let [new, old] = &joint.changes[..] else { return None };
        let kinds = (new.change_type(), old.change_type());
        return (kinds == (ConfChangeType::AddNode, ConfChangeType::AddLearnerNode)).then_some(Operator::Promote {
            peer: new.peer?,
            instead_of: Some(old.peer?),
        });
    }
    let change = response.change_peer.as_ref()?;
    let peer = change.peer?;
    Some(match change.change_type() {
        ConfChangeType::AddLearnerNode => Operator::AddLearner(peer),
        ConfChangeType::AddNode => Operator::Promote { peer, instead_of: None },
        ConfChangeType::RemoveNode => Operator::Remove(peer),
    })
}

/// The peers of a region that are down, in wire form.
pub fn down_peers(info: &RegionInfo) -> Vec<PeerStats> {
    let stats = |down: &DownPeer| PeerStats {
        peer: Some(down.peer),
        down_seconds: down.down_seconds,
    };
    info.down_peers.iter().map(stats).collect()
}
