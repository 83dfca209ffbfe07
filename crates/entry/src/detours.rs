//! Finds a store that forwards the requests for another one, to which only this node's link is broken.
//!
//! A store is used only after it has delivered a response from its target. The requests for a store that is really down
//! therefore still fail without being sent, so that clients can repeat them.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, header};
use futures::future::join_all;
use net::listen::FORWARDED_HOST;
use tonic::Status;

use crate::call::{Shared, whole};
use crate::links::Links;
use crate::node::{CONNECT_TIMEOUT, Node};
use crate::wire;

/// The pause between two rounds, each of which tries one other store for each store that is down.
const INTERVAL: Duration = Duration::from_millis(500);
const PROBE: &str = "/tikvpb.Tikv/GetHealthFeedback";

/// Keeps [`Node::detour`] current. It sends nothing while no store is down.
pub async fn watch(shared: Arc<Shared>) {
    let mut links = Links::default();
    for round in 0_usize.. {
        tokio::time::sleep(INTERVAL).await;
        let view = shared.directory.view();
        let (mut down, mut up, mut checks) = (Vec::new(), Vec::new(), Vec::new());
        for store in view.stores.values().filter(|store| store.local.is_none()) {
            if store.is_down() {
                down.push(store);
            } else {
                store.set_detour(None);
                up.push(store);
            }
        }
        if down.is_empty() || up.is_empty() {
            links = Links::default();
            continue;
        }
        for target in down {
            let through = target.detour().unwrap_or_else(|| up[round % up.len()].clone());
            checks.push(check(&shared, &links, target, through));
        }
        join_all(checks).await;
    }
}

async fn check(shared: &Shared, links: &Links, target: &Node, through: Arc<Node>) {
    let probe = async {
        let request = Request::post(format!("{}{PROBE}", shared.dialer.url(&through.address)))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(FORWARDED_HOST, &target.address)
            .body(whole(wire::framed(&[]).into()))
            .ok()?;
        let response = links.get(&through).await.ok()?.send_request(request).await.ok()?;
        // Only a failure has its status in the headers.
        Some(response.status().is_success() && !response.headers().contains_key(Status::GRPC_STATUS))
    };
    let is_reached = tokio::time::timeout(CONNECT_TIMEOUT, probe).await == Ok(Some(true));
    target.set_detour(is_reached.then_some(&through));
}
