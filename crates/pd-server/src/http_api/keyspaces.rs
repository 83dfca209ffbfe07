//! Endpoints that list, look up and create keyspaces.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::{get, patch, put};
use bytes::Bytes;
use pd::{Handle, Request};
use proto::ferrite_pd::CreateKeyspace;
use proto::keyspacepb::KeyspaceMeta;
use serde_json::{Value, json};

use super::{Json, Page, ask, bad_request, number, parameters, parse_body};
use crate::service::keyspace::keyspaces;

const CONFIG_IS_FIXED: &str = "a keyspace's configuration is set when it is created, because its GC mode depends on it";
const STATE_IS_FIXED: &str = "a keyspace cannot be disabled, because stores do not enforce its state";

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v2/keyspaces", get(all).post(create))
        .route("/pd/api/v2/keyspaces/{name}", get(by_name))
        .route(
            "/pd/api/v2/keyspaces/{name}/config",
            patch(async || bad_request(CONFIG_IS_FIXED)),
        )
        .route("/pd/api/v2/keyspaces/{name}/state", put(async || bad_request(STATE_IS_FIXED)))
        .route("/pd/api/v2/keyspaces/id/{id}", get(by_id))
}

fn keyspace_json(keyspace: &KeyspaceMeta) -> Value {
    json!({
        "id": keyspace.id,
        "name": keyspace.name,
        "state": keyspace.state().as_str_name(),
        "created_at": keyspace.created_at,
        "state_changed_at": keyspace.state_changed_at,
        "config": keyspace.config,
    })
}

fn one(found: Option<&KeyspaceMeta>) -> Page {
    let none = || (StatusCode::NOT_FOUND, Json("keyspace not found")).into_response();
    found.map(|found| Json(keyspace_json(found))).ok_or_else(none)
}

/// Lists up to `limit` keyspaces, starting at the id `page_token`.
async fn all(State(handle): State<Handle>, uri: Uri) -> Page {
    let parameters = parameters(&uri);
    let start = number(&parameters, "page_token")?.map_or(Ok(0), u32::try_from);
    let start = start.map_err(|_| bad_request("page_token must be the id of a keyspace"))?;
    let limit = number(&parameters, "limit")?.and_then(|limit| usize::try_from(limit).ok());
    let found = keyspaces(ask(&handle, Request::Keyspaces { start }).await?);
    let limit = limit.filter(|&limit| limit > 0).unwrap_or(found.len());
    let next = found.get(limit).map(|next| next.id.to_string()).unwrap_or_default();
    let page: Vec<Value> = found.iter().take(limit).map(keyspace_json).collect();
    Ok(Json(json!({ "keyspaces": page, "next_page_token": next })))
}

async fn by_name(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    one(keyspaces(ask(&handle, Request::Keyspace(name)).await?).first())
}

async fn by_id(State(handle): State<Handle>, Path(id): Path<u32>) -> Page {
    let from_there = keyspaces(ask(&handle, Request::Keyspaces { start: id }).await?);
    one(from_there.first().filter(|keyspace| keyspace.id == id))
}

#[derive(serde::Deserialize)]
struct CreateBody {
    name: String,
    /// Zero assigns the next free id.
    #[serde(default)]
    id: u32,
    #[serde(default)]
    config: Option<BTreeMap<String, String>>,
}

async fn create(State(handle): State<Handle>, body: Bytes) -> Page {
    let request: CreateBody = parse_body(&body)?;
    let command = CreateKeyspace {
        name: request.name,
        id: request.id,
        config: request.config.unwrap_or_default(),
        ..CreateKeyspace::default()
    };
    one(keyspaces(ask(&handle, Request::CreateKeyspace(command)).await?).first())
}
