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

#[tokio::test]
async fn a_subscriber_whose_subscription_is_undone_is_notified_and_can_subscribe_again() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let hub = Hub::new(proxy.database());
    let _early = subscribe(&hub, "early").await;
    let before = memory.state().records.clone();
    let (_late, mut events) = subscribe(&hub, "late").await;
    memory.state().records = before;

    // This moves the inbox past the lost marker.
    proxy.run("publish early hello").await;
    assert!(matches!(next(&mut events).await, Event::Lost(_)));
    let (_again, mut events) = subscribe(&hub, "late").await;
    assert_eq!(proxy.run("publish late hello").await, "1");
    assert!(matches!(next(&mut events).await, Event::Message { .. }));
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
