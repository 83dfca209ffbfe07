//! Connected clients when a flashback or a restore returns the records to an earlier state.

use std::future::pending;

use super::*;
use crate::pubsub::{Event, Events, Hub, Kind, Subscriber, Topic};

async fn next(events: &mut Events) -> Event {
    let event = tokio::time::timeout(Duration::from_secs(60), events.next()).await;
    event.expect("an event arrives").expect("the subscriber exists")
}

async fn subscribe(hub: &Hub, channel: &'static str) -> (Subscriber, Events) {
    let (mut subscriber, mut events) = hub.subscriber();
    let topic = Topic {
        kind: Kind::Channel,
        name: channel.into(),
    };
    subscriber.change(true, vec![topic]);
    assert_eq!(next(&mut events).await, Event::Confirmed);
    (subscriber, events)
}

/// Returns the payloads of the next messages.
async fn payloads(events: &mut Events, count: usize) -> Vec<Bytes> {
    let mut found = Vec::new();
    while found.len() < count {
        match next(events).await {
            Event::Message { payload, .. } => found.push(payload),
            other => panic!("expected a message after {found:?}, but got {other:?}"),
        }
    }
    found
}

fn beats(proxy: &Handle) -> i64 {
    proxy.database().shared().beats.count()
}

#[tokio::test]
async fn subscribers_get_every_message_once_after_a_flashback() {
    let memory = Memory::default();
    let (proxy, publisher) = (open_quiet(&memory), open_quiet(&memory));
    let hub = Hub::new(proxy.database());
    let (_early, mut early) = subscribe(&hub, "early").await;
    eventually(|| beats(&proxy) > 0).await;
    let (before, count) = (memory.state().records.clone(), beats(&proxy));
    // Beats are spaced.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let (_late, mut late) = subscribe(&hub, "late").await;
    eventually(|| beats(&proxy) > count).await;
    publisher.database().shared().refresh_beats().expect("the storage works");
    // The ID of an entry after a flashback is above those before it.
    tokio::time::sleep(Duration::from_millis(5)).await;
    memory.state().records = before;

    // The member still has the first channel, so it finds that message both in its inbox and in the log.
    publisher
        .pipeline(&["publish early 1", "publish late 1", "publish late 2"])
        .await;
    assert_eq!(payloads(&mut late, 2).await, ["1", "2"]);
    assert_eq!(publisher.pipeline(&["publish early 3", "publish late 3"]).await, ["1", "1"]);
    assert_eq!(payloads(&mut early, 2).await, ["1", "3"]);
    assert_eq!(payloads(&mut late, 1).await, ["3"]);
}

#[tokio::test]
async fn a_subscriber_writes_nothing_during_a_restore_and_works_afterwards() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let (_subscriber, mut events) = subscribe(&Hub::new(proxy.database()), "news").await;
    eventually(|| beats(&proxy) > 0).await;
    memory.state().is_restoring = true;
    memory.state().records.clear();
    // This is long enough to miss the marker twice.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert_eq!(memory.tags(), "");

    memory.state().is_restoring = false;
    while proxy.run("pubsub numsub news").await != "[news 1]" {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    proxy.run("publish news hello").await;
    assert_eq!(payloads(&mut events, 1).await, ["hello"]);
}

#[tokio::test]
async fn a_blocked_client_gets_an_element_that_comes_back() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    proxy.run("rpush q x").await;
    let before = memory.state().records.clone();
    proxy.run("del q").await;
    let roll_back = async {
        eventually(|| proxy.database().stats().blocked == 1).await;
        memory.state().records = before;
    };
    let (popped, ()) = tokio::join!(proxy.execute_blocking(command("blpop q 60"), pending()), roll_back);
    assert_eq!(show(&popped.expect("the storage works")), "[q x]");
}
