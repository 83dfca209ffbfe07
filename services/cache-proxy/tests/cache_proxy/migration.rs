//! Multi-key commands in a Redis Cluster slot whose migration is half done.

use crate::harness::*;
use crate::tracking::{FLUSH, tracking};

/// Starts a cluster node that owns a range of slots. Also returns the port of its cluster bus.
pub fn node(first: u16, last: u16) -> (Server, u16) {
    let bus = free_port();
    let server = redis_with(&["--cluster-enabled", "yes", "--cluster-port", &bus.to_string()]);
    assert_eq!(
        Client::connect(&server.addr).ask(&format!("CLUSTER ADDSLOTSRANGE {first} {last}")),
        "OK"
    );
    (server, bus)
}

/// Starts a cluster of two masters, each with half of the slots.
pub fn two_nodes() -> [Server; 2] {
    let ((first, bus), (second, _)) = (node(0, 8191), node(8192, 16383));
    let mut clients = [&first, &second].map(|node| Client::connect(&node.addr));
    assert_eq!(clients[1].ask(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", first.port)), "OK");
    for node in &mut clients {
        eventually("the cluster is up", || node.ask("CLUSTER INFO").contains("cluster_state:ok"));
    }
    [first, second]
}

/// Two nodes. `{b}1` has moved to the target, and `{b}2` is still on the source.
struct HalfMoved {
    source: Server,
    target: Server,
}

impl HalfMoved {
    fn start() -> HalfMoved {
        let [source, target] = two_nodes();
        let [mut from, mut to] = [&source, &target].map(|node| Client::connect(&node.addr));
        assert_eq!(from.ask("MSET {b}1 one {b}2 two"), "OK");
        let (slot, from_id, to_id) = (
            from.ask("CLUSTER KEYSLOT b"),
            from.ask("CLUSTER MYID"),
            to.ask("CLUSTER MYID"),
        );
        assert_eq!(to.ask(&format!("CLUSTER SETSLOT {slot} IMPORTING {from_id}")), "OK");
        assert_eq!(from.ask(&format!("CLUSTER SETSLOT {slot} MIGRATING {to_id}")), "OK");
        let cluster = HalfMoved { source, target };
        cluster.migrate("{b}1");
        cluster
    }

    fn migrate(&self, key: &str) {
        let command = format!("MIGRATE 127.0.0.1 {} {key} 0 15000", self.target.port);
        assert_eq!(Client::connect(&self.source.addr).ask(&command), "OK");
    }

    /// Returns how often the source has replied `TRYAGAIN`.
    fn rejections(&self) -> u64 {
        let stats = Client::connect(&self.source.addr).ask("INFO errorstats");
        let count = stats.lines().find_map(|line| line.strip_prefix("errorstat_TRYAGAIN:count="));
        count.map_or(0, |count| count.parse().expect("a number"))
    }

    fn proxy(&self, options: &str) -> Proxy {
        let proxy = Proxy::start(&pool(&[&self.source], &format!("backend = \"cluster\"\n{options}")));
        for mut client in [proxy.client(), proxy.client()] {
            eventually("slots are known", || client.ask("GET {b}2") == "two");
        }
        proxy
    }
}

#[test]
fn a_cached_read_that_is_redirected_is_followed_by_a_flush() {
    let cluster = HalfMoved::start();
    let proxy = cluster.proxy("");
    let mut client = tracking(&proxy.addrs[0], "ON OPTIN");
    // `ASKING` cancels `CLIENT CACHING`, so the target does not track this read.
    assert_eq!(client.ask("CLIENT CACHING YES"), "OK");
    client.command("GET {b}1");
    assert_eq!([(); 3].map(|()| client.answer()), [FLUSH, "one", FLUSH]);
}

#[test]
fn a_cache_is_flushed_when_a_slot_moves() {
    let nodes = two_nodes();
    let proxy = Proxy::start(&pool(&[&nodes[0]], "backend = \"cluster\"\nrefresh-interval = \"100ms\""));
    let mut client = tracking(&proxy.addrs[0], "ON");
    eventually("slots are known", || client.ask("GET b") == "(nil)");
    let [mut from, mut to] = nodes.each_ref().map(|node| Client::connect(&node.addr));
    let command = format!(
        "CLUSTER SETSLOT {} NODE {}",
        from.ask("CLUSTER KEYSLOT b"),
        to.ask("CLUSTER MYID")
    );
    assert!(to.ask("CLUSTER BUMPEPOCH").contains(' '));
    assert_eq!([to.ask(&command), from.ask(&command)], ["OK", "OK"]);
    assert_eq!(client.answer(), FLUSH);
}

#[test]
fn reads_succeed_while_the_slot_stays_half_moved() {
    let cluster = HalfMoved::start();
    let proxy = cluster.proxy("");
    let mut client = proxy.client();
    client.send(b"MGET {b}2 {b}3 {b}1\r\nSET a other\r\nMGET {b}1 a {b}2\r\nEXISTS {b}1 {b}2 {b}3\r\nGET {b}1\r\n");
    let replies = [(); 5].map(|()| client.answer());
    assert_eq!(replies, ["[two (nil) one]", "OK", "[one other two]", "2", "one"]);
    client.ask("HELLO 3");
    client.command("MGET {b}3 {b}2");
    assert_eq!(client.reply().expect("a reply"), b"*2\r\n_\r\n$3\r\ntwo\r\n");
    // A retry of the MGET would see the SET that was sent after it.
    client.send(b"MGET {b}1 {b}2\r\nSET {b}2 later\r\n");
    assert!(client.answer().starts_with("!TRYAGAIN"));
    assert_eq!(client.answer(), "OK");
}

#[test]
fn mset_stays_atomic_and_keeps_its_place() {
    let cluster = HalfMoved::start();
    let impatient = cluster.proxy("timeout-request = \"300ms\"");
    let mut client = impatient.client();
    eventually("the retries end", || {
        client.ask("MSET {b}1 x {b}2 x").starts_with("!TRYAGAIN")
    });
    drop(impatient);

    let proxy = cluster.proxy("timeout-request = \"1m\"");
    let (mut client, mut other) = (proxy.client(), proxy.client());
    let before = cluster.rejections();
    client.command("MSET {b}1 new {b}2 new");
    eventually("it is retried", || cluster.rejections() > before + 2);
    client.command("APPEND {b}1 er");
    assert_eq!(other.ask("MGET {b}1 {b}2"), "[one two]");
    cluster.migrate("{b}2");
    assert_eq!([client.answer(), client.answer()], ["OK", "5"]);
    assert_eq!(other.ask("MGET {b}1 {b}2"), "[newer new]");
}
