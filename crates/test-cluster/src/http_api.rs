//! A blocking client of an entry port's HTTP API.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::{Request, TIMEOUT, must};

#[derive(Clone)]
pub struct HttpApi {
    pub entry: SocketAddr,
    /// The three TLS flags with their files, or none.
    pub tls: Vec<String>,
    pub keyspace: Option<&'static str>,
    pub timeout: Duration,
}

/// A response whose head has been read.
pub struct HttpResponse {
    pub status: u16,
    body: BufReader<ureq::BodyReader<'static>>,
}

impl HttpApi {
    pub fn new(entry: SocketAddr) -> HttpApi {
        HttpApi {
            entry,
            tls: Vec::new(),
            keyspace: None,
            timeout: TIMEOUT,
        }
    }

    pub fn send(&self, operation: &str, headers: &[(&str, &str)], body: &Value) -> Result<HttpResponse> {
        let keyspace = self.keyspace.map(|name| format!("&keyspace={name}")).unwrap_or_default();
        let path = format!("/kv/v1/{operation}?timeout_ms={}{keyspace}", self.timeout.as_millis());
        let request = Request::new("POST", self.entry, &path).tls(&self.tls);
        let request = request.headers(&[("Content-Type", "application/json")]).headers(headers);
        let response = request.open(body.to_string().as_bytes())?;
        Ok(HttpResponse {
            status: response.status().as_u16(),
            body: BufReader::new(response.into_body().into_reader()),
        })
    }

    /// Returns the body of the response, which may be an error.
    pub fn call(&self, operation: &str, body: &Value) -> Result<Value> {
        self.send(operation, &[], body)?.json()
    }

    #[track_caller]
    pub fn must(&self, operation: &str, body: Value) -> Value {
        let response = must(self.call(operation, &body));
        assert!(response["error"].is_null(), "{operation}: {response}");
        response
    }

    /// Returns the error, which must have this code.
    #[track_caller]
    pub fn must_fail(&self, operation: &str, body: Value, code: &str) -> Value {
        let mut response = must(self.call(operation, &body));
        assert_eq!(response["error"]["code"], code, "{operation} {body}: {response}");
        response["error"].take()
    }

    /// Returns the commit timestamp.
    #[track_caller]
    pub fn must_put(&self, key: &str, value: &str) -> Value {
        self.must("put", json!({ "key": key, "value": value }))["commit_ts"].take()
    }
}

impl HttpResponse {
    pub fn json(mut self) -> Result<Value> {
        let mut line = String::new();
        self.body.read_line(&mut line)?;
        serde_json::from_str(&line).with_context(|| format!("status {}: {line}", self.status))
    }

    /// Returns the data of a watch's next event that has changes or an error, or `None` at the end of the stream.
    pub fn next_event(&mut self) -> Option<Value> {
        must(testkit::wait_until("an event", 2 * TIMEOUT, || {
            let mut event = String::new();
            while self.body.read_line(&mut event)? > "\n".len() {}
            let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
            let Some(data) = field("data: ") else {
                return Ok(event.is_empty().then_some(None));
            };
            let data: Value = serde_json::from_str(data)?;
            assert_eq!(field("id: "), data["checkpoint"].as_str(), "only a checkpoint is an ID");
            Ok((data["changes"] != json!([])).then_some(Some(data)))
        }))
    }
}
