//! Redis Sentinel: real sentinels promote another master, and clients of the proxy continue.

use std::process::Command;

use crate::harness::*;
use crate::tracking::{FLUSH, tracking};

/// Starts a sentinel that monitors the master at `port` as `main`, and requires a password.
pub fn sentinel(port: u16) -> Server {
    let own = free_port();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("sentinel.conf");
    let config = format!(
        "port {own}\nbind 127.0.0.1\ndir {}\nsentinel monitor main 127.0.0.1 {port} 2\nsentinel down-after-milliseconds main 3000\n\
         sentinel failover-timeout main 3000\nrequirepass sesame\nsentinel sentinel-pass sesame\n",
        dir.path().display()
    );
    std::fs::write(&file, config).expect("writes");
    let mut command = Command::new(program("redis-server", "redis-server"));
    serve(command.arg(file).arg("--sentinel"), own, dir)
}

#[test]
fn clients_continue_after_a_sentinel_failover() {
    let mut master = redis();
    let follow = [
        "--replicaof",
        "127.0.0.1",
        &master.port.to_string(),
        "--repl-diskless-sync-delay",
        "0",
    ];
    let replicas = [redis_with(&follow), redis_with(&follow)];
    for replica in &replicas {
        let mut client = Client::connect(&replica.addr);
        eventually("a replica is in sync", || {
            client.ask("INFO replication").contains("master_link_status:up")
        });
    }
    let mut sentinels: Vec<_> = (0..3).map(|_| sentinel(master.port)).collect();
    for sentinel in &sentinels {
        let mut client = Client::connect(&sentinel.addr);
        assert_eq!(client.ask("AUTH sesame"), "OK");
        eventually("the sentinels know each other and the replicas", || {
            let output = client.ask("SENTINEL MASTER main");
            output.contains("num-slaves 2") && output.contains("num-other-sentinels 2")
        });
    }
    let options = "backend = \"sentinel\"\nsentinel-master = \"main\"\nsentinel-password = \"sesame\"\nrefresh-interval = \"500ms\"\n\
                   reads = \"prefer-replica\"";
    let proxy = Proxy::start(&pool(&sentinels.iter().collect::<Vec<_>>(), options));
    let mut client = proxy.client();
    eventually("the master is known", || client.ask("SET n 1") == "OK");
    let mut at_master = Client::connect(&master.addr);
    assert_eq!(at_master.ask("GET n"), "1");
    // Reads go to replicas, writes never do.
    let gets = |server: &Server| {
        Client::connect(&server.addr)
            .ask("INFO commandstats")
            .contains("cmdstat_get:")
    };
    eventually("a replica answers reads", || {
        client.ask("GET n") == "1" && replicas.iter().any(gets)
    });
    assert_eq!(at_master.ask("WAIT 2 5000"), "2");
    // Kill the master, and the sentinel that the proxy queries first.
    sentinels[0].process.kill();
    master.process.kill();
    let mut last = 1;
    let mut failures = 0;
    eventually("the new master takes writes", || match client.ask("INCR n") {
        answer if answer.starts_with('!') => {
            failures += 1;
            false
        }
        answer => {
            let value: i64 = answer.parse().expect("a number");
            // No acknowledged write is lost. A write whose reply was lost may have been applied.
            assert!(
                value > last && value <= last + 1 + failures,
                "{value} after {last}, {failures} failed"
            );
            last = value;
            true
        }
    });
    assert!(failures > 0);
    let is_master = |server: &Server| Client::connect(&server.addr).ask("ROLE").starts_with("[master");
    assert_eq!(replicas.iter().filter(|server| is_master(server)).count(), 1);
    for _ in 0..50 {
        last += 1;
        assert_eq!(client.ask("INCR n"), last.to_string());
    }
    eventually("the other replica follows, and answers", || {
        client.ask("GET n") == last.to_string()
    });
}

#[test]
fn cursors_stay_with_the_master() {
    let master = redis_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = redis_with(&["--replicaof", "127.0.0.1", &master.port.to_string()]);
    let (mut at_master, mut at_replica) = (Client::connect(&master.addr), Client::connect(&replica.addr));
    eventually("the replica is in sync", || {
        at_replica.ask("INFO replication").contains("master_link_status:up")
    });
    let sentinel = sentinel(master.port);
    let options = "backend = \"sentinel\"\nsentinel-master = \"main\"\nsentinel-password = \"sesame\"\nrefresh-interval = \"100ms\"\n\
                   reads = \"prefer-replica\"\nhedge-after = \"5ms\"";
    let proxy = Proxy::start(&pool(&[&sentinel], options));
    let mut client = proxy.client();
    eventually("the replica answers reads", || {
        client.ask("GET none") == "(nil)" && at_replica.ask("INFO commandstats").contains("cmdstat_get:")
    });
    for command in ["HSCAN", "SSCAN", "ZSCAN"] {
        // This holds even when the master is so slow that other reads would be hedged.
        assert_eq!(at_master.ask("CLIENT PAUSE 50"), "OK");
        assert_eq!(client.ask(&format!("{command} none 0")), "[0 []]");
    }
    let output = at_replica.ask("INFO commandstats");
    assert!(!output.contains("scan:"), "{output}");
}

/// The old master stays up and keeps acknowledging writes, and the proxy never polls, so only an event can move it.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn a_planned_failover_is_followed_despite_a_hung_and_a_stale_sentinel() {
    let old = redis_with(&["--repl-diskless-sync-delay", "0"]);
    let new = redis_with(&["--replicaof", "127.0.0.1", &old.port.to_string()]);
    // A sentinel disconnects the clients of a server that it promotes.
    let at_new = |command: &str| crate::cluster::cli(new.port, &command.split(' ').collect::<Vec<_>>());
    eventually("the replica is in sync", || {
        at_new("INFO replication").contains("master_link_status:up")
    });
    // This sentinel never learns of the failover, and its master confirms the role forever.
    let unrelated = redis();
    let [hung, stale, leader] = [&unrelated, &unrelated, &old].map(|master| sentinel(master.port));
    hung.process.signal(rustix::process::Signal::STOP);
    let mut at_leader = Client::connect(&leader.addr);
    assert_eq!(at_leader.ask("AUTH sesame"), "OK");
    let options = "backend = \"sentinel\"\nsentinel-master = \"main\"\nsentinel-password = \"sesame\"\n\
                   refresh-interval = \"1h\"\ntimeout-connect = \"1m\"";
    let proxy = Proxy::start(&pool(&[&hung, &stale, &leader], options));
    let mut client = proxy.client();
    eventually("a master is known", || client.ask("SET a 1") == "OK");
    let mut cached = tracking(&proxy.addrs[0], "ON");
    eventually("both threads know it", || cached.ask("GET a") == "1");
    eventually("the failover starts", || at_leader.ask("SENTINEL FAILOVER main") == "OK");
    eventually("the replica is promoted", || at_new("ROLE").starts_with("master"));
    eventually("writes reach the new master", || {
        client.ask("SET b 1") == "OK" && at_new("GET b").trim() == "1"
    });
    assert_eq!(cached.answer(), FLUSH);
    // A reload starts over with the reports of all sentinels.
    proxy.reload(&pool(&[&hung, &stale, &leader], &format!("{options}\nclients-max = 77")));
    eventually("the reload is applied", || {
        client.ask("INFO clients").contains("maxclients:77\r")
    });
    eventually("writes stay with the new master", || {
        client.ask("SET c 1") == "OK" && at_new("GET c").trim() == "1"
    });
}
