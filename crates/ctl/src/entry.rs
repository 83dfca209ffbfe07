//! Lets the commands that use no database client reach the nodes through an entry port.

use std::time::Duration;

use anyhow::Context;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetMembersResponse};
use tls::Dialer;

use crate::Args;

/// These commands also diagnose a cluster whose members hang, so they do not wait long for them here.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a dialer for the cluster's nodes. It goes through the first endpoint that responds, if that is an entry port.
///
/// Fails if the cluster has a leader and is too old.
pub async fn dialer(args: &Args) -> anyhow::Result<Dialer> {
    let dialer = Dialer::new(crate::options(args).tls.as_ref()).context("check --ca-path, --cert-path and --key-path")?;
    let timeout = TIMEOUT.min(args.timeout.0);
    let Ok(Some((endpoint, response))) = tokio::time::timeout(timeout, first_response(args, &dialer)).await else {
        return Ok(dialer);
    };
    if response.leader.is_some() {
        Box::pin(crate::floor::check(args, timeout)).await?;
    }
    let is_entry = response.members.iter().any(|member| member.ferrite_is_entry);
    Ok(dialer.with_entry(is_entry.then_some(endpoint)))
}

async fn first_response<'a>(args: &'a Args, dialer: &Dialer) -> Option<(&'a str, GetMembersResponse)> {
    let mut responses = FuturesUnordered::new();
    for endpoint in crate::endpoints(args) {
        responses.push(async move { Some((endpoint, members(endpoint, dialer).await?)) });
    }
    loop {
        if let Some(response) = responses.next().await? {
            return Some(response);
        }
    }
}

/// Returns `None` if the endpoint does not respond.
async fn members(endpoint: &str, dialer: &Dialer) -> Option<GetMembersResponse> {
    let mut client = PdClient::new(dialer.connect_lazy(dialer.endpoint(endpoint).ok()?));
    Some(client.get_members(GetMembersRequest::default()).await.ok()?.into_inner())
}
