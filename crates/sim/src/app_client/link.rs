//! [`Link`]: the real client's connections, implemented on the simulated network.
//!
//! A real connection loses no single message, but breaks. A request without a response therefore fails after a while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{StoreId, Ts};
use bytes::Bytes;
use client::simulator::{Simulator, StoreRequest, StoreResponse};
use engine::kv::view;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};
use parking_lot::Mutex;
use proto::pdpb;
use tonic::Status;

use crate::message::Message;
use crate::network::Node;

/// A request to PD counts as lost after this time.
const PD_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub struct LinkOptions {
    /// It must differ at each start of a client, or a response to the previous process could be taken for a current one.
    pub first_id: u64,
    /// A request to a store fails after this time.
    pub timeout: Duration,
}

pub struct Link {
    runtime: Arc<dyn base::runtime::Simulator>,
    timeout: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    sends: Vec<(Node, Message)>,
    /// By request ID.
    waiting: BTreeMap<u64, oneshot::Sender<Message>>,
    /// The lookups of regions by boundary. [`Message::Located`] has no ID.
    locating: Vec<(Bytes, oneshot::Sender<pdpb::Region>)>,
    safe_point: Ts,
}

impl Link {
    pub fn new(runtime: Arc<dyn base::runtime::Simulator>, options: LinkOptions) -> Link {
        let state = State {
            next_id: options.first_id,
            ..State::default()
        };
        Link {
            runtime,
            timeout: options.timeout,
            state: Mutex::new(state),
        }
    }

    pub fn set_safe_point(&self, safe_point: Ts) {
        self.state.lock().safe_point = safe_point;
    }

    pub fn take_sends(&self) -> Vec<(Node, Message)> {
        std::mem::take(&mut self.state.lock().sends)
    }

    /// Wakes the tasks that wait for this response, unless they have timed out.
    pub fn on_message(&self, message: Message) {
        let mut state = self.state.lock();
        match message {
            Message::Timestamp { id, .. } | Message::WireResponse { id, .. } => {
                if let Some(waiter) = state.waiting.remove(&id) {
                    drop(waiter.send(message));
                }
            }
            Message::Located { region, leader } => {
                let found = pdpb::Region {
                    region: Some(region.clone()),
                    leader: Some(leader),
                    ..Default::default()
                };
                for (_, waiter) in state
                    .locating
                    .extract_if(.., |(boundary, _)| view::contains(&region, boundary))
                {
                    drop(waiter.send(found.clone()));
                }
            }
            other => panic!("{} is not for an application", other.name()),
        }
    }

    /// Sends the request that `request` makes from an ID, and returns its response.
    fn ask(&self, to: Node, timeout: Duration, request: impl FnOnce(u64) -> Message) -> BoxFuture<'static, Option<Message>> {
        let (waiter, response) = oneshot::channel();
        let mut state = self.state.lock();
        state.next_id += 1;
        let id = state.next_id;
        state.waiting.retain(|_, waiter| !waiter.is_canceled());
        state.waiting.insert(id, waiter);
        state.sends.push((to, request(id)));
        self.within(timeout, response)
    }

    fn within<T: Send + 'static>(&self, timeout: Duration, response: oneshot::Receiver<T>) -> BoxFuture<'static, Option<T>> {
        let first = select(response, self.runtime.sleep(timeout));
        Box::pin(async move {
            match first.await {
                Either::Left((response, _)) => response.ok(),
                Either::Right(_) => None,
            }
        })
    }
}

impl Simulator for Link {
    fn send(&self, store: StoreId, request: StoreRequest) -> BoxFuture<'static, Result<StoreResponse, Status>> {
        let held = match &request {
            StoreRequest::WaitLease(request) => Duration::from_millis(request.wait_ms),
            _ => Duration::ZERO,
        };
        let request = Box::new(request);
        let response = self.ask(Node::Store(store.0), self.timeout + held, |id| Message::WireRequest {
            id,
            request,
        });
        let response = response.map(|message| match message {
            Some(Message::WireResponse { response, .. }) => {
                let unknown = || Status::unavailable("the store does not know whether the request took effect");
                response.map(|response| *response).ok_or_else(unknown)
            }
            _ => Err(Status::unavailable("the connection broke")),
        });
        response.boxed()
    }

    fn timestamps(&self, count: u32) -> BoxFuture<'static, Result<Ts, Status>> {
        let response = self.ask(Node::Pd, PD_TIMEOUT, |id| Message::AskTimestamps { id, count });
        let ts = response.map(move |message| match message {
            Some(Message::Timestamp { ts: last, .. }) => Ok(Ts(last.0 + 1 - u64::from(count))),
            _ => Err(Status::unavailable("the connection broke")),
        });
        ts.boxed()
    }

    fn region(&self, boundary: Bytes) -> BoxFuture<'static, Option<pdpb::Region>> {
        let (waiter, response) = oneshot::channel();
        let mut state = self.state.lock();
        state.locating.retain(|(_, waiter)| !waiter.is_canceled());
        state.locating.push((boundary.clone(), waiter));
        state.sends.push((Node::Pd, Message::Locate { key: boundary }));
        self.within(PD_TIMEOUT, response)
    }

    fn safe_point(&self) -> Ts {
        self.state.lock().safe_point
    }
}
