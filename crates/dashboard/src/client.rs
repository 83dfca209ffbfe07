//! An HTTP client for the store and PD ports of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use base::ClusterLevel;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tls::Dialer;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::agent::{ENCRYPTION_PATH, START_ERRORS_PATH, STATE_PATH};
use crate::collector::relay::UNREACHABLE_MEMBERS_PATH;
use crate::upgrade::RAISE_PATH;
use crate::{NodeState, Summary};

/// For requests that a node serves from memory.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);
/// A node may run the command for its master key twice.
const ROTATE_TIMEOUT: Duration = Duration::from_secs(150);
/// The PD leader first asks every node for its levels.
const RAISE_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 32 << 20;

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("{address} does not respond: {reason}")]
    Unreachable {
        address: String,
        reason: String,
        is_timeout: bool,
    },
    #[error("{message}")]
    Rejected { status: StatusCode, message: String },
}

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl ToString) -> Error {
        let message = message.to_string();
        Error::Rejected { status, message }
    }

    pub(crate) fn unavailable(message: impl ToString) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub fn is_timeout(&self) -> bool {
        matches!(self, Error::Unreachable { is_timeout: true, .. })
    }

    pub fn status(&self) -> StatusCode {
        match self {
            Error::Unreachable { .. } => StatusCode::BAD_GATEWAY,
            Error::Rejected { status, .. } => *status,
        }
    }
}

impl From<pd::Error> for Error {
    fn from(error: pd::Error) -> Error {
        Error::unavailable(error)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.status(), format!("{self}\n")).into_response()
    }
}

/// Keeps one HTTP/2 connection per node.
pub struct Client {
    dialer: Dialer,
    channels: Mutex<BTreeMap<String, Channels>>,
}

#[derive(Default)]
struct Channels {
    /// The next request uses it, or else connects.
    next: Option<Channel>,
    /// The one of the latest response. It may be the only way left to learn that a node's certificates are wrong.
    last_working: Option<Channel>,
}

impl Client {
    pub fn new(dialer: Dialer) -> Client {
        let channels = Mutex::default();
        Client { dialer, channels }
    }

    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Asks PD members in order, and returns the address and the summary of one. It prefers a member that reaches the leader.
    pub async fn summary(&self, members: &[String], timeout: Duration) -> Result<(String, Summary), Error> {
        let (mut best, mut tried) = (Err(Error::unavailable("this process is starting")), BTreeSet::new());
        for address in members {
            if !tried.insert(address) {
                continue;
            }
            match self.json::<Summary>(address, Summary::PATH, timeout).await {
                Ok(summary) if summary.is_current => return Ok((address.clone(), summary)),
                found if best.is_err() => best = found.map(|summary| (address.clone(), summary)),
                _ => {}
            }
        }
        best
    }

    /// Asks a store or PD member for its present state.
    pub async fn node_state(&self, address: &str) -> Result<NodeState, Error> {
        self.json(address, STATE_PATH, TIMEOUT).await
    }

    /// Asks a store or PD member why its process could not start again.
    pub async fn start_errors(&self, address: &str, timeout: Duration) -> Result<Vec<String>, Error> {
        self.json(address, START_ERRORS_PATH, timeout).await
    }

    /// Asks a PD member for the names of the members to which it cannot connect.
    pub async fn unreachable_members(&self, address: &str) -> Result<Vec<String>, Error> {
        self.json(address, UNREACHABLE_MEMBERS_PATH, 2 * TIMEOUT).await
    }

    /// Asks a store or PD member for its keys.
    pub async fn encryption(&self, address: &str, timeout: Duration) -> Result<crypto::Report, Error> {
        self.json(address, ENCRYPTION_PATH, timeout).await
    }

    /// Makes a store or PD member rotate its keys, and returns them.
    pub async fn rotate_keys(&self, address: &str) -> Result<crypto::Report, Error> {
        parse(&self.call(Method::POST, address, ENCRYPTION_PATH, ROTATE_TIMEOUT).await?)
    }

    /// Asks a PD member to raise the cluster level. The status 409 means that nothing was changed.
    pub async fn raise_level(&self, address: &str, level: ClusterLevel) -> Result<(), Error> {
        let path = format!("{RAISE_PATH}/{level}");
        self.call(Method::POST, address, &path, RAISE_TIMEOUT).await.map(drop)
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, address: &str, path: &str, timeout: Duration) -> Result<T, Error> {
        parse(&self.get(address, path, timeout).await?)
    }

    /// Returns the body of a successful response.
    pub async fn get(&self, address: &str, path: &str, timeout: Duration) -> Result<Bytes, Error> {
        self.call(Method::GET, address, path, timeout).await
    }

    async fn call(&self, method: Method, address: &str, path: &str, timeout: Duration) -> Result<Bytes, Error> {
        let outcome = tokio::time::timeout(timeout, self.exchange(method, address, path)).await;
        let is_timeout = outcome.is_err();
        let (reason, is_tls_error) = match outcome {
            Ok(Ok((StatusCode::OK, body))) => return Ok(body),
            Ok(Ok((status, body))) if body.is_empty() => return Err(Error::new(status, status)),
            Ok(Ok((status, body))) => return Err(Error::new(status, String::from_utf8_lossy(&body).trim())),
            Ok(Err(error)) => (root_cause(&*error), tls::explain_error(&*error).is_some()),
            Err(_) => (format!("timed out after {timeout:?}"), false),
        };
        // The connection may be half-open, so the next request opens another. If that one is rejected, the node had only stalled.
        if let Some(channels) = self.channels.lock().get_mut(address) {
            channels.next = channels.last_working.clone().filter(|_| is_tls_error);
        }
        let address = address.to_owned();
        Err(Error::Unreachable {
            address,
            reason,
            is_timeout,
        })
    }

    /// Closes the connections to nodes that have left the cluster.
    pub(crate) fn retain(&self, addresses: &[String]) {
        self.channels.lock().retain(|address, _| addresses.contains(address));
    }

    async fn exchange(&self, method: Method, address: &str, path: &str) -> Result<(StatusCode, Bytes), axum::BoxError> {
        let endpoint = self.dialer.endpoint(address)?.connect_timeout(TIMEOUT);
        let connect = || self.dialer.connect_lazy(endpoint);
        let channel = {
            let mut channels = self.channels.lock();
            channels
                .entry(address.to_owned())
                .or_default()
                .next
                .get_or_insert_with(connect)
                .clone()
        };
        let request = Request::builder().method(method).uri(path).body(tonic::body::Body::empty())?;
        let (head, body) = channel.clone().oneshot(request).await?.into_parts();
        if let Some(channels) = self.channels.lock().get_mut(address) {
            channels.last_working = Some(channel);
        }
        Ok((head.status, to_bytes(Body::new(body), RESPONSE_BYTES_MAX).await?))
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|error| Error::new(StatusCode::BAD_GATEWAY, format!("invalid response: {error}")))
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
