//! Serves `pd-ctl unsafe remove-failed-stores`, by running `ferrite ctl unsafe-recover` inside the PD leader.
//!
//! The recovery keeps no state of its own. If the leader fails, the administrator repeats the command.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use bytes::Bytes;
use client::{ClientOptions, RawClient};
use parking_lot::Mutex;
use pd_server::gc_driver::LocalPdEndpoint;
use pd_server::http_api::Json;
use recovery::unsafe_recovery::{Notice, remove_failed_stores};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tracing::warn;

const DEFAULT_TIMEOUT_SECONDS: f64 = 300.0;
/// The limit on progress lines. The log has all of them.
const DETAILS_MAX: usize = 1000;

type Outcome = (StatusCode, Json<String>);

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct StartBody {
    #[serde(default)]
    stores: Vec<u64>,
    #[serde(default)]
    auto_detect: bool,
    timeout: Option<f64>,
}

/// An entry of `show`. Scripts match `info` against the texts of TiKV's PD.
#[derive(Clone, Serialize)]
struct Stage {
    info: String,
    time: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    details: Vec<String>,
}

struct Recovery {
    endpoint: LocalPdEndpoint,
    /// Locked before `stages`.
    task: Mutex<Option<JoinHandle<()>>>,
    stages: Mutex<Vec<Stage>>,
}

pub(super) fn routes(endpoint: LocalPdEndpoint) -> Router {
    let (task, stages) = Default::default();
    Router::new()
        .route("/pd/api/v1/admin/unsafe/remove-failed-stores", post(start))
        .route("/pd/api/v1/admin/unsafe/remove-failed-stores/abort", post(abort))
        .route("/pd/api/v1/admin/unsafe/remove-failed-stores/show", get(show))
        .with_state(Arc::new(Recovery { endpoint, task, stages }))
}

fn accepted() -> Outcome {
    (StatusCode::OK, Json("The request was accepted.".to_owned()))
}

fn rejected(reason: impl ToString) -> Outcome {
    (StatusCode::BAD_REQUEST, Json(reason.to_string()))
}

async fn start(State(recovery): State<Arc<Recovery>>, body: Bytes) -> Outcome {
    let body: StartBody = match serde_json::from_slice(&body) {
        Ok(body) => body,
        Err(error) => return rejected(error),
    };
    if body.auto_detect != body.stores.is_empty() {
        return rejected("give either the failed stores or auto-detect");
    }
    let Ok(timeout) = Duration::try_from_secs_f64(body.timeout.unwrap_or(DEFAULT_TIMEOUT_SECONDS)) else {
        return rejected("timeout must be a positive number of seconds");
    };
    let mut task = recovery.task.lock();
    if task.as_ref().is_some_and(|task| !task.is_finished()) {
        return rejected("an unsafe recovery is running; see `unsafe remove-failed-stores show`");
    }
    *recovery.stages.lock() = vec![Stage::new("Unsafe recovery started")];
    *task = Some(tokio::spawn(recovery.clone().run(body.stores, timeout)));
    accepted()
}

async fn abort(State(recovery): State<Arc<Recovery>>) -> Outcome {
    let mut task = recovery.task.lock();
    let Some(running) = task.take_if(|task| !task.is_finished()) else {
        return rejected("no unsafe recovery is running");
    };
    running.abort();
    recovery.end("Unsafe recovery failed: it was aborted");
    accepted()
}

async fn show(State(recovery): State<Arc<Recovery>>) -> Json<Vec<Stage>> {
    let stages = recovery.stages.lock().clone();
    Json(if stages.is_empty() {
        vec![Stage::new("No on-going recovery.")]
    } else {
        stages
    })
}

impl Stage {
    fn new(info: &str) -> Stage {
        Stage {
            info: info.to_owned(),
            time: format!("{:.3}", jiff::Timestamp::now()),
            details: Vec::new(),
        }
    }
}

impl Recovery {
    async fn run(self: Arc<Self>, lost: Vec<u64>, timeout: Duration) {
        match tokio::time::timeout(timeout, self.recover(lost)).await {
            Ok(Ok(())) => self.end("Unsafe recovery Finished"),
            Ok(Err(error)) => self.end(&format!("Unsafe recovery failed: {error:#}")),
            Err(_) => self.end("Unsafe recovery failed: it timed out; repeat the command to continue"),
        }
    }

    async fn recover(&self, lost: Vec<u64>) -> anyhow::Result<()> {
        let options = ClientOptions {
            tls: self.endpoint.tls.clone(),
            ..ClientOptions::default()
        };
        let client = RawClient::connect(std::slice::from_ref(&self.endpoint.address), options).await?;
        let progress = |notice: Notice| {
            let step = notice.to_string();
            warn!(step, "unsafe recovery");
            if let Some(stage) = self
                .stages
                .lock()
                .first_mut()
                .filter(|stage| stage.details.len() < DETAILS_MAX)
            {
                stage.details.push(step);
            }
        };
        Ok(remove_failed_stores(client.pd(), lost, &progress).await?)
    }

    fn end(&self, result: &str) {
        warn!(result, "unsafe recovery ended");
        self.stages.lock().push(Stage::new(result));
    }
}
