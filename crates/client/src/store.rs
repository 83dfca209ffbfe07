//! Connections to stores, by store id.

mod side_lane;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{MonoTime, StoreId, runtime};
use futures::future::{BoxFuture, Either};
use parking_lot::Mutex;
use proto::metapb;
use proto::tikvpb::tikv_client::TikvClient;
use tls::{Channel, Dialer};
use tonic::Status;

use self::side_lane::SideLane;
use crate::batch::{BATCH_BYTES_MAX, BatchStream};
use crate::call::{Call, Lane};
use crate::error::{PdError, with_entry_advice};
use crate::pd::Pd;
use crate::progress::{Flow, LARGE_BYTES, Progress};
use crate::relay::{CHECK_INTERVAL, Path, probe};
use crate::request::{Effect, Request};
use crate::{ClientOptions, Error, net, simulator};

/// The connections to one store, at the address reported by PD.
pub(crate) struct Store {
    id: StoreId,
    pub address: String,
    pub is_ferrite: bool,
    /// `None` in the simulator.
    lanes: Option<Lanes>,
    /// The round-robin counters for reads and for writes; see [`Store::connection`].
    turns: [AtomicUsize; 2],
    batched: bool,
    /// The entry port through which the connections go.
    pub entry: Option<String>,
    /// The store through which they go.
    relay: Option<String>,
    made: MonoTime,
    /// The time of the last response, as a [`MonoTime`].
    answered: AtomicU64,
}

/// The time that a new connection may need. A call's deadline can be shorter.
const CONNECTS_WITHIN: Duration = Duration::from_millis(700);

/// How long a relay is used before the direct path is tried again.
const RELAY_LIFETIME: Duration = Duration::from_secs(10);

const TURN_BYTES: usize = 256 << 10;

/// The connections to a store, by their use. A connection sends in order, so a large message delays all that follow it.
struct Lanes {
    ordinary: Vec<Connection>,
    /// For large requests.
    bulk: OnceLock<SideLane>,
    /// For what keeps a lock alive, which must not wait behind a download either.
    urgent: OnceLock<SideLane>,
    /// For the waiters of locks, which must not fill the limits of the connection that carries a release.
    waiting: OnceLock<SideLane>,
    connect: Box<dyn Fn() -> Result<Connection, Error> + Send + Sync>,
}

impl Lanes {
    /// Returns the lane of a request, unless it is the ordinary one.
    fn side(&self, bytes: usize, lane: Lane) -> Option<&SideLane> {
        let (lane, count) = match lane {
            Lane::Urgent => (&self.urgent, 1),
            Lane::Waiting => (&self.waiting, 1),
            Lane::Ordinary if bytes < LARGE_BYTES => return None,
            Lane::Ordinary => (&self.bulk, self.ordinary.len()),
        };
        let connect = |_| (self.connect)().expect("the address was valid for the first connection");
        Some(lane.get_or_init(|| SideLane::open((0..count).map(connect).collect())))
    }
}

/// One connection and its lazily opened batch stream.
struct Connection {
    client: TikvClient<Channel>,
    /// The address of the store, if `client` is connected to a relay.
    target: Option<Arc<str>>,
    batch: Mutex<Option<Arc<BatchStream>>>,
    flow: Flow,
}

impl Store {
    fn new(meta: metapb::Store, relay: Option<String>, options: &ClientOptions, dialer: &Dialer) -> Result<Store, Error> {
        let (address, entry) = (meta.address, dialer.entry());
        let (dialer, bytes_max) = (dialer.with_entry(entry.as_deref()), options.answer_bytes_max);
        let (dialed, target) = (
            relay.as_ref().unwrap_or(&address).clone(),
            relay.is_some().then(|| Arc::from(address.as_str())),
        );
        let connect = move || {
            let flow = Flow::default();
            let channel = net::to_store(&dialer, &dialed, flow.traffic.clone())?;
            let client = TikvClient::new(channel).max_decoding_message_size(bytes_max);
            Ok(Connection {
                client: client.max_encoding_message_size(usize::MAX),
                target: target.clone(),
                batch: Mutex::default(),
                flow,
            })
        };
        let lanes = Some(Lanes {
            ordinary: (0..options.connections.max(1))
                .map(|_| connect())
                .collect::<Result<_, Error>>()?,
            bulk: OnceLock::new(),
            urgent: OnceLock::new(),
            waiting: OnceLock::new(),
            connect: Box::new(connect),
        });
        Ok(Store {
            id: StoreId(meta.id),
            address,
            is_ferrite: meta.labels.iter().any(|label| label.key == proto::API_LABEL),
            lanes,
            turns: Default::default(),
            batched: options.batch_commands,
            entry,
            relay,
            made: runtime::now(),
            answered: AtomicU64::new(0),
        })
    }

