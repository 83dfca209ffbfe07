//! Conversion of twemproxy files. The integration tests compare the results with a running twemproxy.

use super::*;
use crate::hash::Hash;

const SERVERS: &str = "servers:\n - 127.0.0.1:6379:1";

/// Converts a pool on loopback with these settings.
fn convert_pool(settings: &str) -> Result<String, String> {
    convert(&format!("a:\n  listen: 127.0.0.1:1\n  {}\n", settings.replace('\n', "\n  ")))
}

fn valid_pools(text: &str) -> Vec<PoolConfig> {
    let config: Config = toml::from_str(text).expect("is TOML");
    assert_eq!(config.validate(), [""; 0], "{text}");
    config.pools
}

fn converted(settings: &str) -> PoolConfig {
    valid_pools(&convert_pool(settings).expect("converts")).remove(0)
}

#[test]
fn settings_are_converted() {
    let file = "alpha:\n  listen: 127.0.0.1:22121 # clients\n  hash: fnv1a_64\n  hash_tag: \"{}\"\n  auto_eject_hosts: True\n  redis: TRUE\n  \
                server_retry_timeout: 2000\n  server_failure_limit: 1\n  timeout: 400\n  redis_db: 20\n  servers:\n   - 127.0.0.1:6379:1 one\n   \
                - 127.0.0.1:6380:2\n\nbeta:\n  listen: /run/beta.sock 0666\n  hash: murmur\n  distribution: modula\n  redis: False\n  \
                redis_db: 1\n  servers:\n  - 127.0.0.1:11211:1\n";
    let text = convert(file).expect("converts");
    let [alpha, beta] = valid_pools(&text).try_into().expect("has two pools");
    assert_eq!((alpha.protocol, alpha.tag()), (Protocol::Redis, Some((b'{', b'}'))));
    assert_eq!(alpha.servers, ["127.0.0.1:6379:1 one", "127.0.0.1:6380:2"]);
    assert_eq!((alpha.eject, alpha.eject_failures), (true, 1));
    assert_eq!(
        (alpha.timeout_request, alpha.timeout_connect),
        (TimeSpan::millis(400), TimeSpan::millis(400))
    );
    assert_eq!((alpha.database, alpha.databases, beta.database), (20, 21, 0));
    assert_eq!(
        (beta.protocol, beta.hash, beta.distribution),
        (Protocol::Memcached, Hash::Murmur, Distribution::Modula)
    );
    assert_eq!(beta.listen, "/run/beta.sock 0666");
    assert!(text.starts_with("# pool \"alpha\": an ejected server"), "{text}");
}

#[test]
fn the_defaults_are_those_of_twemproxy() {
    for setting in ["", "client_connections: 0", "client_connections: 5", "timeout: 0"] {
        let pool = converted(&format!("{setting}\n{SERVERS}"));
        assert_eq!(
            (pool.clients_max, pool.eject_failures, pool.timeout_request),
            (CLIENTS_MAX, 2, TimeSpan::secs(0))
        );
    }
    assert_eq!(
        converted("distribution: random\nservers: [a:1:5, 'b:1:7 two']").servers,
        ["a:1:1", "b:1:1 two"]
    );
}

#[test]
fn ipv6_servers_keep_their_place_on_the_ring() {
    let pool = converted("servers:\n - ::1:6379:1\n - ::1:11211:2\n - ::1:6380:1 named");
    assert_eq!(
        pool.servers,
        ["[::1]:6379:1 ::1:6379", "[::1]:11211:2 ::1", "[::1]:6380:1 named"]
    );
    assert_eq!(listen("::1:7"), "[::1]:7");
}

#[test]
fn quoted_passwords_are_read_whole() {
    for (yaml, password) in [
        (r#""a #\"b" # c"#, "a #\"b"),
        ("'it''s #1'", "it's #1"),
        ("a#b:c # d", "a#b:c"),
        (r#""a\tb""#, "a\tb"),
    ] {
        let pool = converted(&format!("redis: true\nredis_auth: {yaml}\n{SERVERS}"));
        assert_eq!((pool.server_password.as_str(), pool.users.len()), (password, 1));
    }
}

#[test]
fn indentation_and_line_ends_do_not_matter() {
    let text = convert("\u{feff}---\r\n  a: # pool\r\n    listen: localhost:1\r\n    servers:\r\n    - a:1:1\r\n");
    assert_eq!(valid_pools(&text.expect("converts"))[0].servers, ["a:1:1"]);
}

#[test]
fn inline_maps_and_lists_on_several_lines_are_read() {
    let text = convert("a: {listen: 'localhost:1', servers: [a:1:1,\n  b:1:1]}\n");
    assert_eq!(valid_pools(&text.expect("converts"))[0].servers, ["a:1:1", "b:1:1"]);
}

#[test]
fn a_public_listener_gets_a_note_that_makes_the_file_valid() {
    for password in ["", "  redis: true\n  redis_auth: sesame\n"] {
        let text = convert(&format!("a:\n  listen: 0.0.0.0:1\n  servers: [a:1:1]\n{password}")).expect("converts");
        let config: Config = toml::from_str(&text).expect("is TOML");
        assert!(config.validate().concat().contains("allow-insecure"));
        assert_eq!(valid_pools(&text.replace("#   ", "")).len(), 1);
    }
}

#[test]
fn what_would_behave_differently_is_rejected_with_the_reason() {
    for (setting, reason) in [
        ("hash: jenkins9", "line 3: hash: "),
        ("redis: maybe", "line 3: redis: expected true or false"),
        ("timeout: soon", "line 3: timeout: expected a number"),
        ("sentinels:\n - a:1:1", "line 3: sentinels: "),
        ("redis_master: a", "line 3: redis_master: not a setting"),
        ("reuseport: true", "line 3: reuseport: two processes"),
        ("listen: 127.0.0.1:2", "line 3: duplicate key"),
        ("hash: &shared md5", "line 3: YAML anchors"),
        ("redis_auth: !secret", "line 3: YAML anchors"),
        ("hash: *shared", "line 3: while parsing node, found unknown anchor"),
        ("hash_tag: \"{}", "line 3: "),
        ("hash_tag: {}", "line 3: hash_tag: expected a single value or a list"),
        ("hash_tag:", "line 3: hash_tag: expected a single value"),
        ("redis_auth: a: b", "line 3: mapping values are not allowed"),
        ("- a:1:1", "line 3: "),
        ("redis_auth: secret", "redis_auth requires redis: true"),
        ("redis: true\nredis_auth: secret\nredis_db: 3", "twemproxy ignores redis_db"),
        ("server_connections: 100", "connections = 100"),
    ] {
        let error = convert_pool(&format!("{setting}\n{SERVERS}")).expect_err(setting);
        assert!(error.contains(reason), "{setting}: {error}");
    }
    for (servers, reason) in [
        ("[/a.sock:1]\nredis: true\nredis_db: 3", "twemproxy ignores redis_db"),
        ("[a:1]", "expected HOST:PORT:WEIGHT"),
        ("[a:1:1 x, b:1:1 x]", "two servers"),
        ("[a:1:1", "expected ',' or ']'"),
        ("[a: 1]", "line 3: servers: expected a single value in each item"),
    ] {
        let error = convert_pool(&format!("servers: {servers}")).expect_err(servers);
        assert!(error.contains(reason), "{servers}: {error}");
    }
    assert!(convert("listen: x\n").is_err_and(|error| error.starts_with("line 1")));
    assert!(convert("").is_err());
}
