//! The endpoints of `balance-range-scheduler`, through which TiDB adds, lists and cancels [distribution jobs](crate::distribute).
//!
//! TiDB takes the status 404 for success, so every failure is another one.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::{get, put};
use base::TimeSpan;
use bytes::Bytes;
use pd::Handle;
use serde::Deserialize;
use serde_json::{Value, json};

use super::stores::date;
use super::{Json, Page, bad_request, done, error_response, number, parameters, parse_body, unescape};
use crate::distribute::{self, Job, Ranges, Rule};

pub(super) const SCHEDULER: &str = "balance-range-scheduler";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct JobBody {
    alias: String,
    engine: String,
    rule: Rule,
    #[serde(default)]
    timeout: String,
    /// Percent-encoded region keys, separated by commas.
    start_key: String,
    end_key: String,
}

pub fn routes() -> Router<Handle> {
    let add = async |State(handle): State<Handle>, body: Bytes| add(&handle, &body).await;
    Router::new()
        .route(
            "/pd/api/v1/scheduler-config/balance-range-scheduler/job",
            put(add).delete(cancel),
        )
        .route("/pd/api/v1/scheduler-config/balance-range-scheduler/list", get(list))
}

pub(super) async fn add(handle: &Handle, body: &[u8]) -> Page {
    let body: JobBody = parse_body(body)?;
    if body.engine != "tikv" {
        return Err(bad_request(&format!("engine {:?}: only tikv is supported", body.engine)));
    }
    let timeout = match body.timeout.parse() {
        _ if body.timeout.is_empty() => DEFAULT_TIMEOUT,
        Ok(TimeSpan(timeout)) if !timeout.is_zero() => timeout,
        _ => {
            return Err(bad_request(&format!(
                "timeout {:?}: expected a duration such as 30m",
                body.timeout
            )));
        }
    };
    let ranges = ranges(&body)?;
    let added = distribute::add(handle, body.alias, body.rule, ranges, timeout).await;
    added.map_err(error_response).and_then(|()| done("The job was created."))
}

/// Decodes the ranges, and joins adjacent ones, such as those of a table's partitions.
fn ranges(body: &JobBody) -> Result<Ranges, Response> {
    let keys = |text: &str| -> Vec<Vec<u8>> { text.split(',').map(|key| unescape(key).into()).collect() };
    let (starts, ends) = (keys(&body.start_key), keys(&body.end_key));
    if starts.len() != ends.len() || starts.iter().zip(&ends).any(|(start, end)| !end.is_empty() && start >= end) {
        return Err(bad_request("each start-key requires an end-key that is greater or empty"));
    }
    let mut ranges: Vec<_> = starts.into_iter().zip(ends).collect();
    ranges.sort();
    ranges.dedup_by(|next, previous| {
        let is_adjacent = !previous.1.is_empty() && previous.1 == next.0;
        if is_adjacent {
            previous.1 = std::mem::take(&mut next.1);
        }
        is_adjacent
    });
    Ok(ranges)
}

async fn list(State(handle): State<Handle>) -> Page {
    let jobs = distribute::list(&handle).await.map_err(error_response)?;
    Ok(Json(jobs.iter().map(job_json).collect()))
}

fn job_json(job: &Job) -> Value {
    let range =
        |(start, end): &(Vec<u8>, Vec<u8>)| json!({ "start-key": hex::encode_upper(start), "end-key": hex::encode_upper(end) });
    let mut page = json!({
        "job-id": job.id,
        "alias": job.alias,
        "engine": "tikv",
        "rule": job.rule,
        "ranges": job.ranges.iter().map(range).collect::<Vec<_>>(),
        "timeout": job.timeout_seconds.saturating_mul(1_000_000_000),
        "status": job.status,
    });
    for (field, time) in [("create", Some(job.created)), ("start", job.started), ("finish", job.ended)] {
        if let Some(time) = time {
            page[field] = date(time).into();
        }
    }
    page
}

async fn cancel(State(handle): State<Handle>, uri: Uri) -> Page {
    let id = number(&parameters(&uri), "job-id")?.ok_or_else(|| bad_request("job-id is required"))?;
    distribute::cancel(&handle, id as u64).await.map_err(error_response)?;
    done("The job was cancelled.")
}
