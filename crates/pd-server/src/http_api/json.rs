//! JSON responses, indented as those of TiKV's PD are. `pd-ctl` prints them unchanged.

use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

pub(super) const CONTENT_TYPE: [(HeaderName, &str); 1] = [(header::CONTENT_TYPE, "application/json")];

/// A response whose body is indented JSON.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        (CONTENT_TYPE, indented(&self.0, 0) + "\n").into_response()
    }
}

/// Formats a value for the position at which `depth` objects or lists enclose it.
pub(super) fn indented(value: &impl Serialize, depth: usize) -> String {
    let text = serde_json::to_string_pretty(value).expect("responses have only string keys");
    // A line break inside a string is escaped.
    text.replace('\n', &format!("\n{}", "  ".repeat(depth)))
}
