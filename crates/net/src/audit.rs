//! The audit log: one line for each request that changes the cluster or is denied, with its caller, arguments and outcome.
//!
//! The listener records requests here before it routes them, so no handler can omit a line. An RPC's [row](crate::rpcs) says
//! whether it is a change, and every HTTP request with an unsafe method is one. A line is written when the response has been sent
//! or the caller has gone. Keys, values and credentials are left out (`audit/redact.rs`).
//!
//! A forwarded request is logged by both nodes. The first one names the caller in `CALLER_HEADER`, and the second logs that as
//! `caller` and its own connection as `via`. The header is believed only from a connection with the peer role.

mod line;
pub(crate) mod redact;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use base::MonoTime;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tonic::body::Body;
use tonic::{Code, Status};

pub use self::line::{Line, Sink, record_settings, set_sink};
pub use self::redact::hide_json_keys;
pub(crate) use self::redact::without_key;
use self::redact::{Describe, json};
use crate::access::{DATA_PREFIX, is_rpc_path};
use crate::rpcs::{Audit, Rpc};

/// Names the original caller of a forwarded request.
const CALLER_HEADER: HeaderName = HeaderName::from_static("ferrite-caller");
const CALLER_BYTES_MAX: usize = 256;
const ACTION_BYTES_MAX: usize = 256;
/// A larger body is described only by its size.
const BODY_BYTES_MAX: usize = 64 << 10;
/// The limit on each field of a line.
const FIELD_BYTES_MAX: usize = 2048;

/// Routine and failed requests get this many `info` lines per caller, action and [`WINDOW`]. Further ones are logged at `debug`.
const REPEATS_MAX: u32 = 5;
const WINDOW: Duration = Duration::from_secs(600);
/// The number of distinct callers and actions that are counted per connection. Further ones share a count.
const COUNTS_MAX: usize = 256;

static DENIALS: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_server_requests_denied_total",
        "Requests that were denied because the caller lacks a role or a grant.",
    )
});

/// The audit state of one connection.
pub(crate) struct Auditor {
    /// The common names of the certificate, if there is one, and the address.
    connection: String,
    may_forward: bool,
    repeats: Mutex<Repeats>,
    denials: Mutex<Repeats>,
}

#[derive(Default)]
struct Repeats {
    window_start: MonoTime,
    counts: HashMap<(String, String), u32>,
}

/// How to log one kind of change.
#[derive(Clone, Copy)]
struct Change {
    is_rpc: bool,
    /// Every success is logged.
    is_rare: bool,
    request: Describe,
    response: Describe,
}

/// A change in flight. Its line is written when the request and the response have both dropped it.
pub(crate) struct Record {
    auditor: Arc<Auditor>,
    change: Change,
    /// The RPC, or the HTTP method and target.
    action: String,
    /// The original caller, if the request was forwarded.
    origin: Option<String>,
    request: Captured,
    response: Captured,
    outcome: Option<Outcome>,
}

enum Outcome {
    Http(StatusCode),
    Rpc(Status),
}

/// The start of a body, and its whole length.
#[derive(Default)]
struct Captured {
    start: Vec<u8>,
    length: usize,
}

/// A [`Record`] that the request and response bodies share.
pub(crate) struct Recording(Arc<Mutex<Record>>);

impl Auditor {
    pub fn new(names: Option<&[String]>, address: Option<SocketAddr>, may_forward: bool) -> Arc<Auditor> {
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let connection = match names {
            Some(names) => format!("{}@{address}", names.join(",").escape_default()),
            None => address,
        };
        Arc::new(Auditor {
            connection,
            may_forward,
            repeats: Mutex::default(),
            denials: Mutex::default(),
        })
    }

    /// Starts recording `request` if it is a change. `rpc` is the row of its path.
    pub fn begin(self: &Arc<Self>, request: &mut Request<Body>, rpc: Option<&Rpc>) -> Option<Recording> {
        let change = Change::of(request.method(), request.uri().path(), rpc)?;
        let action = match request.uri().path_and_query() {
            Some(target) if !change.is_rpc => format!("{} {target}", request.method()),
            _ => request.uri().path().trim_start_matches('/').to_owned(),
        };
        let named = request.headers_mut().remove(CALLER_HEADER).filter(|_| self.may_forward);
        let origin = named.and_then(|named| Some(truncate(named.to_str().ok()?.to_owned(), CALLER_BYTES_MAX)));
        if let Ok(caller) = HeaderValue::from_str(origin.as_ref().unwrap_or(&self.connection)) {
            request.headers_mut().insert(CALLER_HEADER, caller);
        }
        let record = Arc::new(Mutex::new(Record {
            auditor: self.clone(),
            change,
            action: truncate(action, FIELD_BYTES_MAX),
            origin,
            request: Captured::default(),
            response: Captured::default(),
            outcome: None,
        }));
        *request.body_mut() = Body::new(Tee {
            body: std::mem::take(request.body_mut()),
            record: record.clone(),
            on_frame: Record::on_request_frame,
        });
        Some(Recording(record))
    }

