//! Endpoints for PD's members, their health and their leader.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use bytes::Bytes;
use futures::future::join_all;
use net::addr::strip_scheme;
use pd::{Handle, MemberId, Reply, Request};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LeaderPriority, Member};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::scheduling::change_schedule;
use super::{Json, Page, ask, bad_request, done, error_response, mismatch, not_found, parse_body};
use crate::{leader_priority, tikv_version};

/// A member that accepts no connection within this time is unhealthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSFER_POLL: Duration = Duration::from_millis(10);

#[derive(Deserialize)]
struct PriorityBody {
    /// `pd-ctl` sends it as a float.
    #[serde(rename = "leader-priority")]
    priority: f64,
}

pub fn routes(commit: &'static str) -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/health", get(health))
        .route("/pd/api/v1/leader", get(move |state| leader(state, commit)))
        .route("/pd/api/v1/leader/resign", post(resign))
        .route("/pd/api/v1/leader/transfer/{name}", post(transfer))
        .route("/pd/api/v1/members", get(move |state| members(state, commit)))
        .route("/pd/api/v1/members/id/{id}", delete(remove_by_id))
        .route("/pd/api/v1/members/name/{name}", delete(remove_by_name).post(set_priority))
}

async fn all_members(handle: &Handle) -> Result<Vec<Member>, Response> {
    match ask(handle, Request::Members).await? {
        Reply::Members { all, .. } => Ok(all),
        other => mismatch(other),
    }
}

/// Returns all members, and the leader. A member knows only its own `commit`.
async fn describe(handle: &Handle, commit: &str) -> Result<(Vec<Value>, Option<Value>), Response> {
    let priorities = leader_priority::all(handle).await.map_err(error_response)?;
    let status = handle.status();
    let describe = |member: &Member| {
        json!({
            "name": member.name,
            "member_id": member.id,
            "peer_urls": member.peer_urls,
            "client_urls": member.client_urls,
            "leader_priority": priorities.get(&MemberId(member.id)).unwrap_or(&0),
            "binary_version": format!("v{}", tikv_version::get()),
            "git_hash": if member.id == status.me.0 { commit } else { "" },
        })
    };
    let leader = status.leader.and_then(|leader| status.member(leader));
    Ok((status.members.iter().map(describe).collect(), leader.map(describe)))
}

async fn members(State(handle): State<Handle>, commit: &str) -> Page {
    let (all, leader) = describe(&handle, commit).await?;
    Ok(Json(json!({
        "header": { "cluster_id": handle.cluster().0 },
        "members": all,
        "leader": leader,
        "etcd_leader": leader,
    })))
}

async fn leader(State(handle): State<Handle>, commit: &str) -> Page {
    let (_, leader) = describe(&handle, commit).await?;
    leader.map(Json).ok_or_else(|| error_response(pd::Error::NotLeader))
}

async fn set_priority(State(handle): State<Handle>, Path(name): Path<String>, body: Bytes) -> Page {
    let PriorityBody { priority: given } = parse_body(&body)?;
    let (member, priority) = (by_name(&handle, &name).await?.id, given as i32);
    if f64::from(priority) != given {
        return Err(bad_request(&format!("leader-priority = {given}: expected a 32-bit integer")));
    }
    change_schedule(&handle, Kind::LeaderPriority(LeaderPriority { member, priority })).await
}

async fn health(State(handle): State<Handle>) -> Page {
    let all = all_members(&handle).await?;
    let checks = all.iter().map(async |one| {
        let is_healthy = is_reachable(one).await;
        json!({ "name": one.name, "member_id": one.id, "client_urls": one.client_urls, "health": is_healthy })
    });
    Ok(Json(join_all(checks).await.into()))
}

/// Returns true if the member accepts connections at its client URL.
async fn is_reachable(member: &Member) -> bool {
    let Some(url) = member.client_urls.first() else { return false };
    let connected = tokio::time::timeout(HEALTH_TIMEOUT, TcpStream::connect(strip_scheme(url)));
    connected.await.is_ok_and(|connected| connected.is_ok())
}

async fn by_name(handle: &Handle, name: &str) -> Result<Member, Response> {
    let found = all_members(handle).await?.into_iter().find(|member| member.name == name);
    found.ok_or_else(|| not_found(&format!("PD member {name:?} does not exist")))
}

async fn remove_by_name(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    let id = by_name(&handle, &name).await?.id;
    remove_by_id(State(handle), Path(id)).await
}

async fn remove_by_id(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    let member = MemberId(id);
    if handle.status().member(member).is_none() {
        return Err(error_response(pd::Error::MemberNotFound { member }));
    }
    ask(&handle, Request::RemoveMember(member)).await?;
    done("The member was removed.")
}

async fn resign(State(handle): State<Handle>) -> Page {
    let status = handle.status();
    for other in status
        .members
        .iter()
        .filter(|member| member.id != status.me.0 && !member.is_learner)
    {
        if is_reachable(other).await {
            return transfer_to(&handle, other).await;
        }
    }
    Err(bad_request("no other PD member is available to lead"))
}

async fn transfer(State(handle): State<Handle>, Path(name): Path<String>) -> Page {
    let target = by_name(&handle, &name).await?;
    // A failed transfer stops timestamps until the next election.
    if !is_reachable(&target).await {
        return Err(bad_request(&format!("PD member {name:?} is unreachable")));
    }
    transfer_to(&handle, &target).await
}

/// Responds once `target` leads.
async fn transfer_to(handle: &Handle, target: &Member) -> Page {
    let id = MemberId(target.id);
    ask(handle, Request::TransferLeader(id)).await?;
    let elected = async {
        while handle.status().leader != Some(id) {
            tokio::time::sleep(TRANSFER_POLL).await;
        }
    };
    if tokio::time::timeout(TRANSFER_TIMEOUT, elected).await.is_err() {
        let reason = format!("PD member {:?} did not become the leader; retry", target.name);
        return Err((StatusCode::SERVICE_UNAVAILABLE, Json(reason)).into_response());
    }
    done("Leadership was transferred.")
}
