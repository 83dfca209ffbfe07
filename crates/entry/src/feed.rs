//! Relays change feeds. Ferrite's clients name the store of each stream. TiCDC and client-java name only regions.
//!
//! Their stream gets one stream to each store that leads one of its regions, and ends when any of those does. A resolved
//! timestamp applies to all subscriptions of a region, but covers only the events that the same store has sent. A region
//! therefore stays with one store until that store has ended all its subscriptions. For the same reason, such a stream cannot have
//! an idle set, whose messages do not name their regions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::Response;
use bytes::Bytes;
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use net::request_memory::Metered;
use parking_lot::Mutex;
use prost::Message as _;
use proto::cdcpb::ChangeDataRequest;
use proto::cdcpb::change_data_request::Request as Kind;
use tonic::Status;
use tonic::body::Body;

use crate::call::{BodySender, Call};
use crate::node::Node;
use crate::stalls;
use crate::wire::{self, Fields, PREFIX, Value};

/// The size of a request that a store accepts.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The waiting requests whose regions are looked up at the same time.
const LOOKUPS_MAX: usize = 64;
/// The regions and subscriptions of one stream.
const PINS_MAX: usize = 400_000;

/// The field `events` of `ChangeDataEvent`, and the fields of an `Event`.
const EVENTS: u32 = 1;
const EVENT_REGION: u32 = 1;
const EVENT_ERROR: u32 = 5;
const EVENT_REQUEST_ID: u32 = 7;

type Events = BoxStream<'static, Result<Bytes, Status>>;

/// What the two directions of a client's stream share.
#[derive(Default)]
struct State {
    pins: Pins,
    /// The events of the streams that were just opened.
    opened: Vec<Events>,
}

/// The store of each region.
#[derive(Default)]
struct Pins {
    stores: BTreeMap<u64, u64>,
    /// Pairs of a region and a request ID.
    subscriptions: BTreeSet<(u64, u64)>,
}

/// Passes a client's requests to the stores.
struct Dispatcher {
    call: Arc<Call>,
    state: Arc<Mutex<State>>,
    /// By store ID.
    senders: BTreeMap<u64, BodySender>,
    /// The stores of the regions that the next requests register.
    replicas: BTreeMap<u64, Vec<u64>>,
}

/// Merges the events of the stores.
struct Merger {
    /// Completes only with an error.
    dispatcher: BoxFuture<'static, Result<(), Status>>,
    state: Arc<Mutex<State>>,
    events: SelectAll<Events>,
}

pub async fn to_named(call: Call, body: Body) -> Result<Response<Body>, Status> {
    let store = call.shared.directory.node(call.named_node().unwrap_or_default()).await?;
    let events = call.open(&store, body).await?.until_end();
    Ok(until_stop(&call, events))
}

pub fn by_region(mut call: Call, body: Body) -> Result<Response<Body>, Status> {
    let requests = call.read_stream(body, REQUEST_BYTES_MAX)?;
    let (call, state) = (Arc::new(call), Arc::new(Mutex::new(State::default())));
    let dispatcher = Dispatcher {
        call: call.clone(),
        state: state.clone(),
        senders: BTreeMap::new(),
        replicas: BTreeMap::new(),
    };
    let mut merger = Merger {
        dispatcher: dispatcher.run(requests).boxed(),
        state,
        events: SelectAll::new(),
    };
    Ok(until_stop(
        &call,
        stream::poll_fn(move |cx| merger.poll(cx).map(Some)).boxed(),
    ))
}

fn until_stop(call: &Call, events: Events) -> Response<Body> {
    let events = events.take_until(call.shared.stop.child_token().cancelled_owned());
    let stopped = stream::once(future::ready(Err(Status::unavailable("the entry node is shutting down"))));
    stalls::streaming(call, events.chain(stopped).boxed())
}

impl Dispatcher {
    /// Looks up the regions of new subscriptions at the same time. A consumer of a large range sends thousands at once.
    async fn look_ahead(&mut self, messages: &[Bytes]) -> Result<(), Status> {
        let mut regions = BTreeSet::new();
        for message in messages {
            if let Ok(request) = ChangeDataRequest::decode(message.clone())
                && matches!(request.request, None | Some(Kind::Register(_)))
                && !self.state.lock().pins.stores.contains_key(&request.region_id)
            {
                regions.insert(request.region_id);
            }
        }
        let directory = &self.call.shared.directory;
        let lookups = Vec::from_iter(regions.iter().map(|region| directory.replicas(*region)));
        let found = future::try_join_all(lookups).await?;
        self.replicas = regions.into_iter().zip(found).collect();
        Ok(())
    }

    async fn run(mut self, requests: BoxStream<'static, Result<Metered, Status>>) -> Result<(), Status> {
        let mut requests = requests.fuse();
        while let Some(Metered { message, memory }) = requests.try_next().await? {
            drop(memory);
            let (mut bytes, mut messages) = (message.len(), vec![message]);
            while messages.len() < LOOKUPS_MAX
                && bytes < REQUEST_BYTES_MAX
                && let Some(Some(next)) = future::poll_immediate(requests.next()).await
            {
                let Metered { message, memory } = next?;
                drop(memory);
                bytes += message.len();
                messages.push(message);
            }
            self.look_ahead(&messages).await?;
            for message in messages {
                self.on_request(message).await?;
            }
        }
        // A consumer that has sent its last request still receives events.
        future::pending().await
    }

