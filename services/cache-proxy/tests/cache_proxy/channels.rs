//! Pub/sub in a pool of several servers. A subscriber gets every message once, whichever server it is published on.

use rustix::process::Signal;

use crate::harness::*;

/// Starts two servers and a proxy, and waits until the server at index `dead` is ejected.
fn with_one_ejected(dead: usize) -> ([Server; 2], Proxy) {
    let mut servers = [redis(), redis()];
    let config = pool(
        &servers.each_ref(),
        "eject = true\nprobe-interval = \"50ms\"\neject-failures = 2",
    );
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1"));
    servers[dead].process.kill();
    let mut client = proxy.client();
    eventually("it is ejected", || client.ask("INFO servers").contains("healthy=0"));
    (servers, proxy)
}

fn subscribed(proxy: &Proxy, command: &str, channel: &str) -> Client {
    let mut client = proxy.client();
    assert_eq!(
        client.ask(&format!("{command} {channel}")),
        format!("[{command} {channel} 1]")
    );
    client
}

fn wait_for_subscriber(server: &Server, channel: &str) {
    let mut direct = Client::connect(&server.addr);
    eventually("the server has a subscriber", || {
        direct.ask(&format!("PUBSUB NUMSUB {channel}")) == format!("[{channel} 1]")
    });
}

/// Runs a script that publishes its key on `news`, on the server of that key.
fn publish_from_script(client: &mut Client, key: &str) -> String {
    client.ask(&format!("EVAL return(redis.call('publish','news',KEYS[1])) 1 {key}"))
}

/// Asserts that the messages of scripts on all servers arrive exactly once.
fn assert_script_messages_arrive(publisher: &mut Client, subscriber: &mut Client) {
    for key in (0..20).map(|number| format!("{}:lock", number * 7919)) {
        assert!(!publish_from_script(publisher, &key).starts_with('!'));
        assert_eq!(subscriber.answer(), format!("[message news {key}]"));
    }
    assert_eq!(subscriber.ask("PING"), "[pong ]");
}

/// Asserts that a pattern gets one keyspace notification for each key, and one copy of a published message.
fn assert_keyspace_events_arrive(proxy: &Proxy) {
    let (mut client, mut subscriber) = (proxy.client(), subscribed(proxy, "psubscribe", "*"));
    for key in (0..20).map(|number| format!("{}:key", number * 7919)) {
        assert_eq!(client.ask(&format!("SET {key} 1")), "OK");
        assert_eq!(subscriber.answer(), format!("[pmessage * __keyevent@0__:set {key}]"));
        assert_eq!(client.ask(&format!("PUBLISH news {key}")), "1");
        assert_eq!(subscriber.answer(), format!("[pmessage * news {key}]"));
    }
    assert_eq!(subscriber.ask("PUNSUBSCRIBE"), "[punsubscribe * 0]");
}

#[test]
fn messages_of_scripts_transactions_and_keyspace_events_arrive_from_all_servers() {
    let servers = [(); 3].map(|()| redis_with(&["--notify-keyspace-events", "E$"]));
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    assert_keyspace_events_arrive(&proxy);
    let (mut client, mut subscriber) = (proxy.client(), subscribed(&proxy, "subscribe", "news"));
    assert_script_messages_arrive(&mut client, &mut subscriber);
    for key in (0..10).map(|number| number * 7919) {
        client.send(format!("MULTI\r\nPUBLISH news a\r\nINCR {key}:n\r\nPUBLISH news b\r\nEXEC\r\n").as_bytes());
        assert_eq!([(); 5].map(|()| client.answer())[4], "[1 1 1]");
        assert_eq!(
            [subscriber.answer(), subscriber.answer()],
            ["[message news a]", "[message news b]"]
        );
    }
    assert_eq!(client.ask("PUBSUB NUMSUB news"), "[news 1]");
    assert_eq!(subscriber.ask("UNSUBSCRIBE"), "[unsubscribe news 0]");
    for server in &servers {
        assert_eq!(Client::connect(&server.addr).ask("PUBSUB NUMSUB news"), "[news 0]");
    }
}

