//! A real Redis Cluster of three masters with one replica each, with a reshard and a master failure under load.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::Duration;

use cache_proxy::hash::slot;

use crate::harness::*;

struct Cluster {
    nodes: Vec<Server>,
}

/// Runs `redis-cli` and returns its output.
pub fn cli(port: u16, args: &[&str]) -> String {
    let tool = program("redis-cli", "redis-tools");
    let ran = Command::new(tool)
        .args(["-p", &port.to_string()])
        .args(args)
        .output()
        .expect("runs");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

fn cluster(masters: usize, replicas: usize) -> Cluster {
    let options = [
        "--cluster-enabled",
        "yes",
        "--repl-diskless-sync-delay",
        "0",
        "--cluster-node-timeout",
        // Longer than a stall of a busy machine, so that only the killed master is considered dead.
        "5000",
    ];
    let count = masters * (1 + replicas);
    let node = || {
        // By default the bus uses the port plus 10000, which may be taken.
        let bus = free_port().to_string();
        redis_with(&[&options[..], &["--cluster-port", &bus]].concat())
    };
    let nodes: Vec<_> = std::iter::repeat_with(node).take(count).collect();
    let addrs: Vec<_> = nodes.iter().map(|node| node.addr.as_str()).collect();
    let per = replicas.to_string();
    let mut args = vec!["--cluster", "create"];
    args.extend(&addrs);
    args.extend(["--cluster-replicas", &per, "--cluster-yes"]);
    cli(nodes[0].port, &args);
    for node in &nodes {
        eventually("the cluster is up", || {
            cli(node.port, &["CLUSTER", "INFO"]).contains("cluster_state:ok")
        });
    }
    // A replica without its master's data cannot be promoted.
    for node in &nodes {
        eventually("replicas are in sync", || {
            let info = cli(node.port, &["INFO", "replication"]);
            info.contains("role:master") || info.contains("master_link_status:up")
        });
    }
    Cluster { nodes }
}

fn start(cluster: &Cluster, options: &str) -> Proxy {
    let proxy = Proxy::start(&pool(&[&cluster.nodes[0]], &format!("backend = \"cluster\"\n{options}")));
    let mut client = proxy.client();
    eventually("slots are known", || client.ask("GET x") == "(nil)");
    proxy
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn plain_clients_use_a_cluster_through_a_reshard_and_a_masters_death() {
    let mut cluster = cluster(3, 1);
    // Only redirections and failures trigger a refresh.
    let proxy = start(&cluster, "refresh-interval = \"1h\"");
    let mut client = proxy.client();
    let keys: Vec<_> = (0..200).map(|number| format!("k{number}")).collect();
    let pairs: Vec<_> = keys.iter().map(|key| format!("{key} 0")).collect();
    assert_eq!(client.ask(&format!("MSET {}", pairs.join(" "))), "OK");
    assert_eq!(
        client.ask(&format!("MGET {}", keys.join(" "))),
        format!("[{}]", vec!["0"; 200].join(" "))
    );
    assert_eq!(client.ask(&format!("EXISTS {}", keys.join(" "))), "200");
    // Cluster-aware clients see a single-node cluster.
    assert!(client.ask("CLUSTER SLOTS").starts_with("[[0 16383 [127.0.0.1 "));
    assert!(client.ask("CLUSTER INFO").contains("cluster_state:ok"));
    assert!(client.ask("CLUSTER NODES").contains("myself,master"));
    assert!(client.ask("CLUSTER SHARDS").contains("online"));
    assert!(client.ask("SELECT 1").starts_with("!ERR DB index"));
    crate::dedicated::assert_sharded_delivery(&proxy);
    let is_over = Arc::new(AtomicBool::new(false));
    let others = ["one", "two", "three"].map(|name| load(&proxy, name, &keys[..60], &is_over));
    reshard(&cluster, &mut client, &keys);
    is_over.store(true, Ordering::Relaxed);
    for other in others {
        let rounds = other.join().expect("every answer was right");
        assert!(rounds > 5, "{rounds}");
    }
    writes_keep_their_order_when_a_slot_moves(&cluster);
    crate::clients::python("redis-cluster", &proxy.addrs[0], &[]);
    a_master_dies_under_load(&mut cluster, &proxy, &keys);
}

/// Clients may get errors during the failover, but never a wrong reply.
fn a_master_dies_under_load(cluster: &mut Cluster, proxy: &Proxy, keys: &[String]) {
    let (begun, all_have_begun) = std::sync::mpsc::channel();
    let counters = ["four", "five", "six", "seven"].map(|name| {
        let keys = keys.iter().map(|key| format!("{{{key}}}{name}")).collect();
        let (client, begun) = (proxy.client(), begun.clone());
        base::thread::spawn(name, move || count_through_a_failover(client, keys, &begun))
    });
    drop(begun);
    assert_eq!(all_have_begun.iter().take(counters.len()).count(), counters.len());
    // The failover may lose increments, but not the values with which the counters start.
    wait_for_replica(&cluster.nodes[1]);
    cluster.nodes[1].process.kill();
    for counter in counters {
        counter.join().expect("every answer was right");
    }
}

/// Waits until the replica has acknowledged all that `master` has written so far.
fn wait_for_replica(master: &Server) {
    let offset = |label: &str| {
        let info = cli(master.port, &["INFO", "replication"]);
        let (_, rest) = info.split_once(label)?;
        rest.split([',', '\r']).next()?.parse::<u64>().ok()
    };
    let written = offset("master_repl_offset:").expect("is reported");
    eventually("the replica has caught up", || offset(",offset=") >= Some(written));
}

/// Increments all keys in repeated pipelines, until some have failed and then all succeed again.
fn count_through_a_failover(mut client: Client, keys: Vec<String>, begun: &Sender<()>) {
    // The counters start far apart, so that a reply for the wrong key is detected.
    let first = |at: usize| at as u64 * 1_000_000;
    for (at, key) in keys.iter().enumerate() {
        assert_eq!(client.ask(&format!("SET {key} {}", first(at))), "OK");
    }
    let mut possible: Vec<_> = (0..keys.len()).map(|at| first(at)..=first(at)).collect();
    let (deadline, mut has_failed) = (base::MonoTime::now() + Duration::from_secs(60), false);
    for round in 0.. {
        assert!(base::MonoTime::now() < deadline, "the replica is not promoted");
        keys.iter().for_each(|key| client.command(&format!("INCR {key}")));
        let mut succeeded = true;
        for (at, possible) in possible.iter_mut().enumerate() {
            let answer = client.answer();
            if answer.starts_with('!') {
                // The increment may have been applied once. Earlier ones may be lost, because Redis replicates asynchronously.
                *possible = first(at)..=possible.end() + 1;
                succeeded = false;
                continue;
            }
            let value: u64 = answer.parse().expect("a number");
            assert!(possible.contains(&(value - 1)), "{}: {value} after {possible:?}", keys[at]);
            *possible = value..=value;
        }
        has_failed |= !succeeded;
        if round == 20 {
            begun.send(()).expect("is awaited");
        } else if round > 20 && has_failed && succeeded {
            return;
        }
    }
}

/// Starts a client that writes and reads in pipelines until `is_over`, with its own key in each slot of `keys`. The thread
/// returns the number of rounds.
fn load(proxy: &Proxy, name: &'static str, keys: &[String], is_over: &Arc<AtomicBool>) -> JoinHandle<usize> {
    let (mut client, is_over) = (proxy.client(), Arc::clone(is_over));
    let keys: Vec<_> = keys.iter().map(|key| format!("{{{key}}}{name}")).collect();
    base::thread::spawn(name, move || {
        let mut round = 0;
        while !is_over.load(Ordering::Relaxed) {
            let all = |value: usize| format!("[{}]", vec![value.to_string(); keys.len()].join(" "));
            let pairs: Vec<_> = keys.iter().map(|key| format!("{key} {round}")).collect();
            let get = format!("MGET {}", keys.join(" "));
            client.command(&format!("MSET {}", pairs.join(" ")));
            client.command(&get);
            keys.iter().for_each(|key| client.command(&format!("INCR {key}")));
            client.command(&get);
            assert_eq!([client.answer(), client.answer()], ["OK".to_owned(), all(round)]);
            round += 1;
            keys.iter()
                .for_each(|key| assert_eq!(client.answer(), round.to_string(), "{key}"));
            assert_eq!(client.answer(), all(round));
        }
        round
    })
}

/// Moves slots key by key while they are read and written. Ordinary commands must not fail.
fn reshard(cluster: &Cluster, client: &mut Client, keys: &[String]) {
    let id = |node: &Server| cli(node.port, &["CLUSTER", "MYID"]).trim().to_owned();
    let (from, to) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (from_id, to_id) = (id(from), id(to));
    let mut moved = 0;
    for key in keys {
        let number = slot(key.as_bytes()).to_string();
        if cli(from.port, &["CLUSTER", "COUNTKEYSINSLOT", &number]).trim() == "0" {
            continue;
        }
        cli(to.port, &["CLUSTER", "SETSLOT", &number, "IMPORTING", &from_id]);
        cli(from.port, &["CLUSTER", "SETSLOT", &number, "MIGRATING", &to_id]);
        assert_eq!(client.ask(&format!("INCR {key}")), "1");
        cli(from.port, &["MIGRATE", "127.0.0.1", &to.port.to_string(), key, "0", "9000"]);
        // The key has moved but the slot has not, so the server replies ASK.
        assert_eq!(client.ask(&format!("INCR {key}")), "2");
        // A request on a dedicated connection is not redirected, and clients cannot follow redirections.
        let blocking = format!("BLPOP none{{{key}}} 0.01");
        assert!(client.ask(&blocking).starts_with("!TRYAGAIN"));
        eventually("all keys of the slot have moved", || {
            let left = cli(from.port, &["CLUSTER", "GETKEYSINSLOT", &number, "100"]);
            let left: Vec<_> = left.split_whitespace().collect();
            for key in &left {
                cli(from.port, &["MIGRATE", "127.0.0.1", &to.port.to_string(), key, "0", "9000"]);
            }
            left.is_empty()
        });
        cli(to.port, &["CLUSTER", "SETSLOT", &number, "NODE", &to_id]);
        cli(from.port, &["CLUSTER", "SETSLOT", &number, "NODE", &to_id]);
        // Now the server replies MOVED.
        assert_eq!(client.ask(&format!("INCR {key}")), "3");
        eventually("the slot's new server is known", || client.ask(&blocking) == "(nil)");
        moved += 1;
        if moved == 10 {
            break;
        }
    }
    assert_eq!(moved, 10);
}

/// The slot's old server is slow to redirect the first write. The second write must not overtake it on the new server.
fn writes_keep_their_order_when_a_slot_moves(cluster: &Cluster) {
    // Otherwise a replica that is discovered late would be mistaken for the topology change below.
    eventually("all replicas are known", || {
        let slots = cli(cluster.nodes[0].port, &["CLUSTER", "SLOTS"]);
        let is_known = |node: &Server| slots.contains(&format!("\n{}\n", node.port));
        cluster.nodes.iter().all(is_known)
    });
    let config = pool(
        &[&cluster.nodes[0]],
        "backend = \"cluster\"\nrefresh-interval = \"100ms\"\ntimeout-request = \"30s\"",
    );
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1"));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    let (from, to) = (&cluster.nodes[0], &cluster.nodes[1]);
    let is_empty_here = |key: &String| {
        let number = slot(key.as_bytes()).to_string();
        cli(from.port, &["GET", key]).trim().is_empty() && cli(from.port, &["CLUSTER", "COUNTKEYSINSLOT", &number]).trim() == "0"
    };
    let key = (0..)
        .map(|number| format!("moves{number}"))
        .find(is_empty_here)
        .expect("is endless");
    let number = slot(key.as_bytes()).to_string();
    eventually("slots are known", || client.ask(&format!("GET {key}")) == "(nil)");
    let changes = || proxy.log().matches("the topology changed").count();
    let before = changes();
    cli(from.port, &["CLIENT", "PAUSE", "60000", "WRITE"]);
    client.command(&format!("SET {key} 1"));
    eventually("it waits", || {
        cli(from.port, &["INFO", "clients"]).contains("blocked_clients:1")
    });
    let [from_id, to_id] = [from, to].map(|node| cli(node.port, &["CLUSTER", "MYID"]).trim().to_owned());
    cli(to.port, &["CLUSTER", "SETSLOT", &number, "IMPORTING", &from_id]);
    for node in [to, from] {
        cli(node.port, &["CLUSTER", "SETSLOT", &number, "NODE", &to_id]);
    }
    eventually("the new server is known", || changes() > before);
    client.command(&format!("SET {key} 2"));
    (0..100).for_each(|_| assert_eq!(other.ask("PING"), "PONG"));
    cli(from.port, &["CLIENT", "UNPAUSE"]);
    assert_eq!([client.answer(), client.answer()], ["OK", "OK"]);
    assert_eq!(other.ask(&format!("GET {key}")), "2");
}

#[test]
fn replicas_answer_reads_where_the_pool_says_so() {
    let cluster = cluster(3, 1);
    let proxy = start(&cluster, "refresh-interval = \"1s\"\nreads = \"prefer-replica\"");
    let mut client = proxy.client();
    for number in 0..50 {
        assert_eq!(client.ask(&format!("SET r{number} {number}")), "OK");
    }
    let gets = |node: &Server| cli(node.port, &["INFO", "commandstats"]).contains("cmdstat_get:");
    let replicas = cluster
        .nodes
        .iter()
        .filter(|node| cli(node.port, &["ROLE"]).starts_with("slave"));
    let replicas: Vec<_> = replicas.collect();
    assert_eq!(replicas.len(), 3);
    eventually("replicas return the same values", || {
        let is_same = (0..50).all(|number| client.ask(&format!("GET r{number}")) == number.to_string());
        is_same && replicas.iter().all(|node| gets(node))
    });
    // Replicas do not get scripts from their masters.
    let sha = client.ask("SCRIPT LOAD return(7)");
    for number in 0..50 {
        assert_eq!(client.ask(&format!("EVALSHA_RO {sha} 1 r{number}")), "7");
    }
    hedged_reads_do_not_wait_for_a_slow_server(&cluster, &replicas);
}

/// One replica hangs, and the other servers answer its reads.
fn hedged_reads_do_not_wait_for_a_slow_server(cluster: &Cluster, replicas: &[&Server]) {
    let config = pool(
        &[&cluster.nodes[0]],
        "backend = \"cluster\"\nrefresh-interval = \"1h\"\nreads = \"prefer-replica\"\nhedge-after = \"20ms\"\ntimeout-request = \"10m\"",
    );
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 2\nadmin-addr = \"127.0.0.1:0\""));
    let mut client = proxy.client();
    eventually("slots are known", || client.ask("GET r0") == "0");
    let hedges = || -> u64 {
        let page = http(&proxy.addrs[1], "/metrics");
        let line = page.lines().find(|line| line.contains("hedges_total{"));
        line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("a count")
    };
    let before = hedges();
    replicas[0].process.signal(rustix::process::Signal::STOP);
    let keys: Vec<_> = (0..50).map(|number| format!("r{number}")).collect();
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(client.ask(&format!("GET {key}")), number.to_string());
    }
    let values: Vec<_> = (0..50).map(|number| number.to_string()).collect();
    assert_eq!(
        client.ask(&format!("MGET {}", keys.join(" "))),
        format!("[{}]", values.join(" "))
    );
    // About a third of the 100 reads go to the hung replica, until a probe finds that it hangs. On a busy machine, any other
    // read can be slow enough for a hedge too, but none gets two.
    let count = hedges() - before;
    assert!((1..=100).contains(&count), "{count}");
    replicas[0].process.signal(rustix::process::Signal::CONT);
    // Late replies are dropped.
    assert_eq!(client.ask("GET r7"), "7");
}