    /// Records a denied request. `origin` is its caller if it was forwarded. After [`REPEATS_MAX`] lines, only every doubling
    /// of the count gets one, so a client in a loop cannot fill the disk.
    pub fn record_denial(&self, origin: Option<&str>, action: &str, reason: &str) {
        let action = truncate(action.to_owned(), ACTION_BYTES_MAX);
        let count = self
            .denials
            .lock()
            .count(MonoTime::now(), self.caller_and_via(origin).0, &action);
        self.write_denial(origin, &action, reason, count);
    }

    /// Like [`Auditor::record_denial`], but counts by serial number, because each attempt with a revoked certificate is a new
    /// connection.
    pub fn record_revoked(&self, origin: Option<&str>, serial: &str, reason: &str) {
        static ATTEMPTS: LazyLock<Mutex<Repeats>> = LazyLock::new(Mutex::default);
        let count = ATTEMPTS.lock().count(MonoTime::now(), serial, "");
        self.write_denial(origin, "connect", reason, count);
    }

    fn write_denial(&self, origin: Option<&str>, action: &str, reason: &str, count: u32) {
        DENIALS.inc();
        let (caller, via) = self.caller_and_via(origin);
        if count <= REPEATS_MAX || count.is_power_of_two() {
            let line = Line {
                message: "denied request",
                caller: Some(caller),
                via,
                action: Some(action),
                status: Some("PermissionDenied"),
                response: Some(reason),
                count: (count > 1).then_some(count),
                ..Line::default()
            };
            line.write();
        }
    }

    /// Records a routine change that was a command of a stream. The error of `outcome` must not contain keys.
    pub fn record_streamed(&self, origin: Option<&str>, action: &str, outcome: Result<(), &str>) {
        let (caller, via) = self.caller_and_via(origin);
        let line = Line {
            message: "administrative request",
            caller: Some(caller),
            via,
            action: Some(action),
            // As for a unary call, whose response holds the error.
            status: Some("Ok"),
            response: outcome.err(),
            ..Line::default()
        };
        if self.repeats.lock().admit(MonoTime::now(), caller, action) {
            line.write();
        } else {
            line.log_debug();
        }
    }

    fn caller_and_via<'a>(&'a self, origin: Option<&'a str>) -> (&'a str, Option<&'a str>) {
        match origin {
            Some(origin) => (origin, Some(&self.connection)),
            None => (&self.connection, None),
        }
    }
}

impl Change {
    /// Returns `None` if the request is not a change.
    fn of(method: &Method, path: &str, rpc: Option<&Rpc>) -> Option<Change> {
        let (is_rare, request, response): (_, Describe, Describe) = match rpc.map(|rpc| rpc.audit) {
            Some(Audit::Unlogged) => return None,
            Some(Audit::Rare(request, response)) => (true, request, response),
            Some(Audit::Routine(request, response)) => (false, request, response),
            None if is_rpc_path(path) || http_guard::is_safe_method(method.as_str()) => return None,
            // These bodies are data. The RPCs that result from them are audited instead.
            None if path.starts_with(DATA_PREFIX) => return None,
            None => (true, json, json),
        };
        Some(Change {
            is_rpc: rpc.is_some(),
            is_rare,
            request,
            response,
        })
    }
}

impl Repeats {
    /// Counts a request, and returns true if it is within [`REPEATS_MAX`].
    fn admit(&mut self, now: MonoTime, caller: &str, action: &str) -> bool {
        self.count(now, caller, action) <= REPEATS_MAX
    }

