//! Chooses how a request is relayed. The listener has already checked its role, and begun its line in the audit log.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Method, Response, StatusCode};
use axum::response::IntoResponse as _;
use net::rpcs::{self, Relay};
use tonic::Status;
use tonic::body::Body;

use crate::call::{Call, Shared};
use crate::{batch, fan_out, feed, pd, unary, uploads};

/// TiDB's `BACKUP` and `RESTORE` read this page from the status address of every store.
const CONFIG_PATH: &str = "/config";

pub async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response<Body> {
    let (head, body) = request.into_parts();
    let (call, body) = (Call::new(shared, head), Body::new(body));
    match (rpcs::relay(call.path()), call.is_rpc) {
        (Some(relay), _) => relay_rpc(call, relay, body).await.unwrap_or_else(Status::into_http),
        (None, true) => Status::unimplemented("").into_http(),
        (None, false) => Box::pin(relay_page(call, body)).await.unwrap_or_else(|status| {
            let reason = format!("{}\n", status.message());
            (StatusCode::BAD_GATEWAY, reason).into_response().map(Body::new)
        }),
    }
}

/// The rare paths are boxed, because a future is as large as its largest branch.
async fn relay_rpc(call: Call, relay: Relay, body: Body) -> Result<Response<Body>, Status> {
    let is_named = call.named_node().is_some();
    match relay {
        Relay::Never => Err(Status::failed_precondition(format!(
            "{} is for the cluster's own nodes, which cannot use an entry port: give them the address of a PD member",
            call.path()
        ))),
        Relay::Context { error_field } => unary::by_context(call, body, error_field).await,
        Relay::Batch => batch::relay(call, body),
        Relay::Feed if is_named => Box::pin(feed::to_named(call, body)).await,
        _ if is_named => Box::pin(to_named(call, body)).await,
        Relay::Named => Err(Status::failed_precondition(format!(
            "{} is about one node, and does not tell an entry port which: connect to that node, or use a current `ferrite ctl`",
            call.path()
        ))),
        Relay::Own => Ok(call.send_to_routes(&call.shared.own_routes, body).await),
        Relay::Pd => pd::relay(call, body).await,
        Relay::Feed => feed::by_region(call, body),
        Relay::InTurn => Box::pin(unary::in_turn(call, body)).await,
        Relay::All => Box::pin(fan_out::to_all(call, body)).await,
        Relay::Lowest => Box::pin(fan_out::lowest(call, body)).await,
        Relay::Replicas { meta_field, error_field } => Box::pin(uploads::relay(call, body, meta_field, error_field)).await,
    }
}

async fn relay_page(call: Call, body: Body) -> Result<Response<Body>, Status> {
    if call.named_node().is_some() {
        return to_named(call, body).await;
    }
    if call.path() != CONFIG_PATH {
        return pd::relay(call, body).await;
    }
    if call.method == Method::GET {
        return Ok(call.send_to_routes(&call.shared.own_routes, body).await);
    }
    let reason = "an entry port cannot tell which node to configure: use that node's status port\n";
    Ok((StatusCode::BAD_REQUEST, reason).into_response().map(Body::new))
}

async fn to_named(call: Call, body: Body) -> Result<Response<Body>, Status> {
    let node = call.shared.directory.node(call.named_node().unwrap_or_default()).await?;
    Ok(call.send(&node, body).await?)
}
