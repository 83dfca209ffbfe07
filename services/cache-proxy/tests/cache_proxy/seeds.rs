//! A reload changes the seeds of a cluster, or the sentinels. The known servers are used until the new ones reply.

use rustix::process::Signal;

use crate::harness::*;
use crate::sentinel::sentinel;

#[test]
fn a_cluster_serves_until_new_seeds_answer() {
    // Two clusters of one server each.
    let servers = [(); 2].map(|()| {
        let server = redis_with(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()]);
        assert_eq!(Client::connect(&server.addr).ask("CLUSTER ADDSLOTSRANGE 0 16383"), "OK");
        server
    });
    for server in &servers {
        let mut direct = Client::connect(&server.addr);
        eventually("the cluster is up", || {
            direct.ask("CLUSTER INFO").contains("cluster_state:ok")
        });
    }
    assert_switches_seeds(&servers, &servers, "backend = \"cluster\"");
}

#[test]
fn a_master_serves_until_new_sentinels_answer() {
    let masters = [redis(), redis()];
    let sentinels = masters.each_ref().map(|master| sentinel(master.port));
    let options = "backend = \"sentinel\"\nsentinel-master = \"main\"\nsentinel-password = \"sesame\"";
    let proxy = assert_switches_seeds(&sentinels, &masters, options);
    // The known master is not used for a different master name.
    let config = std::fs::read_to_string(&proxy.file).expect("reads");
    std::fs::write(&proxy.file, config.replace("master = \"main\"", "master = \"other\"")).expect("writes");
    proxy.process.signal(Signal::HUP);
    let mut client = proxy.client();
    eventually("the old master is dropped", || {
        client.ask("GET where").contains("no server is available")
    });
}

/// Reloads from the first seed to the second, which is paused at first. Each seed leads to the server with the same index.
fn assert_switches_seeds(seeds: &[Server; 2], servers: &[Server; 2], options: &str) -> Proxy {
    for (server, value) in servers.iter().zip(["first", "second"]) {
        assert_eq!(Client::connect(&server.addr).ask(&format!("SET where {value}")), "OK");
    }
    let config = |seed: &Server, more: &str| {
        let options = format!("{options}\nrefresh-interval = \"100ms\"\n{more}");
        pool(&[seed], &options).replace("threads = 2", "threads = 1")
    };
    let proxy = Proxy::start(&config(&seeds[0], ""));
    let (mut client, mut subscriber, mut blocked) = (proxy.client(), proxy.client(), proxy.client());
    eventually("the first server is known", || client.ask("GET where") == "first");
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    blocked.command("BLPOP queue 0");
    let mut direct = Client::connect(&servers[0].addr);
    eventually("it waits", || direct.ask("INFO clients").contains("blocked_clients:1"));
    seeds[1].process.signal(Signal::STOP);
    // The second reload does not change the seeds, and the proxy must still query them.
    for count in [100, 200] {
        std::fs::write(&proxy.file, config(&seeds[1], &format!("clients-max = {count}"))).expect("writes");
        proxy.process.signal(Signal::HUP);
        eventually("the new file is applied", || {
            client.ask("INFO clients").contains(&format!("maxclients:{count}\r"))
        });
        assert_eq!(client.ask("GET where"), "first");
    }
    assert_eq!([client.ask("PUBLISH news 1"), client.ask("LPUSH queue item")], ["1", "1"]);
    assert_eq!([subscriber.answer(), blocked.answer()], ["[message news 1]", "[queue item]"]);
    seeds[1].process.signal(Signal::CONT);
    eventually("the second server is used", || client.ask("GET where") == "second");
    assert!(subscriber.is_closed());
    proxy
}
