//! The role that each HTTP route requires, and its rule for tenants. A route without a rule is denied to tenants.
//!
//! Tests require a role for every route, and a rule for every route that the client role includes.

use super::Role::{self, Admin, Client, Monitor, Peer};
use super::TenantRule::{self, Allowed, Denied, Keys};

/// Starts the paths of the HTTP API for keys and values. Its requests act through [pipes](crate::listen::Pipes), where they are
/// checked and audited as RPCs.
pub const DATA_PREFIX: &str = "/kv/";

/// A path, or a prefix followed by `*`, and the role that may read it. Every other method requires [`Admin`].
const ROLES: &[(&str, Role)] = &[
    ("/", Client),
    ("/status", Client),
    ("/live", Monitor),
    ("/ready", Monitor),
    ("/config", Client),
    ("/metrics", Monitor),
    ("/debug/pprof/*", Admin),
    ("/debug/support/*", Admin),
    ("/log-level", Client),
    ("/dashboard/assets/*", Client),
    ("/dashboard/api/*", Client),
    ("/dashboard/node/*", Peer),
    ("/dashboard/profile", Admin),
    ("/pd/ping", Client),
    ("/pd/api/v1/debug/*", Admin),
    ("/pd/api/*", Client),
    ("/resource-manager/api/*", Client),
];

/// The rules for reading paths, or prefixes followed by `*`. The first match counts.
#[rustfmt::skip]
const TENANT_RULES: &[(TenantRule, &[&str])] = &[
    (Allowed, &[
        "/live", "/ready", "/metrics", "/pd/ping", "/pd/api/v2/ready", "/pd/api/v1/ping", "/pd/api/v1/version", "/pd/api/v1/status",
        "/pd/api/v1/health", "/pd/api/v1/leader", "/pd/api/v1/members", "/pd/api/v1/cluster", "/pd/api/v1/cluster/status",
        "/pd/api/v1/stores", "/pd/api/v1/store/*", "/pd/api/v1/min-resolved-ts", "/pd/api/v1/config", "/pd/api/v1/config/replicate",
        "/pd/api/v1/config/schedule", "/pd/api/v1/config/cluster-version", "/resource-manager/api/v1/config/controller",
    ]),
    (Keys, &["/pd/api/v2/keyspaces", "/pd/api/v2/keyspaces/*", "/pd/api/v1/stats/region", "/pd/api/v1/config/region-label/rules/ids"]),
    (Denied, &[
        "/", "/status", "/config", "/log-level", "/dashboard/*", "/pd/api/dashboard/*", "/pd/api/v1/admin/*", "/pd/api/v1/checker/*",
        "/pd/api/v1/config/*", "/pd/api/v1/gc/*", "/pd/api/v1/hotspot/*", "/pd/api/v1/labels*", "/pd/api/v1/leader/*",
        "/pd/api/v1/members/*", "/pd/api/v1/operators*", "/pd/api/v1/region*", "/pd/api/v1/scheduler*",
        "/pd/api/v1/service-middleware/*", "/pd/api/v1/stores/*", "/pd/api/v2/affinity-groups", "/pd/api/{*unknown}",
    ]),
];

/// The only writes that tenants may send. Their handlers accept them if they change nothing.
const TENANT_WRITES: [(&str, &str); 3] = [
    ("PATCH", "/pd/api/v1/config/region-label/rules"),
    ("POST", "/pd/api/v1/config/placement-rule"),
    ("POST", "/pd/api/v1/config/schedule"),
];

/// The role of an HTTP request.
pub fn route_role(method: &str, path: &str) -> Option<Role> {
    let (_, reader) = ROLES.iter().find(|(pattern, _)| matches(pattern, path))?;
    Some(if http_guard::is_safe_method(method) { *reader } else { Admin })
}

/// The rule for an HTTP request.
pub fn route_tenant_rule(method: &str, path: &str) -> Option<TenantRule> {
    if TENANT_WRITES.contains(&(method, path)) {
        return Some(Keys);
    }
    let (rule, _) = TENANT_RULES
        .iter()
        .find(|(_, patterns)| patterns.iter().any(|pattern| matches(pattern, path)))?;
    Some(if http_guard::is_safe_method(method) { *rule } else { Denied })
}

/// Returns true if `pattern` is `path`, or a prefix of it followed by `*`.
fn matches(pattern: &str, path: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(path == pattern, |prefix| path.starts_with(prefix))
}
