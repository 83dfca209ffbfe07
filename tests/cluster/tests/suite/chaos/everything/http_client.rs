//! A client of the HTTP API, which opens one connection per request, as `curl` does.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use history::Outcome;
use serde_json::Value;
use test_cluster::Request;

/// Above the API's default timeout.
const TIMEOUT: Duration = Duration::from_secs(7);

pub struct HttpClient {
    pub address: SocketAddr,
    /// Selects the keyspace.
    pub query: &'static str,
}

impl HttpClient {
    /// Returns the response, or what its failure promises about a write. Fails if a valid request is rejected.
    pub async fn post(&self, operation: &str, request: &Value) -> Result<Result<Value, Outcome>> {
        let target = format!("/kv/v1/{operation}{}", self.query);
        let head = Request::new("POST", self.address, &target).headers(&[("Content-Type", "application/json")]);
        let Some((status, body)) = exchange(head.timeout(TIMEOUT), request.to_string()).await else {
            return Ok(Err(Outcome::Unknown));
        };
        let response: Value = serde_json::from_str(&body).with_context(|| format!("{target} returned {status}: {body}"))?;
        Ok(match (status, response["error"]["code"].as_str()) {
            (200, None) => Ok(response),
            (_, Some("conflict" | "unavailable" | "too_old")) => Err(Outcome::Failed),
            (_, Some("undetermined")) => Err(Outcome::Unknown),
            _ => bail!("{target} with {request} returned {status}: {body}"),
        })
    }
}

/// Returns the status and the body of the response, if all of it arrives in time.
pub async fn exchange(request: Request, body: String) -> Option<(u16, String)> {
    let response = tokio::task::spawn_blocking(|| request.send(body)).await.ok()?.ok()?;
    Some((response.status, response.text()))
}
