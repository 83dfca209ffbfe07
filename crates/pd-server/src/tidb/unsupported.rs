//! Makes statements that Ferrite does not support fail in a way that TiDB reports.
//!
//! TiDB treats the statuses 404 and 412 from PD as success, so an unknown route would let a statement succeed without effect.

use axum::Router;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::routing::any;

const CALLER_HEADER: &str = "x-caller-id";
/// The caller that ignores a 404. TiDB 7.5 does not identify itself.
const TIDB_CALLER: &str = "tidb-info-syncer";
const NO_AFFINITY: &str = "Ferrite does not support table affinity: remove the AFFINITY option, or use a placement policy";

pub(super) fn extend(routes: Router) -> Router {
    routes
        .route(
            "/pd/api/v2/affinity-groups",
            any(async || (StatusCode::NOT_IMPLEMENTED, NO_AFFINITY)),
        )
        .route("/pd/api/{*unknown}", any(unknown_route))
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

pub(super) fn is_tidb(headers: &HeaderMap) -> bool {
    headers.get(CALLER_HEADER).is_some_and(|caller| caller == TIDB_CALLER)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Request;
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;

    const OLD_TIDB: (&str, &str) = ("user-agent", "Go-http-client/1.1");
    const TIDB: (&str, &str) = (CALLER_HEADER, TIDB_CALLER);
    const CURL: (&str, &str) = ("user-agent", "curl/8");

    #[tokio::test]
    async fn tidb_never_gets_a_status_that_it_ignores() {
        let routes = extend(Router::new().route("/pd/api/v1/store/{id}", get(async || ())));
        for ((name, value), method, path, expected) in [
            (TIDB, "GET", "/pd/api/v1/store/1", 200),
            (TIDB, "GET", "/pd/api/v1/store/1/unknown", 501),
            (TIDB, "POST", "/pd/api/v2/affinity-groups?skip_exist_check=true", 501),
            (OLD_TIDB, "POST", "/pd/api/v1/regions/accelerate-schedule/batch", 501),
            (CURL, "GET", "/pd/api/v1/unknown", 404),
        ] {
            let request = Request::builder().method(method).uri(path).header(name, value);
            let response = routes.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(response.status().as_u16(), expected, "{method} {path}");
        }
    }
}