    /// Creates a store of the simulator, which needs no connections.
    fn simulated(id: StoreId) -> Store {
        Store {
            id,
            address: format!("store {id}"),
            is_ferrite: true,
            lanes: None,
            turns: Default::default(),
            batched: true,
            entry: None,
            relay: None,
            made: runtime::now(),
            answered: AtomicU64::new(0),
        }
    }

    pub fn on_response(&self) {
        self.answered.store(runtime::now().0, Ordering::Relaxed);
    }

    /// Returns true if the store has sent no response after `since`, although there was time to connect. Its address should then
    /// be reloaded.
    pub fn is_unresponsive(&self, since: MonoTime) -> bool {
        self.answered.load(Ordering::Relaxed) <= since.0 && runtime::now().since(self.made) >= CONNECTS_WITHIN
    }

    /// Wraps the failure of a call to this store.
    pub fn error(&self, mut status: Status) -> Error {
        if self.entry.is_none() {
            status = with_entry_advice(status, self.answered.load(Ordering::Relaxed) != 0);
        }
        Error::rpc(&self.address, status)
    }

    /// Returns what to await before [`Store::send`], if the request's connection is still being opened.
    pub fn opening(&self, bytes: usize, call: &Call) -> Option<BoxFuture<'static, ()>> {
        self.lanes.as_ref()?.side(bytes, call.lane)?.opening(call.left() / 2)
    }

    /// Picks a connection round-robin. Consecutive batched writes stay on one connection for [`TURN_BYTES`], so that they share a
    /// message, as do their small responses. Reads always rotate, because their response size is unknown.
    fn connection(&self, effect: Effect, bytes: usize, lane: Lane) -> &Connection {
        let lanes = self.lanes.as_ref().expect("only the simulator's stores have no connections");
        let side = lanes.side(bytes, lane).and_then(SideLane::connections);
        let lane = side.unwrap_or(&lanes.ordinary);
        let turn = if self.batched && effect != Effect::Read {
            self.turns[1].fetch_add(bytes.min(TURN_BYTES), Ordering::Relaxed) / TURN_BYTES
        } else {
            self.turns[0].fetch_add(1, Ordering::Relaxed)
        };
        &lane[turn % lane.len()]
    }

    /// Sends a request of this size once, without a deadline. A batched request is normally queued before this returns, so the future does not
    /// hold it.
    ///
    /// A large request uses a unary RPC. So does one with `alone` set: it may have ended a batch stream, and then receives its
    /// own error. A waiter never does, because a connection has too few streams for them.
    pub fn send<R: Request>(
        &self,
        request: R,
        bytes: usize,
        alone: bool,
        lane: Lane,
    ) -> (
        impl Future<Output = Result<R::Response, Status>> + Send + use<R>,
        Option<Progress<'_>>,
    ) {
        let mut progress = None;
        // Rare paths are boxed here and in `route`, because a future is as large as its largest branch and is moved often.
        let response = if let Some(simulator) = simulator::current() {
            Either::Right(send_simulated(&*simulator, self.id, request))
        } else {
            let connection = self.connection(request.effect(), bytes, lane);
            let command = if lane == Lane::Waiting || (self.batched && !alone && bytes <= BATCH_BYTES_MAX) {
                request.into_command()
            } else {
                Err(request)
            };
            progress = Some(connection.flow.on_send(bytes, command.is_err()));
            match command {
                Ok(command) => Either::Left(connection.batch().call(command, bytes)),
                Err(unary) => Either::Right(connection.send_unary(unary)),
            }
        };
        let response = async move {
            match response {
                Either::Left(response) => response_of::<R>(response.await?),
                Either::Right(response) => response.await,
            }
        };
        (response, progress)
    }
}