#[test]
fn a_cluster_delivers_the_keyspace_events_of_all_nodes_and_no_message_twice() {
    let servers = crate::migration::two_nodes();
    for server in &servers {
        assert_eq!(
            Client::connect(&server.addr).ask("CONFIG SET notify-keyspace-events E$"),
            "OK"
        );
    }
    let proxy = Proxy::start(&pool(&[&servers[0]], "backend = \"cluster\""));
    for mut client in [proxy.client(), proxy.client()] {
        eventually("slots are known", || client.ask("GET a") == "(nil)");
    }
    assert_keyspace_events_arrive(&proxy);
    assert_script_messages_arrive(&mut proxy.client(), &mut subscribed(&proxy, "subscribe", "news"));
}

#[test]
fn subscribers_stay_connected_while_the_first_server_is_down_and_miss_nothing_on_its_return() {
    let mut servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "probe-interval = \"10m\""));
    let (mut publisher, mut early) = (proxy.client(), subscribed(&proxy, "subscribe", "news"));
    let mut keys = (0..100).map(|number| format!("{}:key", number * 7919));
    let mut first = Client::connect(&servers[0].addr);
    let key = keys.find(|key| publisher.ask(&format!("SET {key} 1")) == "OK" && first.ask(&format!("GET {key}")) == "1");
    let key = key.expect("the first server has a key");
    servers[0].process.kill();
    let mut late = subscribed(&proxy, "subscribe", "news");
    assert_eq!(publisher.ask("PUBLISH news 1"), "2");
    assert_eq!([early.answer(), late.answer()], ["[message news 1]"; 2]);
    let _back = redis_at(servers[0].port, &[]);
    eventually("a script runs on the first server", || {
        !publish_from_script(&mut publisher, &key).starts_with('!')
    });
    for subscriber in [&mut early, &mut late] {
        assert_eq!(subscriber.answer(), format!("[message news {key}]"));
    }
}

#[test]
fn a_subscriber_that_may_have_missed_messages_is_disconnected() {
    let mut servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    let mut subscriber = subscribed(&proxy, "subscribe", "news");
    assert_eq!(Client::connect(&servers[1].addr).ask("CLIENT KILL TYPE pubsub"), "1");
    assert!(subscriber.is_closed());
    let mut subscriber = subscribed(&proxy, "subscribe", "news");
    servers.iter_mut().for_each(|server| server.process.kill());
    assert!(subscriber.is_closed());
    let mut client = proxy.client();
    assert!(client.ask("SUBSCRIBE news").starts_with("!ERR server"));
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn a_subscription_that_one_server_rejects_is_undone_on_the_others() {
    let servers = [redis(), redis()];
    assert_eq!(
        Client::connect(&servers[1].addr).ask("ACL SETUSER default resetchannels &news"),
        "OK"
    );
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    let mut subscriber = subscribed(&proxy, "subscribe", "news");
    assert!(subscriber.ask("SUBSCRIBE news secret").starts_with("!NOPERM"));
    let mut client = proxy.client();
    eventually("it is undone", || client.ask("PUBLISH secret 1") == "0");
    assert_script_messages_arrive(&mut client, &mut subscriber);
}

#[test]
fn a_hung_server_delays_a_subscription_only_until_the_timeout() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "timeout-request = \"3s\""));
    servers[0].process.signal(Signal::STOP);
    let mut subscriber = proxy.client();
    subscriber.command("SUBSCRIBE news");
    // A message that arrives meanwhile follows the confirmation.
    wait_for_subscriber(&servers[1], "news");
    assert_eq!(Client::connect(&servers[1].addr).ask("PUBLISH news 1"), "1");
    assert_eq!(
        [subscriber.answer(), subscriber.answer()],
        ["[subscribe news 1]", "[message news 1]"]
    );
    servers[0].process.signal(Signal::CONT);
    wait_for_subscriber(&servers[0], "news");
}

