//! The subscriptions of one client: its confirmations, and the task that writes its messages.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::{Rc, Weak};

use bytes::Bytes;
use redis_model::pubsub::{Event, Events, Hub, Kind, Subscriber, Topic};
use redis_model::{Protocol, Reply};

use super::Error;
use super::lane::Busy;
use super::pending::Ticket;
use crate::mailbox::Mailbox;
use crate::resp::write::{self, Version};

/// The most subscriptions of a client, and the most bytes in their names. Every publisher reads all patterns.
const TOPICS_MAX: usize = 100_000;
const TOPIC_BYTES_MAX: usize = 16 << 20;
const PATTERNS_MAX: usize = 1024;
const PATTERN_BYTES_MAX: usize = 1024;

/// One of the commands that subscribe and unsubscribe.
pub(crate) struct Request {
    kind: Kind,
    is_subscribe: bool,
    names: Vec<Bytes>,
    version: Version,
    pub(super) ticket: Rc<Ticket>,
}

/// The subscriptions end when this is dropped.
#[derive(Default)]
pub(crate) struct Subscriptions {
    subscriber: RefCell<Option<Subscriber>>,
    usage: Cell<Usage>,
    version: Cell<Version>,
    /// The changes that wait for [`Event::Confirmed`], oldest first.
    unconfirmed: RefCell<VecDeque<Unconfirmed>>,
    /// True after [`Event::Lost`]. Nothing is confirmed any more.
    is_lost: Cell<bool>,
}

struct Unconfirmed {
    /// The reply's place in the mailbox.
    number: u64,
    reply: Vec<u8>,
    _ticket: Rc<Ticket>,
}

/// The numbers of a client's subscriptions.
#[derive(Clone, Copy, Default)]
struct Usage {
    channels: usize,
    patterns: usize,
    sharded: usize,
    bytes: usize,
}

impl Request {
    /// `command` is the lower-case name of one of these commands.
    pub fn new(command: &str, names: Vec<Bytes>, version: Version, ticket: Ticket) -> Request {
        let kind = match command {
            "psubscribe" | "punsubscribe" => Kind::Pattern,
            "ssubscribe" | "sunsubscribe" => Kind::Sharded,
            _ => Kind::Channel,
        };
        Request {
            kind,
            is_subscribe: !command.ends_with("unsubscribe"),
            names,
            version,
            ticket: Rc::new(ticket),
        }
    }

    fn confirm(&self, out: &mut Vec<u8>, name: Option<&Bytes>, usage: Usage) {
        let verb = if self.is_subscribe { "subscribe" } else { "unsubscribe" };
        write::push(out, self.version, 3);
        write::bulk(out, [prefix(self.kind), verb].concat().as_bytes());
        match name {
            Some(name) => write::bulk(out, name),
            None => write::null(out, self.version),
        }
        let count = match self.kind {
            Kind::Sharded => usage.sharded,
            Kind::Channel | Kind::Pattern => usage.channels + usage.patterns,
        };
        write::integer(out, count as i64);
    }
}

impl Usage {
    fn count(&mut self, topic: &Topic, is_added: bool) {
        let apply = |number: &mut usize, change| *number = if is_added { *number + change } else { *number - change };
        apply(&mut self.bytes, topic.name.len());
        match topic.kind {
            Kind::Channel => apply(&mut self.channels, 1),
            Kind::Pattern => apply(&mut self.patterns, 1),
            Kind::Sharded => apply(&mut self.sharded, 1),
        }
    }

    fn topics(&self) -> usize {
        self.channels + self.patterns + self.sharded
    }

    fn check(&self, added: &Topic) -> Result<(), String> {
        if self.topics() > TOPICS_MAX || self.bytes > TOPIC_BYTES_MAX {
            return Err(format!(
                "ERR a client can have at most {TOPICS_MAX} subscriptions, with {TOPIC_BYTES_MAX} bytes in their names"
            ));
        }
        if added.kind == Kind::Pattern && (self.patterns > PATTERNS_MAX || added.name.len() > PATTERN_BYTES_MAX) {
            return Err(format!(
                "ERR a client can have at most {PATTERNS_MAX} patterns, of at most {PATTERN_BYTES_MAX} bytes each"
            ));
        }
        Ok(())
    }
}

impl Subscriptions {
    pub fn is_active(&self) -> bool {
        self.usage.get().topics() > 0
    }

