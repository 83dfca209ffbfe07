//! `admin/reset-ts`: raises the TSO, which restore tools do before they ingest timestamps of another cluster.

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::routing::post;
use base::Ts;
use bytes::Bytes;
use pd::{Handle, Reply, Request};

use super::{Json, Page, ask, bad_request, mismatch, parse_body};

/// The TSO never moves back, so a longer step must be forced.
const STEP_MAX_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(serde::Deserialize)]
struct Body {
    tso: String,
    /// Accepts a step of any length, and ignores a timestamp in the past.
    #[serde(default, rename = "force-use-larger")]
    force: bool,
}

pub fn routes() -> Router<Handle> {
    Router::new().route("/pd/api/v1/admin/reset-ts", post(reset))
}

async fn reset(State(handle): State<Handle>, body: Bytes) -> Page {
    let body: Body = parse_body(&body)?;
    let above = Ts(body.tso.parse().map_err(|_| bad_request("tso must be a decimal timestamp"))?);
    let now = match ask(&handle, Request::Tso { count: 1 }).await? {
        Reply::Timestamps { last, .. } => last,
        other => mismatch(other),
    };
    if !body.force && (above <= now || above.0 - now.0 > Ts::compose(STEP_MAX_MS, 0).0) {
        let reason = format!("tso must be within 24 hours after the current timestamp {now}, unless force-use-larger is set");
        return Err((StatusCode::FORBIDDEN, Json(reason)).into_response());
    }
    ask(&handle, Request::RaiseTso { above }).await?;
    Ok(Json("The TSO was raised.".into()))
}
