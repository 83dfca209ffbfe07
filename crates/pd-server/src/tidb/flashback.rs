//! Makes `FLASHBACK CLUSTER` fail early for a tenant.
//!
//! By the time TiDB calls a store, it is read-only and its job cannot be cancelled. Its first step is to read the scheduling
//! settings, which it does for nothing else. TiDB 7.5 cannot be recognized, and fails at its second step, which pauses merges.

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use net::tenants::Caller;
use pd::{ClusterRequest, Handle, Reply};

use super::unsupported::is_tidb;
use crate::service::ask;

const SCHEDULE_PATH: &str = "/pd/api/v1/config/schedule";

pub(super) async fn reject_early(State(handle): State<Handle>, request: Request, next: Next) -> Response {
    if request.method() == Method::GET && request.uri().path() == SCHEDULE_PATH {
        let (caller, is_from_tidb) = (Caller::from_extensions(request.extensions()), is_tidb(request.headers()));
        if let Err(rejection) = check(&handle, &caller, is_from_tidb).await {
            return rejection;
        }
    }
    next.run(request).await
}

/// A follower cannot ask for the settings. It forwards the request, and the leader checks it.
async fn check(handle: &Handle, caller: &Caller, is_from_tidb: bool) -> Result<(), Response> {
    // If merges are paused already, the second step changes nothing, and would succeed.
    if caller.is_tenant() && (is_from_tidb || are_merges_paused(handle).await) {
        let lacks = "read these settings, which FLASHBACK CLUSTER requires";
        return crate::access::require(caller, "GET /pd/api/v1/config/schedule", lacks, |_| false);
    }
    Ok(())
}

async fn are_merges_paused(handle: &Handle) -> bool {
    let Ok(Reply::Scheduling(current)) = ask(handle, ClusterRequest::Scheduling).await else {
        return false;
    };
    let mut settings = current.settings.iter();
    settings.any(|setting| setting.name == "merge-schedule-limit" && setting.value == 0)
}