type Sending<T> = BoxFuture<'static, Result<T, Status>>;

fn send_simulated<R: Request>(simulator: &dyn simulator::Simulator, store: StoreId, request: R) -> Sending<R::Response> {
    let command = request.into_command().ok();
    let response = simulator.send(store, command.expect("the simulator runs only requests that can be batched"));
    Box::pin(async move { response_of::<R>(response.await?) })
}

fn response_of<R: Request>(response: simulator::StoreResponse) -> Result<R::Response, Status> {
    R::from_command(response).ok_or_else(|| Status::internal("an unexpected response type"))
}

impl Connection {
    fn send_unary<R: Request>(&self, request: R) -> Sending<R::Response> {
        let client = match request.effect() {
            Effect::Read => self.client.clone(),
            // The write is already applied when its response arrives, so accept a response of any size.
            _ => self.client.clone().max_decoding_message_size(usize::MAX),
        };
        Box::pin(request.send(client, self.target.clone()))
    }

    fn batch(&self) -> Arc<BatchStream> {
        let mut held = self.batch.lock();
        match &*held {
            Some(stream) if !stream.is_over() => stream.clone(),
            _ => held
                .insert(Arc::new(BatchStream::open(self.client.clone(), self.target.clone())))
                .clone(),
        }
    }
}

/// Returns true if PD reports that the store is unknown or removed.
pub(crate) fn is_removed(error: &Error) -> bool {
    matches!(error, Error::Pd { kind, .. } if *kind == PdError::NotFound)
}

/// The timeout for refreshing a cached entry from PD.
pub(crate) const PD_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The cache of store connections.
pub(crate) struct Stores {
    pd: Pd,
    options: Arc<ClientOptions>,
    known: Arc<Mutex<BTreeMap<StoreId, Known>>>,
    /// When the path to each store was last checked. Locked after `known`.
    checked: Mutex<BTreeMap<StoreId, MonoTime>>,
}

struct Known {
    store: Arc<Store>,
    /// True if the address must be reloaded.
    in_doubt: bool,
    /// True once the client has left the entry port through which the store's connections go.
    is_left_behind: bool,
}

impl From<Arc<Store>> for Known {
    fn from(store: Arc<Store>) -> Known {
        Known {
            store,
            in_doubt: false,
            is_left_behind: false,
        }
    }
}

impl Known {
    /// Returns true for the one caller that must reload the store. The others keep using the cached one.
    ///
    /// The stores follow PD's connection to another entry port. If the old one hangs, each would otherwise time out on its own.
    fn take_doubt(&mut self, dialer: &Dialer) -> bool {
        let has_left = !self.is_left_behind && self.store.entry.is_some() && self.store.entry != dialer.entry();
        self.is_left_behind |= has_left;
        std::mem::take(&mut self.in_doubt) || has_left
    }
}

impl Stores {
    pub fn new(pd: Pd, options: Arc<ClientOptions>) -> Stores {
        Stores {
            pd,
            options,
            known: Arc::default(),
            checked: Mutex::default(),
        }
    }

