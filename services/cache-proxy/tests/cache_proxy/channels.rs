//! Pub/sub in a pool of several servers. Publishers and subscribers must use the same server.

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

#[test]
fn messages_go_to_the_next_server_while_the_first_is_ejected() {
    let (servers, proxy) = with_one_ejected(0);
    let (mut publisher, mut subscriber) = (proxy.client(), subscribed(&proxy, "subscribe", "news"));
    assert_eq!(publisher.ask("PUBLISH news 1"), "1");
    assert_eq!(subscriber.answer(), "[message news 1]");
    // The subscriber is disconnected, because its server no longer receives messages.
    let back = redis_at(servers[0].port, &[]);
    assert!(subscriber.is_closed());
    let mut subscriber = subscribed(&proxy, "subscribe", "news");
    assert_eq!(Client::connect(&back.addr).ask("PUBSUB NUMSUB news"), "[news 1]");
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
