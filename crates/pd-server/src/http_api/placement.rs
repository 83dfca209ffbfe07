//! Endpoints for placement rules, rule groups and bundles. A bundle is a group with all its rules; TiDB keeps one per table.
//!
//! Each write is one atomic [`RuleBatch`].

use std::collections::BTreeSet;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base::RegionId;
use bytes::Bytes;
use net::tenants::Caller;
use pd::rules::Rule;
use pd::schedule::config::Scheduling;
use pd::{ClusterRequest, Handle, Lookup, Reply};
use proto::ferrite_pd::label_constraint::Op;
use proto::ferrite_pd::placement_rule::Role;
use proto::ferrite_pd::rule_change::Kind as Change;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{LabelConstraint, PlacementRule, RuleBatch, RuleChange, RuleGroup, RuleName, SchedulingAnswer};
use proto::metapb::Peer;
use serde::Deserialize;
use serde_json::{Value, json};

use super::regions::{look_up, peer};
use super::scheduling::{change_schedule, scheduling};
use super::{Json, Page, ask, bad_request, mismatch, not_found, null_as_default, of_hex, parameters, parse_body};

const ROLES: [(Role, &str); 4] = [
    (Role::Voter, "voter"),
    (Role::Leader, "leader"),
    (Role::Follower, "follower"),
    (Role::Learner, "learner"),
];
const OPS: [(Op, &str); 4] = [
    (Op::In, "in"),
    (Op::NotIn, "notIn"),
    (Op::Exists, "exists"),
    (Op::NotExists, "notExists"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleBody {
    group_id: String,
    id: String,
    index: i32,
    r#override: bool,
    start_key: String,
    end_key: String,
    role: String,
    is_witness: bool,
    count: u32,
    #[serde(deserialize_with = "null_as_default")]
    label_constraints: Vec<ConstraintBody>,
    #[serde(deserialize_with = "null_as_default")]
    location_labels: Vec<String>,
    isolation_level: String,
    /// In a batch only: `add` or `del`.
    action: String,
    delete_by_id_prefix: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConstraintBody {
    key: String,
    op: String,
    #[serde(deserialize_with = "null_as_default")]
    values: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupBody {
    id: String,
    index: i32,
    r#override: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BundleBody {
    group_id: String,
    group_index: i32,
    group_override: bool,
    #[serde(deserialize_with = "null_as_default")]
    rules: Vec<RuleBody>,
}

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/config/placement-rule", get(bundles).post(set_bundles))
        .route(
            "/pd/api/v1/config/placement-rule/{group}",
            get(bundle).post(set_bundle).delete(delete_bundle),
        )
        .route("/pd/api/v1/config/rule", post(set_rule))
        .route("/pd/api/v1/config/rule/{group}/{id}", get(rule).delete(delete_rule))
        .route("/pd/api/v1/config/rule_group", post(set_group))
        .route("/pd/api/v1/config/rule_group/{id}", get(group).delete(delete_group))
        .route("/pd/api/v1/config/rule_groups", get(groups))
        .route("/pd/api/v1/config/rules", get(rules).post(set_rules))
        .route("/pd/api/v1/config/rules/batch", post(batch))
        .route("/pd/api/v1/config/rules/group/{group}", get(rules_of_group))
        .route("/pd/api/v1/config/rules/key/{key}", get(rules_of_key))
        .route("/pd/api/v1/config/rules/region/{id}", get(rules_of_region))
        .route("/pd/api/v1/config/rules/region/{id}/detail", get(peers_by_rule))
}

async fn rules(State(handle): State<Handle>) -> Page {
    Ok(Json(scheduling(&handle).await?.rules.iter().map(rule_json).collect()))
}

async fn rules_of_group(State(handle): State<Handle>, Path(group): Path<String>) -> Page {
    Ok(Json(rules_json(&scheduling(&handle).await?, &group)))
}

async fn rules_of_region(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    let found = look_up(&handle, vec![Lookup::Id(RegionId(id))]).await?;
    let info = found
        .first()
        .ok_or_else(|| not_found(&format!("region {id} does not exist")))?;
    rules_at(&handle, &info.region.start_key).await
}

/// Shows which peers of a region belong to which rule.
async fn peers_by_rule(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    let (assigned, surplus) = match ask(&handle, ClusterRequest::PeersByRule(RegionId(id))).await? {
        Reply::PeersByRule { assigned, surplus } => (assigned, surplus),
        other => mismatch(other),
    };
    let records = scheduling(&handle).await?.rules;
    let peers = |peers: &[Peer]| -> Value { peers.iter().map(peer).collect() };
    let fit = |(rule, held): &(Rule, Vec<Peer>)| json!({ "rule": record_json(&records, rule), "peers": peers(held) });
    let fits: Value = assigned.iter().map(fit).collect();
    Ok(Json(json!({ "rule-fits": fits, "orphan-peers": peers(&surplus) })))
}

async fn rules_of_key(State(handle): State<Handle>, Path(key): Path<String>) -> Page {
    rules_at(&handle, &of_hex(key.as_bytes())?).await
}

/// Lists the rules that are in effect at a region key.
async fn rules_at(handle: &Handle, key: &[u8]) -> Page {
    let answer = scheduling(handle).await?;
    // Only the names are used, so the default rule's count does not matter.
    let compiled = Scheduling::from_record(answer.scheduling.unwrap_or_default()).rules(1);
    Ok(Json(
        compiled
            .at(key)
            .iter()
            .filter_map(|rule| record_json(&answer.rules, rule))
            .collect(),
    ))
}

/// Formats the record from which `rule` was compiled.
fn record_json(records: &[PlacementRule], rule: &Rule) -> Option<Value> {
    let found = records
        .iter()
        .find(|record| record.group == rule.group && record.id == rule.id);
    found.map(rule_json)
}

async fn rule(State(handle): State<Handle>, Path((group, id)): Path<(String, String)>) -> Page {
    let rules = scheduling(&handle).await?.rules;
    let found = rules.iter().find(|rule| rule.group == group && rule.id == id);
    let found = found.map(|found| Json(rule_json(found)));
    found.ok_or_else(|| (StatusCode::NOT_FOUND, Json("rule not found")).into_response())
}

async fn groups(State(handle): State<Handle>) -> Page {
    let config = scheduling(&handle).await?;
    Ok(Json(
        group_ids(&config).into_iter().map(|id| group_json(&config, id)).collect(),
    ))
}

/// Every group exists. One that was never set has index 0 and does not override.
async fn group(State(handle): State<Handle>, Path(id): Path<String>) -> Page {
    Ok(Json(group_json(&scheduling(&handle).await?, &id)))
}

async fn bundles(State(handle): State<Handle>) -> Page {
    let config = scheduling(&handle).await?;
    Ok(Json(
        group_ids(&config).into_iter().map(|id| bundle_json(&config, id)).collect(),
    ))
}

async fn bundle(State(handle): State<Handle>, Path(group): Path<String>) -> Page {
    Ok(Json(bundle_json(&scheduling(&handle).await?, &group)))
}

async fn set_rule(State(handle): State<Handle>, body: Bytes) -> Page {
    apply(&handle, vec![put(parse_body(&body)?)?], false).await
}

async fn set_rules(State(handle): State<Handle>, body: Bytes) -> Page {
    let rules: Vec<RuleBody> = parse_body(&body)?;
    let changes = rules.into_iter().map(put).collect::<Result<_, _>>()?;
    apply(&handle, changes, false).await
}

async fn delete_rule(State(handle): State<Handle>, Path((group, id)): Path<(String, String)>) -> Page {
    apply(&handle, vec![Change::Delete(RuleName { group, id })], false).await
}

async fn batch(State(handle): State<Handle>, body: Bytes) -> Page {
    let change = |rule: RuleBody| {
        let name = RuleName {
            group: rule.group_id.clone(),
            id: rule.id.clone(),
        };
        match rule.action.as_str() {
            "add" => put(rule),
            "del" if rule.delete_by_id_prefix => Ok(Change::DeletePrefix(name)),
            "del" => Ok(Change::Delete(name)),
            other => Err(bad_request(&format!("invalid action {other:?}: expected add or del"))),
        }
    };
    let rules: Vec<RuleBody> = parse_body(&body)?;
    let changes = rules.into_iter().map(change).collect::<Result<_, _>>()?;
    apply(&handle, changes, false).await
}

async fn set_group(State(handle): State<Handle>, body: Bytes) -> Page {
    let group: GroupBody = parse_body(&body)?;
    apply(&handle, vec![put_group(group.id, group.index, group.r#override)], false).await
}

/// Resets the group's settings and keeps its rules.
async fn delete_group(State(handle): State<Handle>, Path(id): Path<String>) -> Page {
    apply(&handle, vec![put_group(id, 0, false)], false).await
}

/// Replaces the given bundles. Without `partial`, also deletes all others.
/// A tenant may only empty groups that do not exist, as TiDB does for every table that it has dropped.
async fn set_bundles(State(handle): State<Handle>, uri: Uri, extensions: Extensions, body: Bytes) -> Page {
    let replace_all = match parameters(&uri).get("partial").map(|value| &value[..]) {
        None | Some(b"false") => true,
        Some(b"" | b"true") => false,
        Some(_) => return Err(bad_request("partial must be true or false")),
    };
    let (bundles, caller) = (parse_body::<Vec<BundleBody>>(&body)?, Caller::from_extensions(&extensions));
    if caller.is_tenant() {
        let config = scheduling(&handle).await?;
        let groups = group_ids(&config);
        let is_absent = |bundle: &BundleBody| bundle.rules.is_empty() && !groups.contains(bundle.group_id.as_str());
        let changes_nothing = !replace_all && bundles.iter().all(is_absent);
        crate::access::require(
            &caller,
            "POST /pd/api/v1/config/placement-rule",
            "change placement rules",
            |_| changes_nothing,
        )?;
        return super::done("There was nothing to change.");
    }
    let mut changes = Vec::new();
    for bundle in bundles {
        changes.extend(replace_bundle(bundle)?);
    }
    apply(&handle, changes, replace_all).await
}

async fn set_bundle(State(handle): State<Handle>, Path(group): Path<String>, body: Bytes) -> Page {
    let mut bundle: BundleBody = parse_body(&body)?;
    adopt_group(&mut bundle.group_id, &group)?;
    apply(&handle, replace_bundle(bundle)?, false).await
}

async fn delete_bundle(State(handle): State<Handle>, Path(group_id): Path<String>, uri: Uri) -> Page {
    if parameters(&uri).contains_key("regexp") {
        return Err(bad_request("regexp is not supported: delete each group by its id"));
    }
    let empty = BundleBody {
        group_id,
        ..BundleBody::default()
    };
    apply(&handle, replace_bundle(empty)?, false).await
}

async fn apply(handle: &Handle, changes: Vec<Change>, replace_all: bool) -> Page {
    let changes = changes.into_iter().map(|kind| RuleChange { kind: Some(kind) }).collect();
    change_schedule(handle, Kind::RuleBatch(RuleBatch { changes, replace_all })).await
}

fn replace_bundle(bundle: BundleBody) -> Result<Vec<Change>, Response> {
    let all_rules = RuleName {
        group: bundle.group_id.clone(),
        id: String::new(),
    };
    let mut changes = vec![
        Change::DeletePrefix(all_rules),
        put_group(bundle.group_id.clone(), bundle.group_index, bundle.group_override),
    ];
    for mut rule in bundle.rules {
        adopt_group(&mut rule.group_id, &bundle.group_id)?;
        changes.push(put(rule)?);
    }
    Ok(changes)
}

/// A nested group id may be omitted, but must not differ from the enclosing one.
fn adopt_group(id: &mut String, enclosing: &str) -> Result<(), Response> {
    pd::rules::check_group_id(enclosing).map_err(super::error_response)?;
    if !id.is_empty() && id != enclosing {
        return Err(bad_request(&format!(
            "group_id {id:?} does not match the group {enclosing:?}"
        )));
    }
    enclosing.clone_into(id);
    Ok(())
}

fn put_group(id: String, index: i32, overrides: bool) -> Change {
    Change::PutGroup(RuleGroup { id, index, overrides })
}

fn put(rule: RuleBody) -> Result<Change, Response> {
    if rule.is_witness || !rule.isolation_level.is_empty() {
        return Err(bad_request(&format!(
            "rule {}/{} sets is_witness or isolation_level, which are not supported",
            rule.group_id, rule.id
        )));
    }
    let constraint = |constraint: ConstraintBody| {
        Ok(LabelConstraint {
            op: by_name(&OPS, "op", &constraint.op)? as i32,
            key: constraint.key,
            values: constraint.values,
        })
    };
    Ok(Change::Put(PlacementRule {
        start_key: of_hex(rule.start_key.as_bytes())?,
        end_key: of_hex(rule.end_key.as_bytes())?,
        role: by_name(&ROLES, "role", &rule.role)? as i32,
        constraints: rule
            .label_constraints
            .into_iter()
            .map(constraint)
            .collect::<Result<_, Response>>()?,
        group: rule.group_id,
        id: rule.id,
        count: rule.count,
        location_labels: rule.location_labels,
        index: rule.index,
        overrides: rule.r#override,
    }))
}

fn by_name<T: Copy>(table: &[(T, &str)], field: &str, name: &str) -> Result<T, Response> {
    let found = table.iter().find(|(_, known)| *known == name);
    found.map(|(value, _)| *value).ok_or_else(|| {
        let names: Vec<&str> = table.iter().map(|(_, name)| *name).collect();
        bad_request(&format!("invalid {field} {name:?}: expected one of {}", names.join(", ")))
    })
}

fn name_of<T: PartialEq>(table: &[(T, &'static str)], value: T) -> &'static str {
    let found = table.iter().find(|(known, _)| *known == value);
    found.expect("the table lists every variant").1
}

fn rule_json(rule: &PlacementRule) -> Value {
    let constraint = |constraint: &LabelConstraint| {
        let op = name_of(&OPS, constraint.op());
        json!({ "key": constraint.key, "op": op, "values": constraint.values })
    };
    json!({
        "group_id": rule.group,
        "id": rule.id,
        "index": rule.index,
        "override": rule.overrides,
        "start_key": hex::encode(&rule.start_key),
        "end_key": hex::encode(&rule.end_key),
        "role": name_of(&ROLES, rule.role()),
        "is_witness": false,
        "count": rule.count,
        "label_constraints": rule.constraints.iter().map(constraint).collect::<Vec<_>>(),
        "location_labels": rule.location_labels,
    })
}

fn rules_json(config: &SchedulingAnswer, group: &str) -> Value {
    config
        .rules
        .iter()
        .filter(|rule| rule.group == group)
        .map(rule_json)
        .collect()
}

fn stored_groups(config: &SchedulingAnswer) -> impl Iterator<Item = &RuleGroup> {
    config.scheduling.iter().flat_map(|scheduling| &scheduling.rule_groups)
}

/// The groups that have settings or rules.
fn group_ids(config: &SchedulingAnswer) -> BTreeSet<&str> {
    let with_rules = config.rules.iter().map(|rule| &*rule.group);
    stored_groups(config).map(|group| &*group.id).chain(with_rules).collect()
}

/// The group's index, and whether it overrides.
fn group_settings(config: &SchedulingAnswer, id: &str) -> (i32, bool) {
    let found = stored_groups(config).find(|group| group.id == id);
    found.map_or((0, false), |group| (group.index, group.overrides))
}

fn group_json(config: &SchedulingAnswer, id: &str) -> Value {
    let (index, overrides) = group_settings(config, id);
    json!({ "id": id, "index": index, "override": overrides })
}

fn bundle_json(config: &SchedulingAnswer, id: &str) -> Value {
    let (index, overrides) = group_settings(config, id);
    json!({ "group_id": id, "group_index": index, "group_override": overrides, "rules": rules_json(config, id) })
}
