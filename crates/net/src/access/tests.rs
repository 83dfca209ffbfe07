//! Every route has a role, and requests are checked against the roles.

use std::path::Path;

use super::*;
use crate::rpcs;

const LOOPBACK: [u8; 4] = [127, 0, 0, 1];

/// An axum router cannot list its routes, so they are read from the source.
fn routes_in(path: &Path, routes: &mut Vec<String>) {
    if path.is_dir() {
        return path
            .read_dir()
            .unwrap()
            .for_each(|entry| routes_in(&entry.unwrap().path(), routes));
    }
    let source = std::fs::read_to_string(path).unwrap_or_default();
    let literal = |call: &str| Some(call.trim_start().strip_prefix('"')?.split_once('"')?.0.to_owned());
    routes.extend(source.split(".route(").skip(1).filter_map(literal));
}

fn route_paths() -> Vec<String> {
    let mut routes = Vec::new();
    for server in ["../dashboard/src", "../ferrite/src", "../kv-server/src", "../pd-server/src"] {
        routes_in(Path::new(server), &mut routes);
    }
    assert!(routes.len() > 40);
    routes
}

#[test]
fn every_route_for_clients_has_a_rule_for_tenants() {
    let mut routes = route_paths();
    let is_for_clients = |path: &str| matches!(route_role("GET", path), Some(Role::Monitor | Role::Client));
    routes.retain(|path| is_for_clients(path) && route_tenant_rule("GET", path).is_none());
    assert!(routes.is_empty(), "add to access/routes.rs: {routes:?}");
}

#[test]
fn every_route_has_a_role() {
    let mut routes = route_paths();
    routes.retain(|path| !is_rpc_path(path) && route_role("GET", path).is_none());
    assert!(routes.is_empty(), "add to access/routes.rs: {routes:?}");
}

fn is_allowed(permissions: &Permissions, request: &Request<()>) -> bool {
    permissions
        .check(request, rpcs::find(request.uri().path()), &Caller::default())
        .is_ok()
}

fn rpc(path: &str, version: Version, content_type: &str) -> Request<()> {
    Request::post(path)
        .version(version)
        .header("content-type", content_type)
        .body(())
        .unwrap()
}

#[test]
fn rpcs_require_http2_and_the_grpc_content_type() {
    let open = Policy::default().permissions(LOOPBACK.into(), None);
    for (version, content_type, is_served) in [
        (Version::HTTP_2, "application/grpc", true),
        (Version::HTTP_2, "application/grpc+proto", true),
        (Version::HTTP_2, "application/grpc-web", false),
        (Version::HTTP_2, "text/plain", false),
        (Version::HTTP_11, "application/grpc", false),
    ] {
        let request = rpc("/tikvpb.Tikv/RawPut", version, content_type);
        assert_eq!(is_allowed(&open, &request), is_served, "{version:?} {content_type}");
    }
}

#[test]
fn certificates_get_only_their_roles() {
    let policy = Policy::default();
    policy.names.send_replace(AllowedNames {
        clients: vec!["app".into(), "ops".into(), "db".into()],
        peers: vec!["db".into()],
        admins: vec!["ops".into()],
        monitors: vec!["scraper".into()],
    });
    let rpc = |path| rpc(path, Version::HTTP_2, "application/grpc");
    let requests = [
        (rpc("/tikvpb.Tikv/RawPut"), "app ops db"),
        (rpc("/tikvpb.Tikv/UnsafeDestroyRange"), "ops db"),
        (rpc("/pdpb.PD/PutStore"), "db"),
        (rpc("/pdpb.PD/x/PutStore"), "db"),
        (Request::get("/pd/api/v2/keyspaces").body(()).unwrap(), "app ops db"),
        (Request::post("/pd/api/v2/keyspaces").body(()).unwrap(), "ops db"),
        (
            Request::patch("/pd/api/v1/config/region-label/rules").body(()).unwrap(),
            "ops db",
        ),
        (Request::delete("/pd/api/v1/config/rule/a/b").body(()).unwrap(), "ops db"),
        (rpc("/resource_manager.ResourceManager/AddResourceGroup"), "ops db"),
        (Request::get("/debug/pprof/heap").body(()).unwrap(), "ops db"),
        (Request::get("/debug/support/log").body(()).unwrap(), "ops db"),
        (Request::get("/metrics").body(()).unwrap(), "scraper app ops db"),
        (Request::get("/config").body(()).unwrap(), "app ops db"),
        (Request::post("/kv/v1/put").body(()).unwrap(), "app ops db"),
        (Request::post("/kv/v1/put").header(FORWARDED, "61@").body(()).unwrap(), ""),
        (Request::get("/unassigned").body(()).unwrap(), "db"),
    ];
    for (request, allowed) in requests {
        for name in ["app", "ops", "db", "scraper", "unlisted"] {
            let permissions = policy.permissions(LOOPBACK.into(), Some(&[name.into()]));
            assert_eq!(
                is_allowed(&permissions, &request),
                allowed.contains(name),
                "{name} {request:?}"
            );
        }
    }
}

