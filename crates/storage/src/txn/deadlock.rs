//! Cluster-wide deadlock detection. Each store sends its lock waits to the detector, which runs on the leader of the region with
//! the first key.
//!
//! Messages and the detector's state may be lost. Each wait is resent every second, so a new detector soon knows all of them.
//! Each store keeps one `deadlock.proto` stream to the detector. A store that does not lead that region closes the stream, and
//! the sender looks up the leader again.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{MonoTime, RegionId, WallTime, runtime};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use proto::deadlock::deadlock_client::DeadlockClient;
use proto::deadlock::deadlock_server::{Deadlock as Service, DeadlockServer};
use proto::deadlock::*;
use tls::Dialer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use txn::deadlock::Detector;
use txn::scheduler::{Deadlock, Detect, Event};

use super::shell::Shell;
use super::wire::{wait_entry, wait_of_entry};

/// The maximum number of unsent messages. Further ones are dropped.
const QUEUE_MAX: usize = 4096;
/// The minimum interval between two lookups of the detector.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(300);
/// Deadlocks that are kept for the dashboard.
const RECENT_MAX: usize = 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stream goes through another store before the direct path is tried again.
const RELAY_LIFETIME: Duration = Duration::from_secs(30);

/// Locates the store that runs the deadlock detector.
pub trait DetectorLocator: Send + Sync + 'static {
    /// Returns the region with the first key and its term, if this store leads it.
    fn local_leadership(&self) -> Option<(RegionId, u64)>;
    /// Returns the `host:port` of the other store that leads that region, if known.
    fn leader_address(&self) -> BoxFuture<'static, Option<String>>;
    /// Returns false if a tenant could have made up a wait of the cycle, to abort a transaction on keys that it cannot write.
    fn is_credible(&self, _: &Deadlock) -> bool {
        true
    }
    /// Returns the dialer for connections to that store.
    fn dialer(&self) -> Dialer {
        Dialer::plain()
    }
    /// Returns the `host:port` of a store that forwards to the given address, if this store cannot reach that itself.
    fn relay_to(&self, _address: String) -> BoxFuture<'static, Option<String>> {
        Box::pin(std::future::ready(None))
    }
    /// Opens a link to the detector at `address`, by default a gRPC stream. Its responses go to `reporter`.
    fn connect(&self, address: String, reporter: Reporter) -> Option<Box<dyn Link>> {
        let relay = self.relay_to(address.clone());
        Some(Box::new(open_stream(self.dialer(), address, relay, reporter)))
    }
}

/// A connection to the detector on another store.
pub trait Link: Send + Sync {
    /// Returns false once the detector has to be looked up again.
    fn is_open(&self) -> bool;
    /// Never blocks, and may lose the message.
    fn send(&self, detect: Detect);
}

impl Link for mpsc::Sender<DeadlockRequest> {
    fn is_open(&self) -> bool {
        !self.is_closed()
    }

    fn send(&self, detect: Detect) {
        let _lossy = self.try_send(request_of(detect));
    }
}

/// Passes detected deadlocks to this store's scheduler.
#[derive(Clone)]
pub struct Reporter(pub(super) Weak<Shell>);

impl Reporter {
    pub fn report(&self, deadlock: Deadlock) {
        if let Some(shell) = self.0.upgrade() {
            shell.broadcast(|| Event::Deadlock(deadlock.clone()));
        }
    }
}

/// The scheduler's end of the queue.
pub struct DetectSender(mpsc::Sender<Detect>);

impl DetectSender {
    /// Queues a message without blocking. Drops it if the queue is full.
    pub fn send(&self, detect: Detect) {
        let _lossy = self.0.try_send(detect);
    }
}

pub fn queue() -> (DetectSender, mpsc::Receiver<Detect>) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (DetectSender(sender), receiver)
}

/// This store's deadlock detector, which is active while the store leads the region with the first key.
pub struct Deadlocks {
    detectors: Arc<dyn DetectorLocator>,
    /// The wait-for graph, with the region and term in which it was built.
    detector: Mutex<(Option<(RegionId, u64)>, Detector)>,
    /// Locked after `detector`.
    recent: Mutex<VecDeque<(WallTime, Deadlock)>>,
}

