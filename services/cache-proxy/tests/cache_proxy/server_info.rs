//! What `INFO` and `HELLO` report about the servers behind a pool.

use crate::harness::*;

fn field(info: &str, name: &str) -> String {
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("{name} is not in {info}")).to_owned()
}

/// Returns the version that the proxy must report in front of `server`.
fn claimed_version(server: &Server) -> String {
    let version = field(&Client::connect(&server.addr).ask("INFO server"), "redis_version");
    let numbers = version.split('.').map(|number| number.parse::<u32>().expect("a number"));
    if numbers.lt([7, 4, 0]) { version } else { "7.4.0".into() }
}

#[test]
fn the_first_client_sees_the_version_and_figures_of_the_servers() {
    let servers = [redis(), redis_with(&["--maxmemory-policy", "allkeys-lru"])];
    for server in &servers {
        assert_eq!(Client::connect(&server.addr).ask("SET a 1"), "OK");
    }
    let version = claimed_version(&servers[0]);
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    let mut client = proxy.client();
    assert!(client.ask("HELLO 2").contains(&format!(" version {version} ")));
    let info = client.ask("INFO");
    let port = proxy.addrs[0].rsplit(':').next().expect("a port");
    for (name, value) in [
        ("redis_version", version.as_str()),
        ("maxmemory_policy", "allkeys-lru"),
        ("loading", "0"),
        ("tcp_port", port),
        ("uptime_in_days", "0"),
        ("db0", "keys=2,expires=0,avg_ttl=0"),
    ] {
        assert_eq!(field(&info, name), value);
    }
    assert_eq!(field(&info, "run_id").len(), 40);
    assert_ne!(field(&info, "used_memory_peak_human"), "0B");
}

#[test]
fn the_version_is_found_when_an_acl_forbids_info() {
    let server = redis_with(&["--user", "proxy", "on", ">inner", "~*", "+@all", "-@dangerous"]);
    let proxy = Proxy::start(&pool(&[&server], "server-user = \"proxy\"\nserver-password = \"inner\""));
    assert_eq!(field(&proxy.client().ask("INFO"), "redis_version"), claimed_version(&server));
}

#[test]
fn hello_works_before_any_server_is_up() {
    let mut server = redis();
    let version = claimed_version(&server);
    server.process.kill();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = proxy.client();
    assert!(client.ask("HELLO 2").contains(" version 6.0.0 "));
    let _back = redis_at(server.port, &[]);
    eventually("the version is known", || {
        field(&client.ask("INFO"), "redis_version") == version
    });
}
