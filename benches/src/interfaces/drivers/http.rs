//! Drives the HTTP API with JSON. Each caller has its own HTTP/1.1 connection.

use std::io::{BufRead, BufReader};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Read;
use crate::interfaces::job::{Call, Input, Work};

const CONNECTIONS_MAX: usize = 64;

#[derive(Clone)]
pub struct Port {
    agent: ureq::Agent,
    url: String,
}

/// The fields of all responses and events.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    ts: String,
    stale_snapshot: String,
    entry: Option<Entry>,
    #[serde(alias = "changes")]
    entries: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    value: String,
}

impl Response {
    fn bytes(&self) -> usize {
        self.entry.iter().chain(&self.entries).map(|entry| entry.value.len()).sum()
    }
}

impl Port {
    pub fn new(address: &str) -> Port {
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .max_idle_connections(CONNECTIONS_MAX);
        Port {
            agent: config.max_idle_connections_per_host(CONNECTIONS_MAX).build().new_agent(),
            url: format!("http://{address}/kv/v1/"),
        }
    }

    pub fn run(&self, work: &Work, caller: u64) -> Read {
        let is_watch = work.job.call == Call::Watch;
        let mut watch = is_watch
            .then(|| self.open("watch", &json!({ "prefix": work.job.prefix })))
            .transpose()?;
        let call = |input| {
            let delivered = self.call(&input)?;
            watch.as_mut().map_or(Ok(delivered), |watch| events(watch, 1).map(Some))
        };
        work.inputs(caller).map(call).sum()
    }

    fn call(&self, input: &Input<'_>) -> Read {
        let (job, key, value) = (&input.work.job, input.key(), input.value());
        let (prefix, value) = (&job.prefix, str::from_utf8(&value)?);
        let response = match job.call {
            Call::Get | Call::Entry | Call::Holder => self.post("get", &json!({ "key": key }))?,
            Call::Many => self.post("batch-get", &json!({ "keys": input.keys() }))?,
            Call::Snapshot => {
                let first = self.post("get", &json!({ "key": key }))?;
                let get = |key| Ok(self.post("get", &json!({ "key": key, "ts": first.ts }))?.bytes());
                return Ok(Some(
                    first.bytes() + input.keys()[1..].iter().map(get).sum::<Result<usize>>()?,
                ));
            }
            Call::Stale => {
                let point = self.post("stale-snapshot", &json!({ "prefix": prefix }))?;
                self.post("get", &json!({ "key": key, "stale_snapshot": point.stale_snapshot }))?
            }
            Call::Scan => {
                let request = json!({ "start": input.scan_start(), "end": input.work.end(), "limit": job.items });
                if job.items > 1000 {
                    return events(&mut self.open("scan-all", &request)?, job.items as usize).map(Some);
                }
                return self.pages(request, job.items as usize).map(Some);
            }
            Call::Timestamp => self.post("timestamp", &json!({}))?,
            Call::Put | Call::Watch => self.post("put", &json!({ "key": key, "value": value }))?,
            Call::Expire => self.post("put", &json!({ "key": key, "value": value, "ttl_ms": 3_600_000 }))?,
            Call::Delete => {
                self.post("put", &json!({ "key": key, "value": value }))?;
                self.post("delete", &json!({ "key": key }))?
            }
            Call::Apply => {
                let put = |(key, value): (_, bytes::Bytes)| json!({ "op": "put", "key": key, "value": String::from_utf8_lossy(&value) });
                let mutations = Vec::from_iter(input.pairs().into_iter().map(put));
                self.post(
                    "apply",
                    &json!({ "checks": [{ "key": prefix, "exists": false }], "mutations": mutations }),
                )?
            }
            Call::Add => self.post("apply", &json!({ "mutations": [{ "op": "add", "key": key, "amount": 1 }] }))?,
            Call::Run => loop {
                let old = self.post("get", &json!({ "key": key }))?;
                let put = json!({ "op": "put", "key": key, "value": value });
                match self.post(
                    "commit",
                    &json!({ "ts": old.ts, "reads": [{ "key": key }], "mutations": [put] }),
                ) {
                    Err(error) if matches!(error.downcast_ref(), Some(ureq::Error::StatusCode(409))) => {}
                    committed => break committed.map(|_| old)?,
                }
            },
            Call::Backlog => {
                let mut watch = self.open("watch", &json!({ "prefix": prefix, "after": input.work.after }))?;
                return events(&mut watch, job.items as usize).map(Some);
            }
            _ => return Ok(None),
        };
        Ok(Some(response.bytes()))
    }

    fn pages(&self, mut request: Value, mut left: usize) -> Result<usize> {
        #[derive(Deserialize)]
        struct Page {
            entries: Vec<Entry>,
            next: Value,
        }
        let mut read = 0;
        while left > 0 {
            request["limit"] = left.into();
            let page: Page = serde_json::from_str(&std::io::read_to_string(self.open("scan", &request)?)?)?;
            read += page.entries.iter().map(|entry| entry.value.len()).sum::<usize>();
            (left, request) = (left - page.entries.len(), page.next);
        }
        Ok(read)
    }

    fn post(&self, operation: &str, request: &Value) -> Result<Response> {
        Ok(serde_json::from_str(&std::io::read_to_string(
            self.open(operation, request)?,
        )?)?)
    }

    fn open(&self, operation: &str, request: &Value) -> Result<impl BufRead + use<>> {
        let post = self
            .agent
            .post(format!("{}{operation}", self.url))
            .content_type("application/json");
        Ok(BufReader::new(
            post.send(serde_json::to_vec(request)?)?.into_body().into_reader(),
        ))
    }
}

/// Reads server-sent events until they have had `count` entries or changes.
fn events(stream: &mut impl BufRead, count: usize) -> Result<usize> {
    let (mut seen, mut read) = (0, 0);
    while seen < count {
        if let Some(data) = stream.lines().next().context("the stream has ended")??.strip_prefix("data:") {
            let event: Response = serde_json::from_str(data)?;
            (seen, read) = (seen + event.entries.len(), read + event.bytes());
        }
    }
    Ok(read)
}
