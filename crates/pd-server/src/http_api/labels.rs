//! Endpoints for region label rules ([`pd::cluster::labels`]). TiDB stores table attributes in them.

use std::collections::BTreeSet;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base::{TimeSpan, WallTime};
use bytes::Bytes;
use net::tenants::Caller;
use pd::Handle;
use pd::cluster::labels::LabelRules;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LabelPatch, LabelRange, LabelRule, RegionLabel};
use proto::ferrite_tenant::Access;
use serde::Deserialize;
use serde_json::{Value, json};

use super::scheduling::{change_schedule, scheduling};
use super::{Json, Page, bad_request, done, null_as_default, of_hex, parse_body};

const RULE_TYPE: &str = "key-range";

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleBody {
    id: String,
    index: i32,
    #[serde(deserialize_with = "null_as_default")]
    labels: Vec<LabelBody>,
    rule_type: String,
    #[serde(deserialize_with = "null_as_default")]
    data: Vec<RangeBody>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LabelBody {
    key: String,
    value: String,
    ttl: String,
}

#[derive(Deserialize)]
struct RangeBody {
    start_key: String,
    end_key: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PatchBody {
    #[serde(deserialize_with = "null_as_default")]
    sets: Vec<RuleBody>,
    #[serde(deserialize_with = "null_as_default")]
    deletes: Vec<String>,
}

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/config/region-label/rule", post(set))
        .route("/pd/api/v1/config/region-label/rule/{*id}", get(one).delete(delete))
        .route("/pd/api/v1/config/region-label/rules", get(all).patch(patch))
        .route("/pd/api/v1/config/region-label/rules/ids", get(by_ids))
}

async fn live_rules(handle: &Handle) -> Result<Vec<LabelRule>, Response> {
    let stored = scheduling(handle).await?.scheduling.unwrap_or_default().label_rules;
    Ok(LabelRules::new(stored).live(WallTime::now().seconds()).collect())
}

async fn all(State(handle): State<Handle>) -> Page {
    Ok(Json(live_rules(&handle).await?.iter().map(rule_json).collect()))
}

/// The body of this GET request lists the ids. Unknown ids are ignored.
async fn by_ids(State(handle): State<Handle>, extensions: Extensions, body: Bytes) -> Page {
    let ids: BTreeSet<String> = parse_body(&body)?;
    let mut rules = live_rules(&handle).await?;
    if let Some(tenant) = Caller::from_extensions(&extensions).tenant() {
        let keys = tenant.rights.region_keys(Access::Read);
        rules.retain(|rule| rule.ranges.iter().all(|range| keys.covers(&range.start_key, &range.end_key)));
    }
    Ok(Json(
        rules.iter().filter(|rule| ids.contains(&rule.id)).map(rule_json).collect(),
    ))
}

async fn one(State(handle): State<Handle>, Path(id): Path<String>) -> Page {
    let rules = live_rules(&handle).await?;
    let found = rules.iter().find(|rule| rule.id == id).map(|rule| Json(rule_json(rule)));
    found.ok_or_else(|| (StatusCode::NOT_FOUND, Json("label rule not found")).into_response())
}

async fn set(State(handle): State<Handle>, body: Bytes) -> Page {
    apply(&handle, vec![parse_body(&body)?], Vec::new()).await
}

async fn delete(State(handle): State<Handle>, Path(id): Path<String>) -> Page {
    apply(&handle, Vec::new(), vec![id]).await
}

/// A tenant may only delete rules that do not exist, as TiDB does for every table that it drops or renames.
async fn patch(State(handle): State<Handle>, extensions: Extensions, body: Bytes) -> Page {
    let PatchBody { sets, deletes } = parse_body(&body)?;
    let caller = Caller::from_extensions(&extensions);
    if caller.is_tenant() {
        let (rules, deletes) = (live_rules(&handle).await?, BTreeSet::from_iter(deletes));
        let changes_nothing = sets.is_empty() && !rules.iter().any(|rule| deletes.contains(&rule.id));
        crate::access::require(
            &caller,
            "PATCH /pd/api/v1/config/region-label/rules",
            "change label rules",
            |_| changes_nothing,
        )?;
        return done("There was nothing to change.");
    }
    apply(&handle, sets, deletes).await
}

async fn apply(handle: &Handle, sets: Vec<RuleBody>, deletes: Vec<String>) -> Page {
    let patch = LabelPatch {
        sets: sets.into_iter().map(rule).collect::<Result<_, _>>()?,
        deletes,
        ..LabelPatch::default()
    };
    change_schedule(handle, Kind::LabelPatch(patch)).await
}

fn rule(body: RuleBody) -> Result<LabelRule, Response> {
    if body.rule_type != RULE_TYPE {
        return Err(bad_request(&format!(
            "invalid rule_type {:?}: expected {RULE_TYPE}",
            body.rule_type
        )));
    }
    let label = |LabelBody { key, value, ttl }| {
        let invalid = || bad_request(&format!("invalid ttl {ttl:?}: expected a duration such as 1h30m or 90s"));
        Ok(RegionLabel {
            key,
            value,
            ttl_seconds: ttl_seconds(&ttl).ok_or_else(invalid)?,
            start_seconds: 0,
        })
    };
    let range = |range: &RangeBody| {
        Ok(LabelRange {
            start_key: of_hex(range.start_key.as_bytes())?,
            end_key: of_hex(range.end_key.as_bytes())?,
        })
    };
    Ok(LabelRule {
        id: body.id,
        index: body.index,
        labels: body.labels.into_iter().map(label).collect::<Result<_, Response>>()?,
        ranges: body.data.iter().map(range).collect::<Result<_, Response>>()?,
    })
}

/// Parses a duration. The empty text gives zero, which means permanent, so all others are rounded up to at least 1 s.
fn ttl_seconds(text: &str) -> Option<u64> {
    if text.is_empty() {
        return Some(0);
    }
    let TimeSpan(ttl) = text.parse().ok()?;
    Some((ttl.as_secs_f64().ceil() as u64).max(1))
}

fn rule_json(rule: &LabelRule) -> Value {
    let label = |label: &RegionLabel| match label.ttl_seconds {
        0 => json!({ "key": label.key, "value": label.value }),
        ttl => json!({ "key": label.key, "value": label.value, "ttl": format!("{ttl}s") }),
    };
    let range =
        |range: &LabelRange| json!({ "start_key": hex::encode(&range.start_key), "end_key": hex::encode(&range.end_key) });
    json!({
        "id": rule.id,
        "index": rule.index,
        "labels": rule.labels.iter().map(label).collect::<Vec<_>>(),
        "rule_type": RULE_TYPE,
        "data": rule.ranges.iter().map(range).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_are_go_durations() {
        for (text, seconds) in [("", 0), ("0s", 1), ("1h5m0s", 3900), ("1.5s", 2), ("250µs", 1)] {
            assert_eq!(ttl_seconds(text), Some(seconds), "{text}");
        }
        for text in ["5", "s", "-1s", "1..2s"] {
            assert_eq!(ttl_seconds(text), None, "{text}");
        }
    }
}
