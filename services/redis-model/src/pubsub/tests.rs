//! Hubs on one database in memory. Each hub stands for a proxy.

use std::time::Duration;

use bytes::Bytes;

use super::member::Member;
use super::*;
use crate::{Database, Handle, Options, Step};

fn parse(words: &str, db: u8) -> Command {
    let args = words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()));
    Command::parse(args.collect(), db, Protocol::Resp2).unwrap()
}

async fn call_in(handle: &Handle, db: u8, words: &str) -> Reply {
    handle.execute(vec![Step::Command(parse(words, db))]).await.unwrap().remove(0)
}

async fn call(handle: &Handle, words: &str) -> Reply {
    call_in(handle, 0, words).await
}

fn topic(kind: Kind, name: &'static str) -> Topic {
    Topic { kind, name: name.into() }
}

async fn next(events: &mut Events) -> Event {
    let event = tokio::time::timeout(Duration::from_secs(60), events.next()).await;
    event.expect("an event arrives").expect("the subscriber exists")
}

async fn subscribe(hub: &Hub, topic: Topic) -> (Subscriber, Events) {
    let (mut subscriber, mut events) = hub.subscriber();
    subscriber.change(true, vec![topic]);
    assert_eq!(next(&mut events).await, Event::Confirmed);
    (subscriber, events)
}

async fn next_payload(events: &mut Events) -> Bytes {
    match next(events).await {
        Event::Message { payload, .. } => payload,
        other => panic!("expected a message: {other:?}"),
    }
}

async fn hidden_keys(handle: &Handle) -> Vec<Bytes> {
    strings(call_in(handle, SYSTEM_DB, "KEYS *").await)
}

#[tokio::test]
async fn a_subscriber_gets_exactly_the_messages_between_its_confirmations() {
    let database = Database::in_memory(Options::default()).unwrap();
    let (handle, hub) = (database.handle(), Hub::new(&database));
    let news = topic(Kind::Channel, "news");
    let _earlier = subscribe(&hub, news.clone()).await;
    for round in 0..20 {
        assert_eq!(call(&handle, "PUBLISH news before").await, Reply::Integer(1));
        let (mut subscriber, mut events) = subscribe(&hub, news.clone()).await;
        assert_eq!(call(&handle, &format!("PUBLISH news {round}")).await, Reply::Integer(2));
        subscriber.change(false, vec![news.clone()]);
        assert_eq!(next_payload(&mut events).await, round.to_string());
        assert_eq!(next(&mut events).await, Event::Confirmed);
    }
}

#[tokio::test]
async fn a_stopped_script_publishes_nothing() {
    let mut options = Options::default();
    options.scripts.memory_max = 1 << 20;
    let database = Database::in_memory(options).unwrap();
    let (handle, hub) = (database.handle(), Hub::new(&database));
    let (_subscriber, mut events) = subscribe(&hub, topic(Kind::Pattern, "n*")).await;
    let stopped = call(&handle, "EVAL redis.call('publish','news','lost');('x'):rep(2^30) 0").await;
    assert!(matches!(stopped, Reply::Error(_)), "{stopped:?}");
    assert_eq!(
        call(&handle, "EVAL return(redis.call('publish','news','sent')) 0").await,
        Reply::Integer(1)
    );
    assert_eq!(next_payload(&mut events).await, "sent");
}

#[tokio::test]
async fn a_subscriber_that_does_not_read_is_lost_and_others_go_on() {
    let database = Database::in_memory(Options::default()).unwrap();
    let (handle, hub) = (database.handle(), Hub::new(&database));
    let (_slow, mut unread) = subscribe(&hub, topic(Kind::Channel, "news")).await;
    let (_fast, mut events) = subscribe(&hub, topic(Kind::Channel, "news")).await;
    let publish = |bytes| command("publish", ["news".into(), vec![b'x'; bytes].into()]);
    for _ in 0..8 {
        handle.execute(vec![Step::Command(publish(5 << 20))]).await.unwrap();
        assert_eq!(next_payload(&mut events).await.len(), 5 << 20);
    }
    for _ in 0..7 {
        next_payload(&mut unread).await;
    }
    assert!(matches!(next(&mut unread).await, Event::Lost(_)));
    let rejected = handle.execute(vec![Step::Command(publish(MESSAGE_BYTES_MAX))]).await.unwrap();
    assert!(matches!(rejected[0], Reply::Error(_)));
}

#[tokio::test]
async fn subscribers_are_lost_with_their_lease() {
    let database = Database::in_memory(Options::default()).unwrap();
    let (handle, hub) = (database.handle(), Hub::new(&database));
    let (_subscriber, mut events) = subscribe(&hub, topic(Kind::Channel, "news")).await;
    let inboxes = strings(call_in(&handle, SYSTEM_DB, "KEYS i*").await);
    handle.execute(vec![Step::Command(command("del", inboxes))]).await.unwrap();
    assert_eq!(call(&handle, "PUBLISH news missed").await, Reply::Integer(0));
    assert_eq!(call(&handle, "PUBSUB CHANNELS").await, Reply::Array(Vec::new()));

    // The next change finds out, as the next renewal would.
    let (mut other, _other_events) = hub.subscriber();
    other.change(true, vec![topic(Kind::Channel, "other")]);
    assert!(matches!(next(&mut events).await, Event::Lost(_)));
    let (_again, mut events) = subscribe(&hub, topic(Kind::Channel, "news")).await;
    assert_eq!(call(&handle, "PUBLISH news sent").await, Reply::Integer(1));
    assert_eq!(next_payload(&mut events).await, "sent");
}

#[tokio::test]
async fn members_leave_only_the_beat_counter_behind() {
    let database = Database::in_memory(Options::default()).unwrap();
    let (handle, hub) = (database.handle(), Hub::new(&database));
    let topics = [
        topic(Kind::Channel, "a"),
        topic(Kind::Pattern, "b*"),
        topic(Kind::Sharded, "c"),
    ];
    for topic in &topics {
        drop(subscribe(&hub, topic.clone()).await);
    }
    hub.idle().await;
    assert_eq!(hidden_keys(&handle).await, [BEATS_KEY]);

    let mut crashed = Member::new(&handle);
    crashed.update(&topics.map(|topic| (topic, 1))).await.unwrap();
    let survivor = Member::new(&handle);
    survivor.reap().await.unwrap();
    assert_eq!(call(&handle, "PUBLISH a 1").await, Reply::Integer(1));
    crashed.leave(true).await.unwrap();
    survivor.reap().await.unwrap();
    assert_eq!(hidden_keys(&handle).await, [BEATS_KEY]);
}