#[test]
fn subscribers_follow_a_reload_that_adds_a_server() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&[&servers[1]], ""));
    let (mut publisher, mut subscriber) = (proxy.client(), subscribed(&proxy, "subscribe", "news"));
    proxy.reload(&pool(&servers.each_ref(), ""));
    wait_for_subscriber(&servers[0], "news");
    assert_script_messages_arrive(&mut publisher, &mut subscriber);
}

#[test]
fn one_client_can_have_sharded_channels_on_several_servers() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    let (mut publisher, mut subscriber) = (proxy.client(), proxy.client());
    for count in 1..=20 {
        let channel = format!("{}:news", count * 7919);
        assert_eq!(
            subscriber.ask(&format!("SSUBSCRIBE {channel}")),
            format!("[ssubscribe {channel} {count}]")
        );
        assert_eq!(publisher.ask(&format!("SPUBLISH {channel} 1")), "1");
        assert_eq!(subscriber.answer(), format!("[smessage {channel} 1]"));
    }
    subscriber.command("SUNSUBSCRIBE");
    for count in (0..20).rev() {
        assert!(subscriber.answer().ends_with(&format!(":news {count}]")));
    }
    assert_eq!(publisher.ask("PUBSUB SHARDCHANNELS"), "[]");
}

#[test]
fn messages_go_to_the_next_server_while_the_first_is_ejected() {
    let (servers, proxy) = with_one_ejected(0);
    let (mut publisher, mut subscriber) = (proxy.client(), subscribed(&proxy, "subscribe", "news"));
    assert_eq!(publisher.ask("PUBLISH news 1"), "1");
    assert_eq!(subscriber.answer(), "[message news 1]");
    let back = redis_at(servers[0].port, &[]);
    wait_for_subscriber(&back, "news");
    assert_eq!(publisher.ask("PUBLISH news 2"), "1");
    assert_eq!(subscriber.answer(), "[message news 2]");
}

#[test]
fn subscribers_of_sharded_channels_are_disconnected_when_the_ring_changes() {
    let (servers, proxy) = with_one_ejected(1);
    let mut plain = subscribed(&proxy, "subscribe", "news");
    let mut sharded = subscribed(&proxy, "ssubscribe", "news");
    let _back = redis_at(servers[1].port, &[]);
    assert!(sharded.is_closed());
    assert_eq!(proxy.client().ask("PUBLISH news 1"), "1");
    assert_eq!(plain.answer(), "[message news 1]");
}

#[test]
fn sharded_channels_are_listed_and_unsubscribed_on_all_servers() {
    let servers = [redis(), redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "distribution = \"modula\"\nhash = \"murmur\""));
    let channels: Vec<_> = (0..20).map(|number| format!("news{number:02}")).collect();
    let mut subscribers: Vec<_> = channels
        .iter()
        .map(|channel| subscribed(&proxy, "ssubscribe", channel))
        .collect();
    let mut client = proxy.client();
    let output = client.ask("PUBSUB SHARDCHANNELS");
    let mut found: Vec<_> = output.trim_matches(['[', ']']).split(' ').collect();
    found.sort_unstable();
    assert_eq!(found, channels);
    assert_eq!(client.ask("PUBSUB SHARDNUMSUB"), "[]");
    let of_all = client.ask(&format!("PUBSUB SHARDNUMSUB {}", channels.join(" ")));
    assert!(of_all.starts_with("!CROSSSLOT"), "{of_all}");
    for (channel, subscriber) in channels.iter().zip(&mut subscribers) {
        assert_eq!(client.ask(&format!("PUBSUB SHARDNUMSUB {channel}")), format!("[{channel} 1]"));
        assert_eq!(subscriber.ask("UNSUBSCRIBE"), "[unsubscribe (nil) 0]");
        assert_eq!(subscriber.ask("SUNSUBSCRIBE"), format!("[sunsubscribe {channel} 0]"));
    }
    assert_eq!(client.ask("PUBSUB SHARDCHANNELS"), "[]");
}
