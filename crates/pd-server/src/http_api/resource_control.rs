//! The endpoint that shows what a request costs in request units (`pd-ctl resource-manager config controller show`).

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use pd::Handle;
use serde_json::{Value, json};

use super::{Json, Page, bad_request, error_response};
use crate::etcd::local;

/// The etcd key from which TiDB reads the settings. If it is absent, TiDB uses [`defaults`].
const KEY: &str = "resource_group/controller";

pub fn routes() -> Router<Handle> {
    let reject = async || {
        bad_request(&format!(
            "TiDB applies these settings itself; write them as JSON to the etcd key {KEY}"
        ))
    };
    Router::new().route("/resource-manager/api/v1/config/controller", get(show).post(reject))
}

fn defaults() -> Value {
    json!({
        "degraded-mode-wait-duration": "0s",
        "enable-controller-trace-log": "false",
        "ltb-max-wait-duration": "30s",
        "ltb-token-rpc-max-delay": "1s",
        "request-unit": {
            "read-base-cost": 0.125,
            "read-per-batch-base-cost": 0.5,
            "read-cost-per-byte": 1.0 / 65_536.0,
            "read-cpu-ms-cost": 1.0 / 3.0,
            "write-base-cost": 1,
            "write-per-batch-base-cost": 1,
            "write-cost-per-byte": 1.0 / 1024.0,
        },
    })
}

async fn show(State(handle): State<Handle>) -> Page {
    let mut request = local::key_range(KEY.to_owned());
    request.serializable = true;
    let mut settings = defaults();
    if let Some(stored) = local::range(&handle, request).await.map_err(error_response)?.kvs.first() {
        let invalid = |error| bad_request(&format!("the etcd key {KEY} does not hold JSON: {error}"));
        merge(&mut settings, serde_json::from_slice(&stored.value).map_err(invalid)?);
    }
    Ok(Json(settings))
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}