impl Deadlocks {
    pub fn new(detectors: Arc<dyn DetectorLocator>) -> Deadlocks {
        Deadlocks {
            detectors,
            detector: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// The latest deadlocks that this store detected, newest first.
    pub fn recent(&self) -> Vec<(WallTime, Deadlock)> {
        self.recent.lock().iter().cloned().collect()
    }

    fn remember(&self, deadlock: &Deadlock) {
        let mut recent = self.recent.lock();
        recent.push_front((runtime::wall(), deadlock.clone()));
        recent.truncate(RECENT_MAX);
    }

    /// Processes a message if this store is the detector. Otherwise returns the message as `Err`.
    pub fn detect(&self, detect: Detect) -> Result<Option<Deadlock>, Detect> {
        let leadership = self.detectors.local_leadership();
        let mut detector = self.detector.lock();
        let (known, detector) = &mut *detector;
        if *known != leadership {
            detector.clear();
            *known = leadership;
        }
        if leadership.is_none() {
            return Err(detect);
        }
        match detect {
            Detect::Wait(wait) => match detector.detect(runtime::now(), &wait) {
                Some(deadlock) if !self.detectors.is_credible(&deadlock) => {
                    // If the cycle is real, another of its waits may be credible when it is resent.
                    detector.add_edge(runtime::now(), &wait);
                    Ok(None)
                }
                found => Ok(found.inspect(|deadlock| self.remember(deadlock))),
            },
            Detect::CleanUpWait(wait) => {
                detector.clean_up_wait(&wait);
                Ok(None)
            }
        }
    }
}

/// Sends waits to the local or remote detector and reports deadlocks to the scheduler, until the shell is dropped.
pub async fn run(deadlocks: Arc<Deadlocks>, mut inbox: mpsc::Receiver<Detect>, reporter: Reporter) {
    let mut link: Option<Box<dyn Link>> = None;
    let mut last_lookup: Option<MonoTime> = None;
    while let Some(detect) = inbox.recv().await {
        match deadlocks.detect(detect) {
            Ok(None) => {}
            Ok(Some(deadlock)) => reporter.report(deadlock),
            Err(detect) => {
                let is_open = link.as_ref().is_some_and(|link| link.is_open());
                if !is_open && last_lookup.is_none_or(|at| runtime::now().since(at) > LOOKUP_INTERVAL) {
                    let address = deadlocks.detectors.leader_address().await;
                    link = address.and_then(|address| deadlocks.detectors.connect(address, reporter.clone()));
                    last_lookup = Some(runtime::now());
                }
                if let Some(link) = &link {
                    link.send(detect);
                }
            }
        }
    }
}

/// Opens a stream to the detector. The sender closes when that store ends the stream.
fn open_stream(
    dialer: Dialer,
    address: String,
    relay: BoxFuture<'static, Option<String>>,
    reporter: Reporter,
) -> mpsc::Sender<DeadlockRequest> {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    tokio::spawn(async move {
        let outcome = async {
            let (relay, failed) = (relay.await, |error| Status::from_error(Box::new(error)));
            let endpoint = dialer
                .endpoint(relay.as_ref().unwrap_or(&address))
                .map_err(failed)?
                .connect_timeout(CONNECT_TIMEOUT)
                .tcp_nodelay(true)
                .http2_keep_alive_interval(CONNECT_TIMEOUT)
                .keep_alive_timeout(CONNECT_TIMEOUT)
                .keep_alive_while_idle(true);
            let lifetime = if relay.is_some() { RELAY_LIFETIME } else { Duration::MAX };
            let requests = ReceiverStream::new(receiver).take_until(tokio::time::sleep(lifetime));
            let mut responses = DeadlockClient::new(dialer.connect(endpoint).await.map_err(failed)?)
                .detect(tls::forwarded_to(relay.is_some().then_some(&address), requests))
                .await?
                .into_inner();
            while let Some(response) = responses.message().await? {
                reporter.report(deadlock_of(response));
            }
            Ok::<_, Status>(())
        };
        if let Err(status) = outcome.await {
            tracing::debug!(address, reason = status.message(), "looking up the deadlock detector again");
        }
    });
    sender
}

fn request_of(detect: Detect) -> DeadlockRequest {
    let (tp, wait) = match detect {
        Detect::Wait(wait) => (DeadlockRequestType::Detect, wait),
        Detect::CleanUpWait(wait) => (DeadlockRequestType::CleanUpWaitFor, wait),
    };
    DeadlockRequest {
        tp: tp.into(),
        entry: Some(wait_entry(wait)),
        ..Default::default()
    }
}

/// Converts a deadlock to its wire form, whose chain omits the wait that closes the cycle.
fn response_of(deadlock: Deadlock) -> DeadlockResponse {
    let mut wait_chain: Vec<WaitForEntry> = deadlock.chain.into_iter().map(wait_entry).collect();
    wait_chain.pop();
    DeadlockResponse {
        entry: Some(wait_entry(deadlock.wait)),
        deadlock_key_hash: deadlock.deadlock_key_hash,
        wait_chain,
        deadlock_key: deadlock.deadlock_key,
    }
}

fn deadlock_of(response: DeadlockResponse) -> Deadlock {
    let wait = wait_of_entry(response.entry.unwrap_or_default());
    let chain = response.wait_chain.into_iter().map(wait_of_entry);
    Deadlock {
        chain: chain.chain([wait.clone()]).collect(),
        wait,
        deadlock_key_hash: response.deadlock_key_hash,
        deadlock_key: response.deadlock_key,
    }
}

/// The gRPC service through which other stores send waits and tools list them.
#[derive(Clone)]
pub struct DeadlockService(pub Arc<super::Txn>);

impl DeadlockService {
    pub fn into_server(self) -> DeadlockServer {
        DeadlockServer::new(self)
    }
}

#[async_trait]
impl Service for DeadlockService {
    async fn get_wait_for_entries(
        &self,
        _request: Request<WaitForEntriesRequest>,
    ) -> Result<Response<WaitForEntriesResponse>, Status> {
        let entries = self.0.waits();
        Ok(Response::new(WaitForEntriesResponse { entries }))
    }

    async fn detect(
        &self,
        request: Request<Streaming<DeadlockRequest>>,
    ) -> Result<Response<BoxStream<DeadlockResponse>>, Status> {
        let responses = responses(self.0.deadlocks().clone(), request.into_inner());
        Ok(Response::new(Box::pin(responses)))
    }
}

/// Responds to each wait that would close a cycle. The stream ends if this store is not the detector.
fn responses(
    deadlocks: Arc<Deadlocks>,
    requests: Streaming<DeadlockRequest>,
) -> impl Stream<Item = Result<DeadlockResponse, Status>> + Send {
    let response = move |request: Result<DeadlockRequest, Status>| -> Result<Option<DeadlockResponse>, Status> {
        let request = request?;
        let kind = request.tp();
        let wait = wait_of_entry(request.entry.unwrap_or_default());
        let detect = match kind {
            DeadlockRequestType::Detect => Detect::Wait(wait),
            DeadlockRequestType::CleanUpWaitFor => Detect::CleanUpWait(wait),
            // Ferrite stores remove each wait individually and never send this.
            DeadlockRequestType::CleanUp => return Ok(None),
        };
        match deadlocks.detect(detect) {
            Ok(found) => Ok(found.map(response_of)),
            Err(_) => Err(Status::failed_precondition("this store is not the deadlock detector")),
        }
    };
    requests
        .map(response)
        .filter_map(|response| async { response.transpose() })
        .scan(false, |ended, response| {
            // End the stream after the first error.
            let before = std::mem::replace(ended, response.is_err());
            std::future::ready((!before).then_some(response))
        })
}

#[cfg(test)]
mod tests {
    use base::Ts;
    use bytes::Bytes;
    use txn::error::WaitFor;

    use super::*;

    const PROTECTED: Ts = Ts(9);

    struct Leadership(Mutex<Option<(RegionId, u64)>>);

    impl DetectorLocator for Leadership {
        fn local_leadership(&self) -> Option<(RegionId, u64)> {
            *self.0.lock()
        }
        fn is_credible(&self, deadlock: &Deadlock) -> bool {
            deadlock.wait.waiter != PROTECTED
        }
        fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
            Box::pin(std::future::ready(None))
        }
    }

    fn wait(waiter: u64, holder: u64) -> WaitFor {
        WaitFor {
            waiter: Ts(waiter),
            holder: Ts(holder),
            key: Bytes::from_static(b"key"),
            key_hash: holder,
            resource_group_tag: Bytes::from_static(b"tag"),
        }
    }

    #[test]
    fn a_detector_clears_its_graph_when_it_loses_leadership() {
        let leadership = Arc::new(Leadership(Mutex::new(Some((RegionId(1), 6)))));
        let deadlocks = Deadlocks::new(leadership.clone());
        assert_eq!(deadlocks.detect(Detect::Wait(wait(1, 2))), Ok(None));
        let cycle = deadlocks.detect(Detect::Wait(wait(2, 1))).expect("leads");
        assert_eq!(cycle.map(|cycle| cycle.chain), Some(vec![wait(1, 2), wait(2, 1)]));
        *leadership.0.lock() = None;
        let returned = Detect::Wait(wait(2, 1));
        assert_eq!(deadlocks.detect(returned.clone()), Err(returned));
        *leadership.0.lock() = Some((RegionId(1), 7));
        assert_eq!(deadlocks.detect(Detect::Wait(wait(2, 1))), Ok(None));
    }

    #[test]
    fn a_cycle_aborts_only_a_waiter_for_which_it_is_credible() {
        let deadlocks = Deadlocks::new(Arc::new(Leadership(Mutex::new(Some((RegionId(1), 6))))));
        for wait in [wait(1, PROTECTED.0), wait(PROTECTED.0, 1)] {
            assert_eq!(deadlocks.detect(Detect::Wait(wait)), Ok(None));
        }
        assert!(deadlocks.detect(Detect::Wait(wait(1, PROTECTED.0))).expect("leads").is_some());
    }

    #[test]
    fn a_deadlock_round_trips_through_the_wire_format() {
        let deadlock = Deadlock {
            wait: wait(3, 1),
            deadlock_key_hash: 7,
            deadlock_key: Bytes::from_static(b"k"),
            chain: vec![wait(1, 2), wait(2, 3), wait(3, 1)],
        };
        assert_eq!(response_of(deadlock.clone()).wait_chain.len(), 2);
        assert_eq!(deadlock_of(response_of(deadlock.clone())), deadlock);
    }
}