    /// Returns a store's connections, or `None` if it has no address yet. Fails with [`PdError::NotFound`] if the store is
    /// unknown or removed.
    pub async fn get(&self, call: &mut Call, id: StoreId) -> Result<Option<Arc<Store>>, Error> {
        let doubted = match self.known.lock().get_mut(&id) {
            Some(known) => {
                if known.store.relay.is_some() {
                    self.maybe_check_path(&known.store, RELAY_LIFETIME);
                }
                if !known.take_doubt(self.pd.dialer()) {
                    return Ok(Some(known.store.clone()));
                }
                Some(known.store.clone())
            }
            None => None,
        };
        let Some(doubted) = doubted else {
            let store = Box::pin(self.look_up(call, id)).await?;
            return Ok(store.map(|store| self.known.lock().entry(id).or_insert(store.into()).store.clone()));
        };
        let timeout = PD_REFRESH_TIMEOUT.min(call.left() / 2);
        let reply = runtime::timeout(timeout, Box::pin(self.look_up(call, id))).await;
        let mut known = self.known.lock();
        match reply {
            Ok(Ok(Some(store))) => {
                known.insert(id, store.clone().into());
                Ok(Some(store))
            }
            Ok(Ok(None)) => {
                known.remove(&id);
                Ok(None)
            }
            Ok(Err(error)) if is_removed(&error) => {
                known.remove(&id);
                Err(error)
            }
            // PD may be down while the store is still at its old address.
            Ok(Err(_)) | Err(_) => Ok(Some(doubted)),
        }
    }

    async fn look_up(&self, call: &mut Call, id: StoreId) -> Result<Option<Arc<Store>>, Error> {
        if simulator::current().is_some() {
            return Ok(Some(Arc::new(Store::simulated(id))));
        }
        let (meta, _) = self.pd.store_within(call, id).await?;
        if meta.state() == metapb::StoreState::Tombstone {
            return Err(Error::Pd {
                kind: PdError::NotFound,
                message: format!("store {id} was removed"),
            });
        }
        if meta.address.is_empty() {
            return Ok(None);
        }
        let relay = self.known.lock().get(&id).and_then(|known| known.store.relay.clone());
        Ok(Some(Arc::new(Store::new(meta, relay, &self.options, self.pd.dialer())?)))
    }

    /// Looks for a better path to `store` in the background, unless that was done within `interval`.
    fn maybe_check_path(&self, store: &Store, interval: Duration) {
        let (id, now, mut checked) = (store.id, runtime::now(), self.checked.lock());
        if checked.get(&id).is_some_and(|last| now.since(*last) < interval) {
            return;
        }
        checked.insert(id, now);
        let (pd, options, known, relay) = (self.pd.clone(), self.options.clone(), self.known.clone(), store.relay.clone());
        runtime::Spawner::current().spawn(async move {
            let stores = pd.stores(true).await.ok()?;
            let meta = stores.iter().find(|store| store.id == id.0)?.clone();
            let target = meta.address.clone();
            let path = Path { target, relay };
            // A store that is down gets the direct path, whose errors show that a request was not sent.
            let relay = probe::check_store(pd.dialer(), &path, stores)
                .await
                .and_then(|found| found.relay);
            if relay != path.relay {
                let store = Store::new(meta, relay, &options, pd.dialer()).ok()?;
                known.lock().insert(id, Arc::new(store).into());
            }
            Some(())
        });
    }

    /// Returns true if the store is cached and runs Ferrite.
    pub fn is_ferrite(&self, id: StoreId) -> bool {
        self.known.lock().get(&id).is_some_and(|known| known.store.is_ferrite)
    }

    /// Marks a store's address for reloading after a failure. The address stays if PD does not respond.
    pub fn mark_stale(&self, id: StoreId, store: &Arc<Store>) {
        if self.pd.allows_store_relays() {
            self.maybe_check_path(store, CHECK_INTERVAL);
        }
        if let Some(known) = self.known.lock().get_mut(&id) {
            known.in_doubt |= Arc::ptr_eq(&known.store, store);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_is_reloaded_once_after_the_client_has_left_its_entry_port() {
        let dialer = Dialer::new(None).unwrap().with_entry(Some("127.0.0.1:1"));
        let meta = metapb::Store {
            address: "127.0.0.1:3".into(),
            ..Default::default()
        };
        let mut known = Known::from(Arc::new(Store::new(meta, None, &ClientOptions::default(), &dialer).unwrap()));
        assert!(!known.take_doubt(&dialer));

        dialer.set_entry(Some("127.0.0.1:2"));
        assert!(known.take_doubt(&dialer));
        assert!(!known.take_doubt(&dialer));
    }
}
