//! A client of the HTTP API, which opens one connection per request, as `curl` does.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use history::Outcome;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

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
        let target = format!("POST /kv/v1/{operation}{}", self.query);
        let Some((status, body)) = exchange(self.address, &target, &request.to_string(), TIMEOUT).await else {
            return Ok(Err(Outcome::Unknown));
        };
        let response: Value = match serde_json::from_str(&body) {
            Err(error) if error.is_eof() => return Ok(Err(Outcome::Unknown)),
            parsed => parsed.with_context(|| format!("{target} returned {status}: {body}"))?,
        };
        Ok(match (status, response["error"]["code"].as_str()) {
            (200, None) => Ok(response),
            (_, Some("conflict" | "unavailable" | "too_old")) => Err(Outcome::Failed),
            (_, Some("undetermined")) => Err(Outcome::Unknown),
            _ => bail!("{target} with {request} returned {status}: {body}"),
        })
    }
}

/// Returns the status and the body of the response, if there is one in time. `target` is a method and a path.
pub async fn exchange(address: SocketAddr, target: &str, body: &str, timeout: Duration) -> Option<(u16, String)> {
    let length = body.len();
    let headers = format!("Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {length}");
    let (request, mut response) = (format!("{target} HTTP/1.0\r\n{headers}\r\n\r\n{body}"), String::new());
    let exchanged = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut response).await
    };
    tokio::time::timeout(timeout, exchanged).await.ok()?.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}
