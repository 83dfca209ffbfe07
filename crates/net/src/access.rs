//! Decides which requests a connection may make.
//!
//! The listener checks every request here before it is routed or forwarded:
//!
//! - An RPC must use HTTP/2 and `application/grpc`, which a web page cannot send without the server's consent.
//! - An HTTP request must pass [`http_guard`].
//! - The client certificate must have the [`Role`] that the table in `access/table.rs` assigns to the request.

mod names;
mod table;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use axum::http::{HeaderValue, Method, Request, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use http_guard::AllowedHosts;
use tokio::sync::watch;
use tonic::Status;

pub use self::names::AllowedNames;
use self::names::Roles;
pub use self::table::{route_role, rpc_role};

/// A set of operations that a certificate can be allowed to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Reads metrics and probes. Every other role includes it.
    Monitor,
    /// Reads and writes data.
    Client,
    /// Changes the cluster: scheduling, configuration, unsafe recovery, destroying ranges.
    Admin,
    /// Acts as a store or a PD member.
    Peer,
}

impl Role {
    /// The message for a caller that lacks this role.
    pub fn denial(self, request: &str) -> String {
        let setting = match self {
            Role::Monitor => "metrics-allowed-cn",
            Role::Client => "cert-allowed-cn, if that is set, and not in security.metrics-allowed-cn",
            Role::Admin => "admin-allowed-cn",
            Role::Peer => "peer-allowed-cn",
        };
        format!("{request} requires a certificate whose common name is listed in security.{setting}")
    }
}

/// The access rules of one listener. The default grants every role to every connection.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Shared by the listeners of a process, and replaced when the configuration is reloaded.
    pub names: watch::Sender<AllowedNames>,
    /// Grants the admin role to connections without a certificate.
    pub allows_anonymous_admins: bool,
    /// `server.allowed-hosts`.
    pub allowed_hosts: Vec<String>,
    /// The addresses that this process advertises, which are always valid in `Host`.
    pub own_hosts: Vec<String>,
}

impl Policy {
    /// The permissions of a connection to a listener on `address`. `names` are the common names of its certificate, if it has
    /// one.
    pub(crate) fn permissions(&self, address: IpAddr, names: Option<&[String]>) -> Permissions {
        let mut roles = self.names.borrow().roles(names);
        roles.is_admin |= names.is_none() && self.allows_anonymous_admins;
        let checks_host = names.is_none() && (address.to_canonical().is_loopback() || !self.allowed_hosts.is_empty());
        Permissions {
            roles,
            hosts: checks_host.then(|| AllowedHosts::new(address, &[&self.allowed_hosts[..], &self.own_hosts].concat())),
        }
    }

    /// Completes when a certificate with these common names no longer has exactly the roles of `granted`.
    pub(crate) fn roles_changed(&self, names: Vec<String>, granted: &Permissions) -> impl Future<Output = ()> + use<> {
        let (sender, granted) = (self.names.clone(), granted.roles);
        async move {
            // This cannot fail while `sender` exists.
            drop(
                sender
                    .subscribe()
                    .wait_for(|allowed| allowed.roles(Some(&names)) != granted)
                    .await,
            );
        }
    }
}

/// What one connection may do.
pub(crate) struct Permissions {
    roles: Roles,
    hosts: Option<AllowedHosts>,
}

impl Permissions {
    pub fn has(&self, role: Role) -> bool {
        self.roles.has(role)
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
        self.has(Role::Peer) && self.has(Role::Admin)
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
        if !matches!(role, Some(Role::Monitor | Role::Client)) {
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
pub(crate) fn is_rpc_path(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

fn forbidden(reason: impl std::fmt::Display) -> Response {
    (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response()
}