    async fn on_request(&mut self, message: Bytes) -> Result<(), Status> {
        let mut framed = Bytes::from(wire::framed(&message));
        let mut request = ChangeDataRequest::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (region, request_id) = (request.region_id, request.request_id);
        let mut store = self.state.lock().pins.stores.get(&region).copied();
        match &mut request.request {
            None | Some(Kind::Register(_)) => store = Some(self.register(region, request_id, store).await?),
            Some(Kind::Deregister(_)) => self.state.lock().pins.deregister(region, request_id),
            Some(Kind::Resolve(resolve)) if resolve.accepts_idle_set => {
                resolve.accepts_idle_set = false;
                framed = wire::framed(&request.encode_to_vec()).into();
            }
            Some(Kind::NotifyTxnStatus(_) | Kind::Resolve(_)) => {}
        }
        for (id, sender) in &self.senders {
            if store.is_none_or(|store| store == *id) {
                sender.send(framed.clone()).await;
            }
        }
        Ok(())
    }

    /// Returns the store for a new subscription, and opens its stream.
    async fn register(&mut self, region: u64, request_id: u64, pinned: Option<u64>) -> Result<u64, Status> {
        let directory = &self.call.shared.directory;
        let store = match pinned {
            Some(store) => store,
            None => {
                // Any store but the leader responds with the error that makes the client look the region up again.
                let replicas = match self.replicas.remove(&region) {
                    Some(replicas) => replicas,
                    None => directory.replicas(region).await?,
                };
                let is_up = |store: &u64| {
                    directory
                        .store(*store)
                        .is_ok_and(|node| !node.is_down() || node.detour().is_some())
                };
                replicas
                    .into_iter()
                    .find(is_up)
                    .unwrap_or_else(|| directory.store_in_turn(region))
            }
        };
        self.state.lock().pins.register(region, request_id, store)?;
        if !self.senders.contains_key(&store) {
            let (node, (sender, body)) = (directory.store(store)?, BodySender::pair());
            let events = stream::once(open(self.call.clone(), node, body)).try_flatten();
            self.state.lock().opened.push(events.boxed());
            self.senders.insert(store, sender);
        }
        Ok(store)
    }
}

impl Merger {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if let Poll::Ready(Err(status)) = self.dispatcher.poll_unpin(cx) {
            return Poll::Ready(Err(status));
        }
        let opened = std::mem::take(&mut self.state.lock().opened);
        self.events.extend(opened);
        // Without a stream, the dispatcher wakes the task.
        let Poll::Ready(Some(next)) = self.events.poll_next_unpin(cx) else {
            return Poll::Pending;
        };
        if let Ok(framed) = &next {
            self.state.lock().pins.on_events(&framed[PREFIX..]);
        }
        Poll::Ready(next)
    }
}

impl Pins {
    fn register(&mut self, region: u64, request_id: u64, store: u64) -> Result<(), Status> {
        if self.stores.len() + self.subscriptions.len() >= PINS_MAX {
            return Err(Status::resource_exhausted(
                "the stream has too many subscriptions for an entry port",
            ));
        }
        self.stores.insert(region, store);
        self.subscriptions.insert((region, request_id));
        Ok(())
    }

    /// The regions keep their stores, whose resolved timestamps may still be in flight. Region 0 stands for all.
    fn deregister(&mut self, region: u64, request_id: u64) {
        if region == 0 {
            self.subscriptions.retain(|(_, id)| *id != request_id);
        } else {
            self.subscriptions.remove(&(region, request_id));
        }
    }

    /// Releases the regions whose last subscription an error ends.
    fn on_events(&mut self, message: &[u8]) {
        for field in Fields(message) {
            let (EVENTS, Value::Bytes(event)) = field else { continue };
            if wire::nested(event, EVENT_ERROR).is_none() {
                continue;
            }
            let region = wire::number(event, EVENT_REGION);
            let has_ended = self.subscriptions.remove(&(region, wire::number(event, EVENT_REQUEST_ID)));
            if has_ended && self.subscriptions.range((region, 0)..=(region, u64::MAX)).next().is_none() {
                self.stores.remove(&region);
            }
        }
    }
}

async fn open(call: Arc<Call>, store: Arc<Node>, body: Body) -> Result<Events, Status> {
    Ok(call.open(&store, body).await?.until_end())
}

#[cfg(test)]
mod tests {
    use proto::cdcpb::{self, ChangeDataEvent, event};

    use super::*;

    #[test]
    fn a_region_keeps_its_store_until_that_has_ended_every_subscription() {
        let error = |request_id| {
            let event = cdcpb::Event {
                region_id: 10,
                request_id,
                event: Some(event::Event::Error(Default::default())),
                ..Default::default()
            };
            let (events, resolved_ts) = (vec![event], None);
            ChangeDataEvent { events, resolved_ts }.encode_to_vec()
        };
        let mut pins = Pins::default();
        for request_id in 1..=3 {
            pins.register(10, request_id, 4).unwrap();
        }
        pins.on_events(&error(1));
        pins.deregister(10, 2);
        pins.deregister(0, 3);
        pins.on_events(&error(3));
        assert_eq!(pins.stores.get(&10), Some(&4));
        pins.register(10, 4, 4).unwrap();
        pins.on_events(&error(4));
        assert!(pins.stores.is_empty() && pins.subscriptions.is_empty());
    }
}