#[test]
fn a_metrics_certificate_gets_nothing_from_empty_lists() {
    let policy = Policy::default();
    policy.names.send_modify(|names| names.monitors = vec!["scraper".into()]);
    let permissions = policy.permissions(LOOPBACK.into(), Some(&["other".into(), "scraper".into()]));
    let roles = [Role::Monitor, Role::Client, Role::Admin, Role::Peer];
    assert_eq!(roles.map(|role| permissions.has(role)), [true, false, false, false]);
}

#[test]
fn web_pages_cannot_write_or_rebind() {
    let policy = Policy {
        own_hosts: vec!["db-1:2379".into()],
        ..Policy::default()
    };
    for (address, method, path, host, site, is_served) in [
        (LOOPBACK, "GET", "/", "localhost:1", "cross-site", true),
        (LOOPBACK, "GET", "/config", "db-1:1", "none", true),
        (LOOPBACK, "GET", "/config", "rebound.example:1", "same-origin", false),
        ([0; 4], "GET", "/config", "rebound.example:1", "same-origin", false),
        (LOOPBACK, "GET", "/debug/pprof/heap", "localhost:1", "cross-site", false),
        (LOOPBACK, "POST", "/pd/api/v2/keyspaces", "localhost:1", "same-origin", true),
        ([0; 4], "POST", "/pd/api/v2/keyspaces", "db-1:1", "cross-site", false),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", host)
            .header("sec-fetch-site", site);
        let checked = policy
            .permissions(address.into(), None)
            .check(&request.body(()).unwrap(), None, &Caller::default());
        assert_eq!(checked.is_ok(), is_served, "{method} {host}{path} {site}");
    }
}

/// Checks a request to a listener on all interfaces, as that of the image. `headers` are separated by `|`.
fn is_served_by_image(allowed_hosts: &[&str], line: &str, host: &str, headers: &str) -> bool {
    let policy = Policy {
        allowed_hosts: allowed_hosts.iter().map(|name| name.to_string()).collect(),
        ..Policy::default()
    };
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path).header("host", host);
    for (name, value) in headers.split('|').filter_map(|header| header.split_once(':')) {
        request = request.header(name, value);
    }
    is_allowed(&policy.permissions([0; 4].into(), None), &request.body(()).unwrap())
}

#[test]
fn on_all_interfaces_only_programs_may_use_any_name() {
    for (headers, is_program) in [
        ("user-agent:Prometheus/3.0|accept-encoding:gzip", true),
        ("user-agent:Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4", true),
        ("user-agent:node|accept-language:*|sec-fetch-mode:cors", true),
        ("user-agent:Mozilla/5.0 AppleWebKit/537.36 (KHTML, like Gecko)", false),
        ("user-agent:node|accept-language:*", false),
        ("user-agent:curl/8|accept-language:", false),
        ("origin:http://db.example:1", false),
    ] {
        for line in [
            "GET /pd/api/v1/regions",
            "GET /dashboard/api/cluster",
            "POST /pd/api/v2/keyspaces",
        ] {
            assert_eq!(
                is_served_by_image(&[], line, "db.example:1", headers),
                is_program,
                "{line} {headers}"
            );
            assert!(is_served_by_image(&["db.example"], line, "db.example:1", headers));
        }
        assert!(is_served_by_image(&[], "GET /", "localhost:1", headers));
    }
}

#[test]
fn no_web_page_reaches_the_data() {
    for (allowed_hosts, host, headers, is_served) in [
        (&[][..], "10.0.0.1:1", "", true),
        (&[], "ferrite:2370", "accept-language:*|sec-fetch-mode:cors", true),
        (&[], "ferrite.shop.svc.cluster.local", "", true),
        (&[], "ferrite.svc.example", "", false),
        (&["db.example"], "db.example", "", true),
        (&["db.example"], "ferrite", "", false),
        (&[], "ferrite", "origin:http://ferrite", false),
        (&[], "localhost:1", "origin:null", false),
        (&["*"], "localhost:1", "sec-fetch-site:same-origin", false),
    ] {
        assert_eq!(
            is_served_by_image(allowed_hosts, "POST /kv/v1/get", host, headers),
            is_served,
            "{host} {headers}"
        );
    }
    let from_page = Request::post("/kv/v1/get").header("origin", "https://page.example");
    let with_certificate = Policy::default().permissions([0; 4].into(), Some(&["ops".into()]));
    assert!(!is_allowed(&with_certificate, &from_page.body(()).unwrap()));
}