    /// Returns the reply to `PING`, as of the changes that have started.
    pub(super) fn pong(&self, message: Option<Bytes>, protocol: Protocol) -> Reply {
        if self.is_active() && protocol == Protocol::Resp2 {
            return Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(message.unwrap_or_default())]);
        }
        message.map_or(Reply::status("PONG"), Reply::Bulk)
    }

    /// Starts a change. Returns the reply if it has no effect. Otherwise that is delivered to `number` once it has taken effect.
    pub(super) fn change(
        self: &Rc<Self>,
        hub: &Hub,
        request: &Request,
        mailbox: &Rc<Mailbox>,
        number: u64,
    ) -> Result<Option<Vec<u8>>, Error> {
        if self.is_lost.get() {
            return Err(redis_model::Error::SubscriptionsLost.into());
        }
        let mut subscriber = self.subscriber.borrow_mut();
        let subscriber = subscriber.get_or_insert_with(|| {
            let (subscriber, events) = hub.subscriber();
            tokio::task::spawn_local(forward(
                events,
                Rc::downgrade(self),
                Rc::clone(mailbox),
                hub.clone(),
                Busy::new(),
            ));
            subscriber
        });
        let (kind, current) = (request.kind, subscriber.topics());
        let mut topics: Vec<Topic> = request.names.iter().cloned().map(|name| Topic { kind, name }).collect();
        if topics.is_empty() {
            topics.extend(current.iter().filter(|topic| topic.kind == kind).cloned());
        }
        let (mut usage, mut seen, mut reply) = (self.usage.get(), BTreeSet::new(), Vec::new());
        for topic in &topics {
            if seen.insert(topic) && current.contains(topic) != request.is_subscribe {
                usage.count(topic, request.is_subscribe);
                usage.check(topic)?;
            }
            request.confirm(&mut reply, Some(&topic.name), usage);
        }
        if topics.is_empty() {
            request.confirm(&mut reply, None, usage);
        }
        self.version.set(request.version);
        if self.usage.replace(usage).topics() == usage.topics() {
            return Ok(Some(reply));
        }
        let _ticket = Rc::clone(&request.ticket);
        self.unconfirmed
            .borrow_mut()
            .push_back(Unconfirmed { number, reply, _ticket });
        subscriber.change(request.is_subscribe, topics);
        Ok(None)
    }
}

/// Writes the events of a subscriber to its client. The mailbox disconnects a client that does not read them.
async fn forward(mut events: Events, subscriptions: Weak<Subscriptions>, mailbox: Rc<Mailbox>, hub: Hub, _busy: Busy) {
    let mut frame = Vec::new();
    while let Some(event) = events.next().await
        && let Some(subscriptions) = subscriptions.upgrade()
    {
        frame.clear();
        match event {
            Event::Message { topic, channel, payload } => {
                let is_pattern = topic.kind == Kind::Pattern;
                write::push(&mut frame, subscriptions.version.get(), 3 + usize::from(is_pattern));
                write::bulk(&mut frame, [prefix(topic.kind), "message"].concat().as_bytes());
                if is_pattern {
                    write::bulk(&mut frame, &topic.name);
                }
                write::bulk(&mut frame, &channel);
                write::bulk(&mut frame, &payload);
                mailbox.push_message(&frame);
                frame.shrink_to(4096);
            }
            Event::Confirmed => {
                if let Some(change) = subscriptions.unconfirmed.borrow_mut().pop_front() {
                    crate::clock::refresh();
                    mailbox.deliver(change.number, 0, &change.reply);
                }
            }
            Event::Lost(reason) => {
                tracing::info!(client = mailbox.id, reason, "disconnecting a subscriber");
                subscriptions.is_lost.set(true);
                let unconfirmed = subscriptions.unconfirmed.take();
                if unconfirmed.is_empty() {
                    return mailbox.abort();
                }
                write::error(&mut frame, &reason);
                unconfirmed
                    .iter()
                    .for_each(|change| mailbox.deliver(change.number, 0, &frame));
                return mailbox.finish();
            }
        }
    }
    // During a shutdown, the hub must get the time to leave. Otherwise publishers would count its subscribers for a while.
    if mailbox.is_finishing() {
        hub.idle().await;
    }
}

/// Returns the letter with which the names of a kind's commands and frames start.
fn prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::Channel => "",
        Kind::Pattern => "p",
        Kind::Sharded => "s",
    }
}
