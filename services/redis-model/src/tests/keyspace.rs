//! Keyspace notifications between proxies. The cache proxy's tests compare the events of each command with those of Redis.

use super::*;
use crate::pubsub::{Event, Events, Hub, Kind, Subscriber, Topic};

/// Subscribes to the events of all keys in database 0.
async fn subscribe(proxy: &Handle) -> (Subscriber, Events) {
    let (mut subscriber, mut events) = Hub::new(proxy.database()).subscriber();
    let (kind, name) = (Kind::Pattern, "__keyspace@0__:*".into());
    subscriber.change(true, vec![Topic { kind, name }]);
    assert_eq!(events.next().await, Some(Event::Confirmed));
    (subscriber, events)
}

/// Returns the next events, each as its name and its key.
async fn next(events: &mut Events, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    while found.len() < count {
        let event = tokio::time::timeout(Duration::from_secs(60), events.next()).await;
        let Ok(Some(Event::Message { channel, payload, .. })) = event else {
            panic!("expected a message after {found:?}, but got {event:?}");
        };
        found.push(format!(
            "{} {}",
            payload.escape_ascii(),
            channel["__keyspace@0__:".len()..].escape_ascii()
        ));
    }
    found
}

#[tokio::test]
async fn the_setting_and_the_events_reach_every_proxy() {
    let memory = Memory::default();
    let (one, other) = (open(&memory), open(&memory));
    let (_subscriber, mut events) = subscribe(&one).await;
    other.pipeline(&["set before 1", "del before"]).await;
    assert_eq!(one.set_keyspace_events(b"Kg").await, Ok(Reply::OK));
    assert_eq!(other.keyspace_events().await, Ok(Reply::bulk("gK")));
    eventually(|| other.database().shared().keyspace_events.is_on()).await;
    // The failed script writes nothing, and class `$` is not selected.
    let failed = "eval redis.call('del','k')local\tt=string.rep('x',1e9) 0";
    other
        .pipeline(&["set k 1", failed, "rename k l", "flushdb", "set m 1 ex 1000"])
        .await;
    assert_eq!(next(&mut events, 3).await, ["rename_from k", "rename_to l", "expire m"]);
}

#[tokio::test]
async fn every_expiry_is_reported_once() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let (_subscriber, mut events) = subscribe(&proxy).await;
    assert_eq!(proxy.set_keyspace_events(b"K$x").await, Ok(Reply::OK));
    for key in ["swept", "written", "watched"] {
        proxy.run(&format!("set {key} 1 px 1")).await;
        assert_eq!(next(&mut events, 1).await, [format!("set {key}")]);
    }
    while proxy.run("exists swept written watched").await != "0" {}
    proxy.run("incr written").await;
    proxy.watch(0, vec!["watched".into()]).await.expect("the storage works");
    while proxy.database().stats().expired_keys == 0 {
        proxy.sweep().await;
    }
    proxy.run("set last 1").await;
    let expected = [
        "expired written",
        "incrby written",
        "expired watched",
        "expired swept",
        "set last",
    ];
    assert_eq!(next(&mut events, 5).await, expected);
}
