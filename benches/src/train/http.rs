//! The requests of the HTTP API.

use anyhow::{Context, Result, bail};
use client::Pd;
use futures::future::try_join_all;
use futures::try_join;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

const CALLERS: u64 = 8;
/// Written last, to end the watch. No other event has this character, so it is found wherever the stream is cut.
const END: char = '!';
/// The operations whose requests depend on each other's responses.
const AROUND_A_WRITE: [&str; 3] = ["await-lock", "token", "end-run"];

struct Connection<'a> {
    sender: SendRequest<String>,
    entry: &'a str,
    query: String,
}

/// Connects with the certificate of `pd`.
pub async fn run(pd: &Pd, entry: &str, keyspace: Option<&str>, rounds: u64) -> Result<()> {
    let connect = || Connection::open(pd, entry, keyspace);
    let mut watcher = connect().await?;
    let mut events = watcher.post("watch", &json!({ "prefix": "http/" })).await?;
    let follow = async {
        loop {
            let frame = events.frame().await.context("the watch ended")??;
            if frame.data_ref().is_some_and(|data| data.contains(&(END as u8))) {
                return anyhow::Ok(());
            }
        }
    };
    let callers = async {
        try_join_all((0..CALLERS).map(async |caller| connect().await?.run(caller, rounds).await)).await?;
        connect()
            .await?
            .call("put", &json!({ "key": "http/end", "value": END }))
            .await
    };
    try_join!(follow, callers).map(drop)
}

impl<'a> Connection<'a> {
    async fn open(pd: &Pd, entry: &'a str, keyspace: Option<&str>) -> Result<Connection<'a>> {
        let stream = pd.dialer().stream(entry, |_| Ok(())).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let mut query = "timeout_ms=60000".to_owned();
        query.extend(keyspace.map(|name| format!("&keyspace={name}")));
        Ok(Connection { sender, entry, query })
    }

    async fn run(&mut self, caller: u64, rounds: u64) -> Result<()> {
        for round in 0..rounds {
            let now = self.call("timestamp", &json!({})).await?;
            for (operation, body) in requests(&format!("http/{caller}/"), round, &now["ts"]) {
                self.call(operation, &body).await?;
            }
            let scan = json!({ "prefix": format!("http/{caller}/") });
            self.post("scan-all", &scan).await?.collect().await?;
            self.put_with_token(&format!("http/{caller}/token")).await?;
        }
        Ok(())
    }

    /// Makes the requests with which the Go client surrounds a write.
    async fn put_with_token(&mut self, key: &str) -> Result<()> {
        let [await_lock, token, end_run] = AROUND_A_WRITE;
        self.call(await_lock, &json!({ "key": format!("{key}/lock"), "wait_ms": 0 }))
            .await?;
        let token = self.call(token, &json!({ "key": key })).await?;
        self.call("put", &json!({ "key": key, "value": "v", "token": token["token"] }))
            .await?;
        self.call(end_run, &json!({ "run": 1 })).await.map(drop)
    }

    async fn call(&mut self, operation: &str, body: &Value) -> Result<Value> {
        let response = self.post(operation, body).await?.collect().await?;
        Ok(serde_json::from_slice(&response.to_bytes())?)
    }

    async fn post(&mut self, operation: &str, body: &Value) -> Result<Incoming> {
        let request = Request::post(format!("/kv/v1/{operation}?{}", self.query))
            .header("host", self.entry)
            .header("content-type", "application/json");
        self.sender.ready().await?;
        let (head, response) = self.sender.send_request(request.body(body.to_string())?).await?.into_parts();
        if !head.status.is_success() {
            bail!(
                "{operation} returned {}: {:?}",
                head.status,
                response.collect().await?.to_bytes()
            );
        }
        Ok(response)
    }
}

fn requests(prefix: &str, round: u64, ts: &Value) -> [(&'static str, Value); 8] {
    let [first, second] = ["a", "b"].map(|suffix| format!("{prefix}{round}{suffix}"));
    let (text, binary) = ("{\"city\": \"Zürich\"} ".repeat(8), json!({ "hex": "80ff".repeat(50) }));
    let put = json!({ "op": "put", "key": first, "value": binary });
    let add = json!({ "op": "add", "key": "http/counter", "amount": 1 });
    [
        (
            "commit",
            json!({ "ts": ts, "reads": [{ "key": first }, { "key": second }], "mutations": [put] }),
        ),
        ("put", json!({ "key": second, "value": text, "ttl_ms": 3_600_000 })),
        ("get", json!({ "key": second })),
        ("batch-get", json!({ "keys": [first, second] })),
        ("scan", json!({ "prefix": prefix, "limit": 20 })),
        ("stale-snapshot", json!({ "prefix": prefix })),
        (
            "apply",
            json!({ "checks": [{ "key": second, "exists": true }], "mutations": [put, add] }),
        ),
        ("delete", json!({ "key": first })),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_operation_but_the_rare_outcome_is_trained() {
        let description = include_str!("../../../crates/http-api/openapi.yaml");
        let described = description
            .lines()
            .filter_map(|line| line.strip_prefix("  /")?.strip_suffix(':'));
        let mut known = BTreeSet::from(requests("", 0, &Value::Null).map(|(operation, _)| operation));
        known.extend(["timestamp", "watch", "outcome", "scan-all"]);
        known.extend(AROUND_A_WRITE);
        assert_eq!(BTreeSet::from_iter(described), known);
    }
}
