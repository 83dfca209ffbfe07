//! Relays PD's RPCs, its HTTP API and the framed timestamp protocol to its leader.

use std::io;
use std::sync::Arc;

use axum::http::Response;
use futures::FutureExt as _;
use net::access::Role;
use net::descriptors::Pools;
use net::listen::{Connection, Protocol};
use proto::tso_frames::PREFACE;
use tonic::Status;
use tonic::body::Body;

use crate::addresses;
use crate::call::{Call, Shared, until};
use crate::node::CONNECT_TIMEOUT;
use crate::reach::CUT_OFF;

/// Clients call it when they suspect a new leader.
const GET_MEMBERS: &str = "/pdpb.PD/GetMembers";
const TSO: &str = "/pdpb.PD/Tso";

pub async fn relay(mut call: Call, mut body: Body) -> Result<Response<Body>, Status> {
    let is_pdpb = call.path().starts_with("/pdpb.PD/");
    // Even if this node reaches PD, because only an error from PD makes a client look for another entry port.
    if is_pdpb && call.path() != GET_MEMBERS && *call.shared.is_cut_off.borrow() {
        return Err(not_leader(CUT_OFF));
    }
    let mut view = call.shared.directory.view();
    if call.connect(&view.pd).await.is_err() {
        view = call.shared.directory.refreshed(|view| !view.pd.is_down()).await;
    }
    let member = view.pd.clone();
    if view.is_pd_relaying && call.path() == TSO {
        let (shared, member) = (call.shared.clone(), member.clone());
        body = until(body, async move { shared.directory.pd_replaced(&member).await });
    }
    // The clients of `pdpb.PD` retry when a member is no longer the leader. The others expect any member to serve them.
    if !is_pdpb || view.is_pd_relaying {
        call.allow_forwarding(&member);
    }
    let sent = call.send(&member, body).await;
    let has_failed = sent
        .as_ref()
        .ok()
        .is_none_or(|response| response.headers().contains_key(Status::GRPC_STATUS));
    if has_failed || call.path() == GET_MEMBERS {
        call.shared.directory.doubt();
    }
    let response = sent.map_err(|failure| not_leader(failure.message()))?;
    addresses::replace(&call, response).await
}

/// Returns the framed protocol for the entry port's listener. Its bytes are copied in both directions.
pub fn tso_frames(shared: Arc<Shared>) -> Protocol {
    Protocol {
        first_byte: PREFACE[0],
        role: Role::Client,
        // A client retries after its connection breaks, so the error can be dropped.
        serve: Arc::new(move |connection| copy_frames(shared.clone(), connection).map(drop).boxed()),
    }
}

/// A member that hangs never closes the connection, so it also ends when another member leads.
async fn copy_frames(shared: Arc<Shared>, mut client: Connection) -> io::Result<()> {
    // Members relay only gRPC, to which the client falls back.
    if *shared.is_cut_off.borrow() || shared.directory.view().is_pd_relaying {
        return Ok(());
    }
    let member = shared.directory.view().pd.clone();
    let _descriptor = Pools::services().try_relay().ok_or(io::ErrorKind::QuotaExceeded)?;
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, shared.dialer.stream(&member.address, |_| Ok(())));
    let mut pd = connected.await??;
    tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut client, &mut pd) => copied.map(drop),
        () = shared.directory.pd_replaced(&member) => Ok(()),
    }
}

/// Clients match these words, and then look for the leader again.
fn not_leader(reason: &str) -> Status {
    Status::unavailable(format!("not leader: {reason}"))
}
