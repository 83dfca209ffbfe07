//! Decides which requests a connection may make.
//!
//! The listener checks every request here before it is routed or forwarded:
//!
//! - An RPC must use HTTP/2 and `application/grpc`, which a web page cannot send without the server's consent.
//! - An HTTP request must pass [`http_guard`]. No web page may use the API for keys and values, not even one of this server.
//! - The client certificate must have the [`Role`] of the RPC's [row](crate::rpcs), or of the route in `access/routes.rs`.
//! - A [tenant](crate::tenants) may make only the requests whose [`TenantRule`] allows it.

mod names;
mod routes;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::net::IpAddr;

use axum::http::{HeaderValue, Method, Request, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use http_guard::AllowedHosts;
use proto::ferrite_tenant::Certificate;
use tokio::sync::watch;
use tonic::Status;

pub use self::names::AllowedNames;
use self::names::Roles;
pub use self::routes::{DATA_PREFIX, route_role, route_tenant_rule};
use crate::rpcs::Rpc;
use crate::tenants::{Caller, FORWARDED, Registry, Rules};

/// Clients of PD match "not leader", and then try another member.
const STARTING: &str = "not leader: this node is starting, and has not loaded the grants yet";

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

/// What a tenant may do with an RPC or a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenantRule {
    /// It neither names nor returns keys, and changes nothing that tenants share.
    Allowed,
    /// Its handler checks the keys of the request, and filters those of the response.
    Keys,
    /// Like `Keys`. The listener also ends the stream when the tenant loses a right.
    Watch,
    /// Like `Watch`. The stream also ends when a keyspace is disabled.
    Feed,
    Denied,
    /// Ferrite does not implement it. A tenant gets UNIMPLEMENTED, on which clients fall back, until it has another rule.
    Unserved,
}

/// The access rules of one listener. The default grants every role to every connection.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Shared by the listeners of a process, and replaced when the configuration is reloaded.
    pub names: watch::Sender<AllowedNames>,
    /// Shared by the listeners of a process.
    pub tenants: Registry,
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
        let hosts = || AllowedHosts::only(&[&self.allowed_hosts[..], &self.own_hosts].concat());
        Permissions {
            roles,
            listed_roles: listed_roles(&self.names.borrow(), &self.tenants, names),
            was_limited: self.tenants.limits_roles(),
            names: self.names.clone(),
            tenants: self.tenants.clone(),
            hosts: names.is_none().then(hosts),
            has_unknown_names: !address.to_canonical().is_loopback() && self.allowed_hosts.is_empty(),
        }
    }

    /// Completes when a certificate with these common names no longer has exactly the roles of `granted`.
    pub(crate) fn roles_changed(&self, names: Vec<String>, granted: &Permissions) -> impl Future<Output = ()> + use<> {
        let (mut lists, tenants) = (self.names.subscribe(), self.tenants.clone());
        let (roles, listed, was_limited) = (granted.roles, granted.listed_roles, granted.was_limited);
        // The sender must outlive the receiver.
        let sender = self.names.clone();
        async move {
            loop {
                let (rules, allowed) = (tenants.rules(), sender.borrow().clone());
                if allowed.roles(Some(&names)) != roles
                    || listed_roles(&allowed, &tenants, Some(&names)) != listed
                    || (roles != listed && rules.limits_roles() != was_limited)
                {
                    return;
                }
                let differs =
                    |new: &Rules| new.limits_roles() != rules.limits_roles() || new.policy().security != rules.policy().security;
                tokio::select! {
                    _ = lists.changed() => {}
                    () = tenants.wait_for(differs), if allowed.has_empty_list() => {}
                }
            }
        }
    }
}

/// What one connection may do.
pub(crate) struct Permissions {
    roles: Roles,
    /// The roles while grants are enforced.
    listed_roles: Roles,
    /// Those applied when the connection was made.
    was_limited: bool,
    /// `None` with a client certificate. The client has then verified the server's name.
    hosts: Option<AllowedHosts>,
    /// Programs may reach the listener under names that nobody has configured.
    has_unknown_names: bool,
    names: watch::Sender<AllowedNames>,
    tenants: Registry,
}

