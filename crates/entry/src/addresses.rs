//! Replaces the addresses in PD's responses with the one that the client dialled.

use axum::http::{Method, Response, StatusCode, header};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::MemberListResponse;
use proto::metapb::Store;
use proto::pdpb::{GetAllStoresResponse, GetMembersResponse, GetStoreResponse, Member};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

use crate::call::Call;
use crate::responses::{self, Messages};

/// The pages that list stores or members.
const PAGES: [&str; 4] = [
    "/pd/api/v1/stores",
    "/pd/api/v1/members",
    "/pd/api/v1/leader",
    "/pd/api/v1/health",
];
const STORE_PAGES: &str = "/pd/api/v1/store/";
const PAGE_BYTES_MAX: usize = 32 << 20;

/// The entry port, as the client knows it.
struct Dialled {
    address: String,
    url: String,
    is_cut_off: bool,
}

/// Returns the response as it is if it has no addresses, or if the client can use the real ones.
pub async fn replace(call: &Call, response: Response<Body>) -> Result<Response<Body>, Status> {
    match call.path() {
        _ if call.named.is_some() => Ok(response),
        "/pdpb.PD/GetMembers" => replace_in_message(call, response, Dialled::in_members).await,
        "/pdpb.PD/GetStore" => replace_in_message(call, response, Dialled::in_store).await,
        "/pdpb.PD/GetAllStores" => replace_in_message(call, response, Dialled::in_stores).await,
        "/etcdserverpb.Cluster/MemberList" => replace_in_message(call, response, Dialled::in_etcd_members).await,
        path if call.method == Method::GET && (PAGES.contains(&path) || path.starts_with(STORE_PAGES)) => {
            replace_in_page(call, response).await
        }
        _ => Ok(response),
    }
}

async fn replace_in_message<M: Message + Default>(
    call: &Call,
    response: Response<Body>,
    replace: fn(&Dialled, &mut M),
) -> Result<Response<Body>, Status> {
    let messages = Messages::new(response, call.share())?;
    let encoded = messages.only().await?;
    let mut message = M::decode(encoded).map_err(|error| Status::internal(error.to_string()))?;
    replace(&Dialled::of(call), &mut message);
    Ok(responses::unary(&message.encode_to_vec()))
}

async fn replace_in_page(call: &Call, response: Response<Body>) -> Result<Response<Body>, Status> {
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let page = axum::body::to_bytes(axum::body::Body::new(body), PAGE_BYTES_MAX).await;
    let page = page.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut page: Value = serde_json::from_slice(&page).map_err(|error| Status::internal(error.to_string()))?;
    Dialled::of(call).in_json(&mut page);
    head.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(head, crate::call::whole(Bytes::from(page.to_string()))))
}

impl Dialled {
    fn of(call: &Call) -> Dialled {
        let dialer = &call.shared.dialer;
        let has_port = call
            .authority
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = match (has_port, dialer.is_secure()) {
            (true, _) => call.authority.clone(),
            (false, true) => format!("{}:443", call.authority),
            (false, false) => format!("{}:80", call.authority),
        };
        let url = dialer.url(&address);
        let is_cut_off = *call.shared.is_cut_off.borrow();
        Dialled {
            address,
            url,
            is_cut_off,
        }
    }

    /// Leaves one member, which represents the leader if there is one. Without a leader, a client tries its other addresses.
    fn in_members(&self, response: &mut GetMembersResponse) {
        let member = response.leader.as_ref().or(response.members.first()).map(|member| Member {
            peer_urls: vec![self.url.clone()],
            client_urls: vec![self.url.clone()],
            ferrite_is_entry: true,
            ..member.clone()
        });
        response.leader = member.clone().filter(|_| response.leader.is_some() && !self.is_cut_off);
        response.etcd_leader.clone_from(&response.leader);
        response.members = Vec::from_iter(member);
        response.tso_allocator_leaders.clear();
    }

    fn in_etcd_members(&self, response: &mut MemberListResponse) {
        // Clients ignore a learner and a member that has not started.
        response
            .members
            .retain(|member| !member.is_learner && !member.name.is_empty());
        response.members.truncate(1);
        for member in &mut response.members {
            member.peer_ur_ls = vec![self.url.clone()];
            member.client_ur_ls = vec![self.url.clone()];
        }
    }

    fn in_store(&self, response: &mut GetStoreResponse) {
        response.store.iter_mut().for_each(|store| self.in_meta(store));
    }

    fn in_stores(&self, response: &mut GetAllStoresResponse) {
        response.stores.iter_mut().for_each(|store| self.in_meta(store));
    }

    fn in_meta(&self, store: &mut Store) {
        store.address.clone_from(&self.address);
        store.status_address.clone_from(&self.address);
        store.peer_address.clear();
    }

    fn in_json(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.in_json(item)),
            Value::Object(fields) => {
                for (name, value) in fields {
                    match name.as_str() {
                        "address" | "status_address" => *value = json!(self.address),
                        "client_urls" | "peer_urls" => *value = json!([self.url]),
                        _ => self.in_json(value),
                    }
                }
            }
            _ => {}
        }
    }
}
