//! Builds the parts that many PD responses share.

use pd::MemberId;
use proto::metapb::Region;
use proto::pdpb::{GetMembersResponse, Member};
use proto::{ferrite_pd, keyspacepb, pdpb};

use super::Answer;

/// Converts a region to one of the response types that have these fields. PD does not keep buckets.
macro_rules! found {
    ($info:expr => $answer:ident) => {
        $answer {
            region: Some($info.region.clone()),
            leader: Some($info.leader.clone()),
            down_peers: pd::wire::down_peers($info),
            pending_peers: $info.pending_peers.clone(),
            ..$answer::default()
        }
    };
}
pub(super) use found;

/// Returns the regions and their leaders as two lists, for the oldest form of the scan response.
pub(super) fn in_lists(regions: &[pdpb::Region]) -> (Vec<Region>, Vec<proto::metapb::Peer>) {
    regions
        .iter()
        .map(|found| (found.region.clone().unwrap_or_default(), found.leader.unwrap_or_default()))
        .unzip()
}

/// Removes the down peers from a region's peers. TiDB's import tools write to every listed peer and fail if one is unreachable,
/// although stores need only a majority to ingest.
pub(super) fn hide_down_peers(found: &mut pdpb::Region) {
    let down = || found.down_peers.iter().filter_map(|stats| stats.peer);
    if let Some(region) = &mut found.region {
        region.peers.retain(|peer| down().all(|down| down.id != peer.id));
    }
}

pub(super) fn members(all: Vec<ferrite_pd::Member>, leader: Option<MemberId>) -> GetMembersResponse {
    let member = |member: ferrite_pd::Member| Member {
        name: member.name,
        member_id: member.id,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        binary_version: crate::tikv_version::get().to_owned(),
        ferrite_tso_frames: true,
        ..Member::default()
    };
    let members: Vec<Member> = all.into_iter().map(member).collect();
    let leader = leader.and_then(|leader| members.iter().find(|member| member.member_id == leader.0).cloned());
    GetMembersResponse {
        etcd_leader: leader.clone(),
        leader,
        members,
        ..GetMembersResponse::default()
    }
}

macro_rules! answers {
    ($package:ident: $($answer:ident),* $(,)?) => {
        $(impl Answer for $package::$answer {
            fn set_header(&mut self, header: pdpb::ResponseHeader) {
                self.header = Some(header);
            }
        })*
    };
}

answers! { keyspacepb: GetAllKeyspacesResponse, UpdateKeyspaceStateResponse }

answers! {
    pdpb:
    AdvanceGcSafePointResponse, AdvanceTxnSafePointResponse, AllocIdResponse, BatchScanRegionsResponse, BootstrapResponse,
    DeleteGcBarrierResponse, DeleteGlobalGcBarrierResponse, GetAllKeyspacesGcStatesResponse, GetAllStoresResponse, GetClusterConfigResponse,
    GetClusterInfoResponse, GetGcSafePointResponse, GetGcStateResponse, GetMembersResponse, GetMinTsResponse, GetRegionResponse,
    GetStoreResponse, IsBootstrappedResponse, IsSnapshotRecoveringResponse, PutClusterConfigResponse, PutStoreResponse,
    AskBatchSplitResponse, GetOperatorResponse, ReportBatchSplitResponse, ReportSplitResponse, ScatterRegionResponse,
    SplitAndScatterRegionsResponse, QueryRegionResponse, RegionHeartbeatResponse, ScanRegionsResponse, SetGcBarrierResponse, SetGlobalGcBarrierResponse,
    SplitRegionsResponse, StoreHeartbeatResponse,
    TsoResponse, UpdateGcSafePointResponse, UpdateServiceGcSafePointResponse,
    GetExternalTimestampResponse, SetExternalTimestampResponse,
    GetAllGcSafePointV2Response, GetGcSafePointV2Response, UpdateGcSafePointV2Response, UpdateServiceSafePointV2Response,
}
