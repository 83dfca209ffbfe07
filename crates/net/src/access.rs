//! Decides which requests a connection may make.
//!
//! The listener checks every request here before it is routed or forwarded:
//!
//! - An RPC must use HTTP/2 and `application/grpc`, which a web page cannot send without the server's consent.
//! - An HTTP request must pass [`http_guard`].
//! - The client certificate must have the [`Role`] that the table in `access/table.rs` assigns to the request.

mod table;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use axum::http::{HeaderValue, Method, Request, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use http_guard::AllowedHosts;
use tonic::Status;

pub use self::table::{route_role, rpc_role};

/// A set of operations that a certificate can be allowed to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Reads and writes data. Every accepted connection has this role.
    Client,
    /// Changes the cluster: scheduling, configuration, unsafe recovery, destroying ranges.
    Admin,
    /// Acts as a store or a PD member.
    Peer,
}

impl Role {
    /// The message for a caller that lacks this role.
    pub(crate) fn denial(self, request: &str) -> String {
        let setting = match self {
            Role::Client => "cert-allowed-cn",
            Role::Admin => "admin-allowed-cn",
            Role::Peer => "peer-allowed-cn",
        };
        format!("{request} requires a certificate whose common name is listed in security.{setting}")
    }
}

/// The access rules of one listener. The default grants every role to every connection.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Common names with the peer role. Empty allows all.
    pub peers: Vec<String>,
    /// Common names with the admin role. Empty allows all.
    pub admins: Vec<String>,
    /// `server.allowed-hosts`.
    pub allowed_hosts: Vec<String>,
    /// The addresses that this process advertises, which are always valid in `Host`.
    pub own_hosts: Vec<String>,
}

impl Policy {
    /// The permissions of a connection to a listener on `address`. `names` are the common names of its certificate, if it has
    /// one.
    pub(crate) fn permissions(&self, address: IpAddr, names: Option<&[String]>) -> Permissions {
        let is_listed = |allowed: &[String]| names.unwrap_or_default().iter().any(|name| allowed.contains(name));
        let checks_host = names.is_none() && (address.to_canonical().is_loopback() || !self.allowed_hosts.is_empty());
        Permissions {
            is_peer: self.peers.is_empty() || is_listed(&self.peers),
            // Peers forward admin requests under their own certificate.
            is_admin: self.admins.is_empty() || is_listed(&self.admins) || is_listed(&self.peers),
            hosts: checks_host.then(|| AllowedHosts::new(address, &[&self.allowed_hosts[..], &self.own_hosts].concat())),
        }
    }
}

/// What one connection may do.
pub(crate) struct Permissions {
    is_peer: bool,
    is_admin: bool,
    hosts: Option<AllowedHosts>,
}

impl Permissions {
    pub fn has(&self, role: Role) -> bool {
        match role {
            Role::Client => true,
            Role::Admin => self.is_admin,
            Role::Peer => self.is_peer,
        }
    }

    /// Returns the response to send if `request` is rejected.
    pub fn check<B>(&self, request: &Request<B>) -> Result<(), Response> {
        if is_rpc_path(request.uri().path()) {
            self.check_rpc(request)
        } else {
            self.check_route(request)
        }
    }

    fn has_every_role(&self) -> bool {
        self.is_peer && self.is_admin
    }

    fn check_rpc<B>(&self, request: &Request<B>) -> Result<(), Response> {
        let content_type = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
        let subtype = content_type.and_then(|value| value.strip_prefix(b"application/grpc"));
        let is_grpc = matches!(subtype, Some([] | [b'+' | b';', ..]));
        if !is_grpc || request.version() != Version::HTTP_2 || request.method() != Method::POST {
            let reason = "gRPC requires a POST over HTTP/2 with content type application/grpc\n";
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, reason).into_response());
        }
        if self.has_every_role() {
            return Ok(());
        }
        let path = request.uri().path();
        match rpc_role(path) {
            Some(role) if self.has(role) => Ok(()),
            Some(role) => Err(Status::permission_denied(role.denial(path)).into_http()),
            // Clients probe for newer RPCs and fall back on this status.
            None => Err(Status::unimplemented("").into_http()),
        }
    }

    fn check_route<B>(&self, request: &Request<B>) -> Result<(), Response> {
        let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
        let authority = request.uri().authority().map(|authority| authority.as_str().as_bytes());
        let headers = http_guard::Headers {
            host: authority.or(header("host")),
            origin: header("origin"),
            sec_fetch_site: header("sec-fetch-site"),
        };
        if let Some(hosts) = &self.hosts {
            hosts.check(headers.host).map_err(forbidden)?;
        }
        let role = route_role(request.method().as_str(), request.uri().path());
        // This covers every write, and reads that start work, such as a profile.
        if role != Some(Role::Client) {
            http_guard::check_write(headers).map_err(forbidden)?;
        }
        match role {
            Some(role) if !self.has(role) => Err(forbidden(role.denial("this request"))),
            None if !self.has_every_role() => Err(StatusCode::NOT_FOUND.into_response()),
            _ => Ok(()),
        }
    }
}

/// Returns true for paths of the form `/package.Service/...`.
fn is_rpc_path(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

fn forbidden(reason: impl std::fmt::Display) -> Response {
    (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response()
}
