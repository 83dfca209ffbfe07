//! Makes statements that Ferrite does not support fail in a way that TiDB reports.
//!
//! TiDB treats the statuses 404 and 412 from PD as success, so an unknown route would let a statement succeed without effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use base::MonoTime;
use parking_lot::Mutex;

const CALLER_HEADER: &str = "x-caller-id";
/// The caller that ignores a 404. TiDB 7.5 does not identify itself.
const TIDB_CALLER: &str = "tidb-info-syncer";
const SCHEDULE_PATH: &str = "/pd/api/v1/config/schedule";
/// The limit that PD's other routes have.
const BODY_BYTES_MAX: usize = 2 << 20;
/// How long after a rejected flashback TiDB 7.5 is expected to restore the settings.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);
const NO_FLASHBACK: &str = "Ferrite does not support FLASHBACK CLUSTER: read old rows with AS OF TIMESTAMP, or restore a backup";
const NO_AFFINITY: &str = "Ferrite does not support table affinity: remove the AFFINITY option, or use a placement policy";

/// When the last flashback of TiDB 7.5 was rejected, until TiDB has restored the settings.
type RejectedAt = Arc<Mutex<Option<MonoTime>>>;

pub(super) fn extend(routes: Router) -> Router {
    routes
        .route(
            "/pd/api/v2/affinity-groups",
            any(async || (StatusCode::NOT_IMPLEMENTED, NO_AFFINITY)),
        )
        .route("/pd/api/{*unknown}", any(unknown_route))
        .layer(from_fn_with_state(RejectedAt::default(), reject_flashback))
}

/// Other clients' reads still get a 404, by which they detect the features of PD.
async fn unknown_route(method: Method, uri: Uri, headers: HeaderMap) -> (StatusCode, String) {
    let status = if method.is_safe() && !is_tidb(&headers) {
        StatusCode::NOT_FOUND
    } else {
        StatusCode::NOT_IMPLEMENTED
    };
    (status, format!("no such endpoint in Ferrite: {method} {}\n", uri.path()))
}

fn is_tidb(headers: &HeaderMap) -> bool {
    headers.get(CALLER_HEADER).is_some_and(|caller| caller == TIDB_CALLER)
}

/// `FLASHBACK CLUSTER` must fail while it saves or pauses the scheduling settings. By the time it calls a store, TiDB is
/// read-only and the job cannot be cancelled. TiDB uses this route for nothing else.
async fn reject_flashback(State(rejected_at): State<RejectedAt>, request: Request, next: Next) -> Response {
    if request.uri().path() != SCHEDULE_PATH {
        return next.run(request).await;
    }
    if is_tidb(request.headers()) {
        return (StatusCode::BAD_REQUEST, NO_FLASHBACK).into_response();
    }
    if !may_be_old_tidb(&request) {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };
    // TiDB restores the saved settings next. If merging was off, that request is the same, and TiDB repeats it until it passes.
    let now = MonoTime::now();
    let is_restore = rejected_at.lock().take().is_some_and(|at| now.since(at) < RESTORE_TIMEOUT);
    if !is_restore && pauses_merging(&body) {
        *rejected_at.lock() = Some(now);
        let reason = format!("{NO_FLASHBACK}. To turn off merging, send this request to /pd/api/v1/config");
        return (StatusCode::BAD_REQUEST, reason).into_response();
    }
    next.run(Request::from_parts(parts, Body::from(body))).await
}

/// TiDB 7.5 reads the settings exactly as BR does, so only its write can be recognized. BR writes to another route.
fn may_be_old_tidb(request: &Request) -> bool {
    let agent = request.headers().get(header::USER_AGENT);
    request.method() == Method::POST
        && request.uri().query().is_none()
        && !request.headers().contains_key(CALLER_HEADER)
        && !crate::service::forward::is_forwarded(request.headers())
        && agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client/"))
}

fn pauses_merging(body: &[u8]) -> bool {
    serde_json::from_slice::<BTreeMap<&str, u64>>(body)
        .is_ok_and(|limits| limits.contains_key("merge-schedule-limit") && limits.values().all(|limit| *limit == 0))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;

    const OLD_TIDB: (&str, &str) = ("user-agent", "Go-http-client/1.1");
    const TIDB: (&str, &str) = (CALLER_HEADER, TIDB_CALLER);
    const CURL: (&str, &str) = ("user-agent", "curl/8");

    fn routes() -> Router {
        let served = Router::new()
            .route(SCHEDULE_PATH, get(async || ()).post(async |body: String| body))
            .route("/pd/api/v1/store/{id}", get(async || ()));
        extend(served)
    }

    async fn call(routes: &Router, (name, value): (&str, &str), method: &str, path: &str, body: &str) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).header(name, value);
        let request = request.body(Body::from(body.to_owned())).unwrap();
        let response = routes.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn tidb_never_gets_a_status_that_it_ignores() {
        let routes = routes();
        for (caller, method, path, expected) in [
            (TIDB, "GET", "/pd/api/v1/store/1", 200),
            (TIDB, "GET", "/pd/api/v1/store/1/unknown", 501),
            (TIDB, "POST", "/pd/api/v2/affinity-groups?skip_exist_check=true", 501),
            (TIDB, "GET", SCHEDULE_PATH, 400),
            (OLD_TIDB, "POST", "/pd/api/v1/regions/accelerate-schedule/batch", 501),
            (OLD_TIDB, "GET", SCHEDULE_PATH, 200),
            (CURL, "GET", "/pd/api/v1/unknown", 404),
        ] {
            assert_eq!(call(&routes, caller, method, path, "").await.0, expected, "{method} {path}");
        }
    }

    #[tokio::test]
    async fn an_old_tidb_cannot_start_a_flashback_but_can_restore_its_settings() {
        let (routes, pause) = (routes(), r#"{"merge-schedule-limit":0}"#);
        let post = async |caller, body| call(&routes, caller, "POST", SCHEDULE_PATH, body).await;
        assert_eq!(post(CURL, pause).await, (200, pause.to_owned()));
        for saved in [r#"{"merge-schedule-limit":8}"#, pause] {
            let (status, reason) = post(OLD_TIDB, pause).await;
            assert!(status == 400 && reason.starts_with(NO_FLASHBACK), "{status} {reason}");
            // TiDB repeats the request if it comes too late.
            while post(OLD_TIDB, saved).await != (200, saved.to_owned()) {}
        }
    }
}
