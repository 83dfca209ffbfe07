//! Lets the commands that use no database client reach the nodes through an entry port.

use std::time::Duration;

use anyhow::Context;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use proto::pdpb::GetMembersRequest;
use proto::pdpb::pd_client::PdClient;
use tls::Dialer;

use crate::Args;

/// These commands also diagnose a cluster whose members hang, so they do not wait long for them here.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a dialer for the cluster's nodes. It goes through the first endpoint that responds, if that is an entry port.
pub async fn dialer(args: &Args) -> anyhow::Result<Dialer> {
    let dialer = Dialer::new(crate::options(args).tls.as_ref()).context("check --ca-path, --cert-path and --key-path")?;
    let found = tokio::time::timeout(TIMEOUT.min(args.timeout.0), find_entry(args, &dialer)).await;
    Ok(dialer.with_entry(found.ok().flatten()))
}

async fn find_entry<'a>(args: &'a Args, dialer: &Dialer) -> Option<&'a str> {
    let mut responses = FuturesUnordered::new();
    for endpoint in crate::endpoints(args) {
        responses.push(async move { Some((endpoint, is_entry(endpoint, dialer).await?)) });
    }
    while let Some(response) = responses.next().await {
        if let Some((endpoint, is_entry)) = response {
            return is_entry.then_some(endpoint);
        }
    }
    None
}

/// Returns `None` if the endpoint does not respond.
async fn is_entry(endpoint: &str, dialer: &Dialer) -> Option<bool> {
    let mut client = PdClient::new(dialer.connect_lazy(dialer.endpoint(endpoint).ok()?));
    let response = client.get_members(GetMembersRequest::default()).await.ok()?;
    Some(response.get_ref().members.iter().any(|member| member.ferrite_is_entry))
}
