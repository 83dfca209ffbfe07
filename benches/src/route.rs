//! Asks PD where to send requests, for benchmarks that bypass the client library.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetRegionRequest, GetRegionResponse, GetStoreRequest, RequestHeader};
use tonic::transport::{Channel, Endpoint};

/// Returns the address of the leader of the benchmark's region.
pub async fn leader_address(pd_address: &str) -> Result<String> {
    let found = find_region(pd_address).await?;
    let leader = found.leader.filter(|leader| leader.id != 0).context("no leader")?;
    store_address(pd_address, leader.store_id).await
}

/// Connects to `host:port`.
async fn connect(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.tcp_nodelay(true).connect_timeout(Duration::from_secs(1));
    endpoint.connect().await.with_context(|| format!("connect to {address}"))
}

/// Connects to PD, and returns the header that its requests need.
pub async fn pd(address: &str) -> Result<(PdClient<Channel>, RequestHeader)> {
    let mut client = PdClient::new(connect(address).await?);
    let members = client.get_members(GetMembersRequest::default()).await?.into_inner();
    let cluster_id = members.header.context("PD's response has no header")?.cluster_id;
    Ok((
        client,
        RequestHeader {
            cluster_id,
            ..RequestHeader::default()
        },
    ))
}

/// Returns the region of the key `bench`, and checks that it contains all of the benchmark's keys.
pub async fn find_region(pd_address: &str) -> Result<GetRegionResponse> {
    let (mut client, header) = pd(pd_address).await?;
    let request = GetRegionRequest {
        header: Some(header),
        region_key: Bytes::from_static(b"bench"),
        ..GetRegionRequest::default()
    };
    let found = client.get_region(request).await?.into_inner();
    let end = found.region.as_ref().map_or(&[][..], |region| &region.end_key);
    ensure!(
        end.is_empty() || end > &b"bench0"[..],
        "the benchmark's keys span more than one region"
    );
    Ok(found)
}

async fn store_address(pd_address: &str, store_id: u64) -> Result<String> {
    let (mut client, header) = pd(pd_address).await?;
    let request = GetStoreRequest {
        header: Some(header),
        store_id,
    };
    let store = client.get_store(request).await?.into_inner().store.context("no such store")?;
    Ok(store.address)
}
