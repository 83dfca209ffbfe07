//! Endpoints that list, look up, create and change keyspaces.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, patch, put};
use bytes::Bytes;
use net::tenants::Caller;
use pd::{Handle, Request};
use proto::ferrite_pd::CreateKeyspace;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{PatchConfig, SetState};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use serde_json::{Value, json};

use super::{Json, Page, ask, bad_request, number, parameters, parse_body};
use crate::access::visible_keyspaces;
use crate::service::keyspace::keyspaces;

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v2/keyspaces", get(all).post(create))
        .route("/pd/api/v2/keyspaces/{name}", get(by_name))
        .route("/pd/api/v2/keyspaces/{name}/config", patch(patch_config))
        .route("/pd/api/v2/keyspaces/{name}/state", put(set_state))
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

/// Returns those of the requested keyspaces that the caller may see.
async fn visible(handle: &Handle, extensions: &Extensions, request: Request) -> Result<Vec<KeyspaceMeta>, Response> {
    let found = keyspaces(ask(handle, request).await?);
    Ok(visible_keyspaces(&Caller::from_extensions(extensions), found))
}

/// Lists up to `limit` keyspaces, starting at the id `page_token`.
async fn all(State(handle): State<Handle>, uri: Uri, extensions: Extensions) -> Page {
    let parameters = parameters(&uri);
    let start = number(&parameters, "page_token")?.map_or(Ok(0), u32::try_from);
    let start = start.map_err(|_| bad_request("page_token must be the id of a keyspace"))?;
    let limit = number(&parameters, "limit")?.and_then(|limit| usize::try_from(limit).ok());
    let found = visible(&handle, &extensions, Request::Keyspaces { start }).await?;
    let limit = limit.filter(|&limit| limit > 0).unwrap_or(found.len());
    let next = found.get(limit).map(|next| next.id.to_string()).unwrap_or_default();
    let page: Vec<Value> = found.iter().take(limit).map(keyspace_json).collect();
    Ok(Json(json!({ "keyspaces": page, "next_page_token": next })))
}

async fn by_name(State(handle): State<Handle>, Path(name): Path<String>, extensions: Extensions) -> Page {
    one(visible(&handle, &extensions, Request::Keyspace(name)).await?.first())
}

async fn by_id(State(handle): State<Handle>, Path(id): Path<u32>, extensions: Extensions) -> Page {
    let from_there = visible(&handle, &extensions, Request::Keyspaces { start: id }).await?;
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

async fn create(State(handle): State<Handle>, extensions: Extensions, body: Bytes) -> Page {
    let request: CreateBody = parse_body(&body)?;
    let command = CreateKeyspace {
        name: request.name,
        id: request.id,
        config: request.config.unwrap_or_default(),
        ..CreateKeyspace::default()
    };
    let created = crate::tenants::create_keyspace(&handle, extensions.get(), command).await;
    one(keyspaces(created.map_err(super::error_response)?).first())
}

#[derive(serde::Deserialize)]
struct StateBody {
    state: String,
}

async fn set_state(State(handle): State<Handle>, Path(name): Path<String>, body: Bytes) -> Page {
    let StateBody { state } = parse_body(&body)?;
    let state = KeyspaceState::from_str_name(&state.to_uppercase())
        .ok_or_else(|| bad_request("the state must be enabled, disabled, archived or tombstone"))?;
    let set = |keyspace| {
        let state = state.into();
        Kind::SetState(SetState { keyspace, state })
    };
    change(&handle, name, set).await
}

#[derive(serde::Deserialize)]
struct ConfigBody {
    /// `null` deletes an entry.
    config: BTreeMap<String, Option<String>>,
}

async fn patch_config(State(handle): State<Handle>, Path(name): Path<String>, body: Bytes) -> Page {
    let mut patch = PatchConfig::default();
    for (key, value) in parse_body::<ConfigBody>(&body)?.config {
        match value {
            Some(value) => _ = patch.puts.insert(key, value),
            None => patch.deletes.push(key),
        }
    }
    change(&handle, name, |keyspace| Kind::PatchConfig(PatchConfig { keyspace, ..patch })).await
}

/// Applies the change that `of_id` returns for the id of a keyspace.
async fn change(handle: &Handle, name: String, of_id: impl FnOnce(u32) -> Kind) -> Page {
    let Some(keyspace) = keyspaces(ask(handle, Request::Keyspace(name)).await?).pop() else {
        return one(None);
    };
    let changed = crate::tenants::change(handle, of_id(keyspace.id)).await;
    one(changed.map_err(super::error_response)?.as_ref())
}
