//! The proxy's metrics and log.

use rustix::process::Signal;

use crate::harness::*;

#[test]
fn metrics_count_what_happened() {
    let server = redis();
    let config = pool(&[&server], "timeout-request = \"30s\"");
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1\nadmin-addr = \"127.0.0.1:0\""));
    let assert_metric = |name: &str, labels: &str, expected: usize| {
        let line = format!("ferrite_cache_proxy_{name}{{pool=\"main\"{labels}}} {expected}\n");
        eventually(&line, || http(&proxy.addrs[1], "/metrics").contains(&line));
    };
    let of_server = format!(",server=\"{}\"", server.addr);
    let (set, ok) = ("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nx\r\n", "+OK\r\n");
    let mut client = proxy.client();
    client.send(set.as_bytes());
    assert_eq!(client.answer(), "OK");
    assert_metric("clients", "", 1);
    assert_metric("received_bytes_total", "", set.len());
    assert_metric("sent_bytes_total", "", ok.len());
    assert_metric("server_connections", &of_server, 1);
    assert_metric("server_sent_bytes_total", &of_server, set.len());
    assert_metric("server_received_bytes_total", &of_server, ok.len());

    server.process.signal(Signal::STOP);
    (0..3).for_each(|_| client.command("INCR a"));
    assert_metric("server_in_flight", &of_server, 3);
    server.process.signal(Signal::CONT);
    (0..3).for_each(|_| assert!(client.answer().starts_with("!ERR")));
    assert_metric("server_in_flight", &of_server, 0);
    assert_metric("server_requests_total", &of_server, 4);
    assert_metric("errors_total", ",command=\"incr\"", 3);
    assert_metric("errors_total", ",command=\"set\"", 0);
    assert_metric("request_seconds_bucket", ",command=\"incr\",le=\"+Inf\"", 3);
    drop(client);
    assert_metric("clients", "", 0);
}

#[test]
fn errors_of_memcached_are_counted_and_misses_are_not() {
    let server = memcached();
    let config = pool(&[&server], "protocol = \"memcached\"");
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1\nadmin-addr = \"127.0.0.1:0\""));
    let mut client = proxy.client();
    client.send(b"get none\r\nset a 0 0 1\r\nx\r\nincr a 1\r\n");
    assert_eq!([client.line(), client.line()], ["END", "STORED"]);
    assert!(client.line().starts_with("CLIENT_ERROR"));
    let metrics = http(&proxy.addrs[1], "/metrics");
    for (command, errors) in [("get", 0), ("set", 0), ("incr", 1)] {
        let line = format!("ferrite_cache_proxy_errors_total{{pool=\"main\",command=\"{command}\"}} {errors}\n");
        assert!(metrics.contains(&line), "{line}");
    }
}

#[test]
fn a_reload_on_sighup_is_logged_as_json() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "[log]\nformat = \"json\""));
    assert!(!proxy.log().contains("reloaded"));
    proxy.process.signal(Signal::HUP);
    eventually("it is read again", || {
        let events = proxy.log();
        let mut events = events.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        events.any(|line| {
            let event: serde_json::Value = serde_json::from_str(line).expect("is JSON");
            event["fields"]["message"] == "configuration reloaded" && event["fields"]["path"].as_str() == proxy.file.to_str()
        })
    });
}

#[test]
fn activity_appears_in_hotkeys_slowlog_and_metrics() {
    let server = redis();
    let config = pool(&[&server], "admin = true").replace(
        "threads = 2",
        "threads = 2\nadmin-addr = \"127.0.0.1:0\"\nslow = \"30ms\"\nbig = \"1KiB\"",
    );
    let proxy = Proxy::start(&config);
    let mut client = proxy.client();
    client.ask("CLIENT SETNAME watcher");
    for number in 0..2000 {
        client.ask(&format!("SET cold{number} 1"));
        client.ask("GET hot");
    }
    client.ask(&format!("SET big {}", "x".repeat(2000)));
    client.ask("BLPOP nothing 0.1");
    assert!(client.ask("LPUSH big x").starts_with("!WRONGTYPE"));
    assert!(client.ask("HOTKEYS 1").starts_with("[hot "));
    assert!(client.ask("HOTKEYS BIG").starts_with("[big "));
    assert!(client.ask("SLOWLOG GET").contains("[blpop nothing]"));
    assert!(client.ask("INFO stats").contains("total_commands_processed:40"));
    assert!(client.ask("DBSIZE").parse::<i64>().expect("a number") > 1000);
    assert_eq!(client.ask("KEYS big"), "[big]");
    assert_eq!(client.ask("CONFIG SET maxmemory-policy allkeys-lru"), "OK");
    let mut cursor = "0".to_owned();
    let mut seen = 0;
    loop {
        let page = client.ask(&format!("SCAN {cursor} COUNT 500"));
        let mut words = page
            .trim_matches(['[', ']'])
            .split([' ', '['])
            .filter(|word| !word.is_empty());
        cursor = words.next().expect("a cursor").into();
        seen += words.count();
        if cursor == "0" {
            break;
        }
    }
    assert!(seen > 1000, "{seen}");
    assert_eq!(client.ask("FLUSHALL"), "OK");
    assert_eq!(client.ask("DBSIZE"), "0");
    let page = http(&proxy.addrs[1], "/metrics");
    assert!(
        page.contains("ferrite_cache_proxy_request_seconds_count{pool=\"main\",command=\"get\"} 2000"),
        "{page}"
    );
    let of_server = |figure: &str| {
        let name = format!(
            "ferrite_cache_proxy_server_{figure}{{pool=\"main\",server=\"{}\"}} ",
            server.addr
        );
        let value = page.lines().find_map(|line| line.strip_prefix(&name)).expect("is there");
        value.parse::<f64>().expect("a number")
    };
    assert_eq!((of_server("healthy"), of_server("errors_total")), (1.0, 1.0));
    // Every request except the blocking one has a latency.
    assert!(of_server("seconds_count") > 4000.0 && of_server("seconds_sum") > 0.0);
    assert!(http(&proxy.addrs[1], "/healthz").starts_with("200"));
    let mut other = proxy.client();
    let id = client.ask("CLIENT ID");
    assert_eq!(other.ask(&format!("CLIENT KILL ID {id}")), "1");
    assert!(client.is_closed());
}