impl Permissions {
    pub fn has(&self, role: Role) -> bool {
        if self.tenants.limits_roles() {
            self.listed_roles
        } else {
            self.roles
        }
        .has(role)
    }

    /// Returns true if grants never restrict this connection.
    pub fn is_privileged(&self) -> bool {
        self.listed_roles.is_admin
    }

    /// Returns true if grants never restrict a certificate with these common names.
    pub fn are_privileged(&self, names: &[String]) -> bool {
        listed_roles(&self.names.borrow(), &self.tenants, Some(names)).is_admin
    }

    /// Returns true if a certificate with these common names is an admin only because the cluster is open.
    pub fn are_open_admins(&self, names: &[String]) -> bool {
        !self.tenants.limits_roles() && self.names.borrow().roles(Some(names)).is_admin
    }

    /// Returns the response to send if `request` is rejected. `rpc` is the row of its path. `caller` differs from the connection
    /// if a peer has forwarded it.
    pub fn check<B>(&self, request: &Request<B>, rpc: Option<&Rpc>, caller: &Caller) -> Result<(), Response> {
        if is_rpc_path(request.uri().path()) {
            self.check_rpc(request, rpc, caller)
        } else if request.uri().path().starts_with(DATA_PREFIX) {
            self.check_data(request, caller)
        } else {
            self.check_route(request, caller)
        }
    }

    /// Returns true if the connection might be a tenant's, and the process does not know the policy yet.
    fn awaits_policy(&self, rule: impl FnOnce() -> Option<TenantRule>) -> bool {
        self.tenants.is_pending() && !self.has(Role::Admin) && rule() != Some(TenantRule::Allowed)
    }

    fn has_every_role(&self) -> bool {
        self.has(Role::Peer) && self.has(Role::Admin)
    }

