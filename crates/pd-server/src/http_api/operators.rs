//! Endpoints that list, add and cancel operators, and show their history.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use base::{RegionId, StoreId, WallTime};
use bytes::Bytes;
use pd::request::RunningOperator;
use pd::{ClusterRequest, Handle, Lookup, ManualRequest, Progress, Reply};
use serde::Deserialize;

use super::regions::look_up;
use super::stores::date;
use super::{Json, Page, ask, bad_request, done, mismatch, not_found, number, of_hex, parameters, parse_body};
use crate::service::operators::{operator_kind, operator_status};

#[derive(Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case")]
enum OperatorBody {
    TransferLeader {
        region_id: u64,
        to_store_id: u64,
    },
    TransferPeer {
        region_id: u64,
        from_store_id: u64,
        to_store_id: u64,
    },
    TransferRegion {
        region_id: u64,
        to_store_ids: Vec<u64>,
        peer_roles: Option<Vec<String>>,
    },
    RemovePeer {
        region_id: u64,
        store_id: u64,
    },
    MergeRegion {
        source_region_id: u64,
        target_region_id: u64,
    },
    SplitRegion {
        region_id: u64,
        policy: SplitPolicy,
        keys: Option<Vec<String>>,
    },
    ScatterRegion {
        region_id: u64,
        group: Option<String>,
    },
    AddPeer {
        region_id: u64,
        store_id: u64,
    },
    AddLearner {
        region_id: u64,
        store_id: u64,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum SplitPolicy {
    Scan,
    Approximate,
    UseKey,
}

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/operators", get(list).post(add))
        .route("/pd/api/v1/operators/records", get(history))
        .route("/pd/api/v1/operators/{region}", get(status).delete(cancel))
}

async fn list(State(handle): State<Handle>, uri: Uri) -> Page {
    let kind = parameters(&uri).remove("kind");
    let is_of_kind = |running: &&RunningOperator| {
        kind.as_ref()
            .is_none_or(|kind| operator_kind(running.kind).split(',').any(|own| kind == own))
    };
    let text = |running: &RunningOperator| {
        let (name, region, age) = (running.kind.name(), running.region, running.age.as_secs());
        format!("{name} (region:{region}, since {age}s): {:?}", running.operator)
    };
    match ask(&handle, ClusterRequest::Operators).await? {
        Reply::Operators(all) => Ok(Json(all.iter().filter(is_of_kind).map(text).collect())),
        other => mismatch(other),
    }
}

/// Lists the operators that have ended and were created at or after `from`, in Unix seconds.
async fn history(State(handle): State<Handle>, uri: Uri) -> Page {
    let (from, now) = (number(&parameters(&uri), "from")?.unwrap_or(0), WallTime::now().seconds());
    let text = |(ended, progress): &(RunningOperator, Progress)| {
        let (name, region, status) = (ended.kind.name(), ended.region, operator_status(*progress).as_str_name());
        let created = Some(now.saturating_sub(ended.age.as_secs())).filter(|created| *created as i64 >= from)?;
        Some(format!(
            "{name} (region:{region}, createAt:{}, status:{status}): {:?}",
            date(created),
            ended.operator
        ))
    };
    match ask(&handle, ClusterRequest::OperatorHistory).await? {
        Reply::OperatorHistory(all) => Ok(Json(all.iter().filter_map(text).collect())),
        other => mismatch(other),
    }
}

async fn status(State(handle): State<Handle>, Path(region): Path<u64>) -> Page {
    match ask(&handle, ClusterRequest::OperatorOf(RegionId(region))).await? {
        Reply::OperatorOf(Some((kind, progress))) => {
            let (status, name) = (operator_status(progress).as_str_name(), kind.name());
            Ok(Json(format!("status: {status}, operator: {name} (region:{region})").into()))
        }
        Reply::OperatorOf(None) => Err(not_found(&format!("operator not found for region {region}"))),
        other => mismatch(other),
    }
}

async fn cancel(State(handle): State<Handle>, Path(region): Path<u64>) -> Page {
    ask(&handle, ClusterRequest::CancelOperator(RegionId(region))).await?;
    done("The operator was canceled.")
}

async fn add(State(handle): State<Handle>, body: Bytes) -> Page {
    let want = |region, want| ClusterRequest::ManualRequest(RegionId(region), want);
    let add_peer = |to, votes| ManualRequest::Add { to: StoreId(to), votes };
    let request = match parse_body(&body)? {
        OperatorBody::TransferLeader { region_id, to_store_id } => want(region_id, ManualRequest::Leader(StoreId(to_store_id))),
        OperatorBody::TransferPeer {
            region_id,
            from_store_id,
            to_store_id,
        } => want(region_id, ManualRequest::Move(StoreId(from_store_id), StoreId(to_store_id))),
        OperatorBody::TransferRegion {
            region_id,
            to_store_ids,
            peer_roles,
        } => {
            if peer_roles.iter().flatten().any(|role| role != "voter") {
                return Err(bad_request(
                    "only the role voter is supported; use transfer-leader or a placement rule",
                ));
            }
            want(
                region_id,
                ManualRequest::Stores(to_store_ids.into_iter().map(StoreId).collect()),
            )
        }
        OperatorBody::RemovePeer { region_id, store_id } => want(region_id, ManualRequest::Evict(StoreId(store_id))),
        OperatorBody::MergeRegion {
            source_region_id,
            target_region_id,
        } => want(source_region_id, ManualRequest::Merge(RegionId(target_region_id))),
        OperatorBody::SplitRegion { region_id, policy, keys } => match policy {
            SplitPolicy::Scan | SplitPolicy::Approximate => want(region_id, ManualRequest::Halve),
            SplitPolicy::UseKey => ClusterRequest::SplitAt(split_keys(&handle, region_id, &keys.unwrap_or_default()).await?),
        },
        OperatorBody::ScatterRegion { region_id, group } => ClusterRequest::Scatter {
            regions: vec![RegionId(region_id)],
            group: group.unwrap_or_default(),
        },
        OperatorBody::AddPeer { region_id, store_id } => want(region_id, add_peer(store_id, true)),
        OperatorBody::AddLearner { region_id, store_id } => want(region_id, add_peer(store_id, false)),
    };
    match ask(&handle, request).await? {
        Reply::Scattered { failed } if !failed.is_empty() => Err(bad_request(&format!(
            "region {} cannot be scattered; check that it exists",
            failed[0]
        ))),
        _ => done("The operator was created."),
    }
}

/// Decodes hexadecimal keys, which must be inside the region.
async fn split_keys(handle: &Handle, region: u64, keys: &[String]) -> Result<Vec<Bytes>, Response> {
    let keys: Vec<Bytes> = keys.iter().map(|key| of_hex(key.as_bytes())).collect::<Result<_, _>>()?;
    let found = look_up(handle, vec![Lookup::Id(RegionId(region))]).await?;
    let range = &found
        .first()
        .ok_or_else(|| bad_request(&format!("region {region} does not exist")))?
        .region;
    let is_inside = |key: &Bytes| range.start_key < *key && (range.end_key.is_empty() || *key < range.end_key);
    if keys.is_empty() || !keys.iter().all(is_inside) {
        return Err(bad_request(&format!(
            "the policy usekey requires keys inside region {region}"
        )));
    }
    Ok(keys)
}