    /// Counts a request, and returns its number within the window.
    fn count(&mut self, now: MonoTime, caller: &str, action: &str) -> u32 {
        if self.counts.is_empty() || now.since(self.window_start) >= WINDOW {
            (self.window_start, self.counts) = (now, HashMap::new());
        }
        let mut kind = (caller.to_owned(), action.to_owned());
        if self.counts.len() >= COUNTS_MAX && !self.counts.contains_key(&kind) {
            kind = Default::default();
        }
        let count = self.counts.entry(kind).or_default();
        *count = count.saturating_add(1);
        let count = *count;
        assert!(
            self.counts.len() <= COUNTS_MAX + 1,
            "further callers and actions share one count"
        );
        count
    }
}

impl Recording {
    /// Records the response.
    pub fn finish(self, response: Response<Body>) -> Response<Body> {
        {
            let mut record = self.0.lock();
            if !record.change.is_rpc || response.status() != StatusCode::OK {
                record.outcome = Some(Outcome::Http(response.status()));
            }
            record.on_headers(response.headers());
        }
        response.map(|body| {
            Body::new(Tee {
                body,
                record: self.0,
                on_frame: Record::on_response_frame,
            })
        })
    }
}

impl Record {
    fn on_request_frame(&mut self, frame: &Frame<Bytes>) {
        frame.data_ref().inspect(|data| self.request.append(data));
    }

    fn on_response_frame(&mut self, frame: &Frame<Bytes>) {
        frame.data_ref().inspect(|data| self.response.append(data));
        frame.trailers_ref().inspect(|trailers| self.on_headers(trailers));
    }

    fn on_headers(&mut self, headers: &HeaderMap) {
        // `Status::from_header_map` would also parse the binary details, which are not logged.
        let mut wanted = HeaderMap::new();
        for name in ["grpc-status", "grpc-message"] {
            wanted.extend(headers.get(name).map(|value| (HeaderName::from_static(name), value.clone())));
        }
        if let Some(status) = Status::from_header_map(&wanted) {
            self.outcome = Some(Outcome::Rpc(status));
        }
    }

    fn is_success(&self) -> bool {
        match &self.outcome {
            Some(Outcome::Http(status)) => status.is_success(),
            Some(Outcome::Rpc(status)) => status.code() == Code::Ok,
            None => false,
        }
    }

    fn status(&self) -> String {
        match &self.outcome {
            Some(Outcome::Http(status)) => status.as_u16().to_string(),
            Some(Outcome::Rpc(status)) => format!("{:?}", status.code()),
            // The change may have taken effect.
            None => "Abandoned".to_owned(),
        }
    }

    fn describe_response(&self) -> Option<String> {
        match &self.outcome {
            Some(Outcome::Rpc(status)) if !self.is_success() => Some(truncate(status.message().to_owned(), FIELD_BYTES_MAX)),
            Some(Outcome::Http(_)) if !self.is_success() => self
                .response
                .describe(|body| Some(String::from_utf8_lossy(body).trim().to_owned())),
            _ => self.response.describe(self.change.response),
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let (caller, via) = self.auditor.caller_and_via(self.origin.as_deref());
        let (request, response) = (self.request.describe(self.change.request), self.describe_response());
        let line = Line {
            message: "administrative request",
            caller: Some(caller),
            via,
            action: Some(&self.action),
            status: Some(&self.status()),
            request: request.as_deref(),
            response: response.as_deref(),
            ..Line::default()
        };
        let is_always_logged = self.change.is_rare && (self.is_success() || self.outcome.is_none());
        if is_always_logged || self.auditor.repeats.lock().admit(MonoTime::now(), caller, &self.action) {
            line.write();
        } else {
            line.log_debug();
        }
    }
}

impl Captured {
    fn append(&mut self, data: &[u8]) {
        self.length += data.len();
        if self.length <= BODY_BYTES_MAX {
            self.start.extend_from_slice(data);
        }
        assert!(
            self.start.len() <= BODY_BYTES_MAX,
            "a record holds only the start of a large body"
        );
    }

    /// Returns `None` for an empty body.
    fn describe(&self, describe: Describe) -> Option<String> {
        if self.length == 0 {
            return None;
        }
        let text = Some(&self.start[..])
            .filter(|start| start.len() == self.length)
            .and_then(describe);
        Some(text.map_or_else(|| format!("<{} bytes>", self.length), |text| truncate(text, FIELD_BYTES_MAX)))
    }
}

fn truncate(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push_str("...");
    }
    text
}

/// A body that shows its frames to a [`Record`].
struct Tee {
    body: Body,
    record: Arc<Mutex<Record>>,
    on_frame: fn(&mut Record, &Frame<Bytes>),
}

impl hyper::body::Body for Tee {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            (self.on_frame)(&mut self.record.lock(), frame);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