    fn check_rpc<B>(&self, request: &Request<B>, rpc: Option<&Rpc>, caller: &Caller) -> Result<(), Response> {
        let content_type = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
        let subtype = content_type.and_then(|value| value.strip_prefix(b"application/grpc"));
        let is_grpc = matches!(subtype, Some([] | [b'+' | b';', ..]));
        if !is_grpc || request.version() != Version::HTTP_2 || request.method() != Method::POST {
            let reason = "gRPC requires a POST over HTTP/2 with content type application/grpc\n";
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, reason).into_response());
        }
        let path = request.uri().path();
        let deny = |role: Role| Err(Status::permission_denied(caller.deny(&path[1..], role.denial(path))).into_http());
        // Clients probe for newer RPCs and fall back on this status.
        let unimplemented = || Err(Status::unimplemented("").into_http());
        // The peers of a new cluster learn the policy only once they have accepted each other.
        if rpc.is_none_or(|rpc| rpc.role != Role::Peer) && self.awaits_policy(|| rpc.map(|rpc| rpc.tenants)) {
            return Err(Status::unavailable(STARTING).into_http());
        }
        if caller.is_tenant() && self.has(Role::Client) {
            return match rpc.map(|rpc| (rpc.tenants, rpc.role)) {
                Some((TenantRule::Allowed | TenantRule::Keys | TenantRule::Watch | TenantRule::Feed, _)) => Ok(()),
                Some((TenantRule::Denied, Role::Peer)) => deny(Role::Peer),
                Some((TenantRule::Denied, _)) => deny(Role::Admin),
                Some((TenantRule::Unserved, _)) | None => unimplemented(),
            };
        }
        match rpc {
            Some(rpc) if self.has(rpc.role) => Ok(()),
            Some(rpc) => deny(rpc.role),
            None if self.has_every_role() => Ok(()),
            None => unimplemented(),
        }
    }

    /// Its rejections have the form of the API's errors.
    fn check_data<B>(&self, request: &Request<B>, caller: &Caller) -> Result<(), Response> {
        let headers = guard_headers(request);
        let denied = |reason: &dyn Display| data_error(StatusCode::FORBIDDEN, "denied", reason);
        // Only the API's description can be read with a safe method.
        if !http_guard::is_safe_method(request.method().as_str()) {
            http_guard::check_not_a_page(headers).map_err(|rejection| denied(&rejection))?;
        }
        let checked = self.check_host(headers.host, || headers.host.is_some_and(http_guard::is_private_name));
        checked.map_err(|rejection| denied(&rejection))?;
        if !self.has(Role::Client) {
            let action = format!("{} {DATA_PREFIX}", request.method());
            return Err(denied(&caller.deny(&action, Role::Client.denial("this request"))));
        }
        // Its pipes would have the rights of the forwarding node.
        if request.headers().contains_key(FORWARDED) {
            return Err(denied(&"this API does not serve requests that a node has forwarded"));
        }
        if self.awaits_policy(|| None) {
            return Err(data_error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &STARTING));
        }
        Ok(())
    }

    /// `is_exempt` counts only if the listener does not know all its names.
    fn check_host(&self, host: Option<&[u8]>, is_exempt: impl FnOnce() -> bool) -> Result<(), http_guard::Rejection> {
        match self.hosts.as_ref().map(|hosts| hosts.check(host)) {
            Some(Err(rejection)) if !(self.has_unknown_names && is_exempt()) => Err(rejection),
            _ => Ok(()),
        }
    }

    fn check_route<B>(&self, request: &Request<B>, caller: &Caller) -> Result<(), Response> {
        let headers = guard_headers(request);
        let is_program = || !http_guard::is_browser(|name| request.headers().get(name).map(HeaderValue::as_bytes));
        self.check_host(headers.host, is_program).map_err(forbidden)?;
        let (method, path) = (request.method().as_str(), request.uri().path());
        let role = route_role(method, path);
        // This covers every write, and reads that start work, such as a profile.
        if !matches!(role, Some(Role::Monitor | Role::Client)) {
            http_guard::check_write(headers).map_err(forbidden)?;
        }
        let deny = |role: Role| {
            let action = format!("{method} {}", crate::audit::without_key(path));
            Err(forbidden(caller.deny(&action, role.denial("this request"))))
        };
        let rule = || route_tenant_rule(method, path);
        match role {
            Some(_) if caller.is_tenant() && self.has(Role::Client) && rule() == Some(TenantRule::Keys) => Ok(()),
            Some(role) if !self.has(role) => deny(role),
            None if !self.has_every_role() => Err(StatusCode::NOT_FOUND.into_response()),
            _ if self.awaits_policy(rule) => Err((StatusCode::SERVICE_UNAVAILABLE, STARTING).into_response()),
            _ if caller.is_tenant() && !matches!(rule(), Some(TenantRule::Allowed | TenantRule::Keys)) => deny(Role::Admin),
            _ => Ok(()),
        }
    }
}

fn listed_roles(lists: &AllowedNames, tenants: &Registry, names: Option<&[String]>) -> Roles {
    let implied = (lists.has_empty_list() && names.is_some()).then(|| tenants.implied_roles());
    lists.listed_roles(names, &implied.unwrap_or_default())
}

/// Records the denial of a request with a revoked certificate, and returns the response in the form that its client expects.
pub(crate) fn deny_revoked(path: &str, caller: &Caller, certificate: &Certificate) -> Response {
    let reason = caller.deny_revoked(certificate);
    if is_rpc_path(path) {
        Status::permission_denied(reason).into_http()
    } else if path.starts_with(DATA_PREFIX) {
        data_error(StatusCode::FORBIDDEN, "denied", &reason)
    } else {
        forbidden(reason)
    }
}

/// Returns true for paths of the form `/package.Service/...`.
pub(crate) fn is_rpc_path(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

fn guard_headers<B>(request: &Request<B>) -> http_guard::Headers<'_> {
    let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
    let authority = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    http_guard::Headers {
        host: authority.or(header("host")),
        origin: header("origin"),
        sec_fetch_site: header("sec-fetch-site"),
    }
}

fn data_error(status: StatusCode, code: &str, reason: &dyn Display) -> Response {
    let error = serde_json::json!({ "code": code, "message": reason.to_string(), "retryable": status.is_server_error() });
    (status, axum::Json(serde_json::json!({ "error": error }))).into_response()
}

fn forbidden(reason: impl Display) -> Response {
    (StatusCode::FORBIDDEN, format!("{reason}\n")).into_response()
}
