//! Connections to stores, by store id.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::future::Either;
use parking_lot::Mutex;
use proto::metapb;
use proto::tikvpb::tikv_client::TikvClient;
use tls::Dialer;
use tonic::Status;
use tonic::transport::Channel;

use crate::batch::{BATCH_BYTES_MAX, BatchStream};
use crate::call::Call;
use crate::error::PdError;
use crate::pd::Pd;
use crate::request::{Effect, Request};
use crate::{ClientOptions, Error, net};

/// Connections to one store at the address that PD told.
pub(crate) struct Store {
    pub address: String,
    pub is_ferrite: bool,
    lines: Vec<Line>,
    /// Turns taken so far by reads, and by writes: see [`Store::line`].
    turns: [AtomicUsize; 2],
    batched: bool,
    made: MonoTime,
    /// When it answered last, as a [`MonoTime`].
    answered: AtomicU64,
}

/// Calls may have less time than a new connection takes.
const CONNECTS_WITHIN: Duration = Duration::from_millis(700);

const TURN_BYTES: usize = 256 << 10;

/// One connection, with its stream of batched requests once there was one.
struct Line {
    client: TikvClient<Channel>,
    batch: Mutex<Option<Arc<BatchStream>>>,
}

impl Store {
    fn new(meta: metapb::Store, options: &ClientOptions, dialer: &Dialer) -> Result<Store, Error> {
        let address = meta.address;
        let line = |_| {
            let client = TikvClient::new(net::to_store(dialer, &address)?).max_decoding_message_size(options.answer_bytes_max);
            Ok(Line {
                client: client.max_encoding_message_size(usize::MAX),
                batch: Mutex::default(),
            })
        };
        let lines = (0..options.connections.max(1)).map(line).collect::<Result<_, Error>>()?;
        Ok(Store {
            address,
            is_ferrite: meta.labels.iter().any(|label| label.key == proto::API_LABEL),
            lines,
            turns: Default::default(),
            batched: options.batch_commands,
            made: MonoTime::now(),
            answered: AtomicU64::new(0),
        })
    }

    pub fn on_answer(&self) {
        self.answered.store(MonoTime::now().0, Ordering::Relaxed);
    }

    /// Whether a request that left then, and came to no answer, is a reason to ask where the store is: nobody had an answer since, and there was
    /// time to connect.
    pub fn is_silent(&self, since: MonoTime) -> bool {
        self.answered.load(Ordering::Relaxed) <= since.0 && MonoTime::now().since(self.made) >= CONNECTS_WITHIN
    }

    /// Connections take turns. Batched writes that follow each other keep to one for [`TURN_BYTES`]: they leave in one message then, and their
    /// answers, which are small and ready at the same time, come in one. What reads bring is not known before.
    fn line(&self, effect: Effect, bytes: usize) -> &Line {
        let turn = match self.batched && effect != Effect::Read {
            true => self.turns[1].fetch_add(bytes.min(TURN_BYTES), Ordering::Relaxed) / TURN_BYTES,
            false => self.turns[0].fetch_add(1, Ordering::Relaxed),
        };
        &self.lines[turn % self.lines.len()]
    }

    /// One try of a request, without deadline. Mostly it joins others, and is on its way before this returns: what is awaited then does not hold
    /// it. `alone`, as a large one always, goes one that may have ended a stream for all others: it hears so itself then.
    pub fn send<R: Request>(&self, request: R, alone: bool) -> impl Future<Output = Result<R::Answer, Status>> + Send + use<R> {
        let bytes = request.encoded_len();
        let line = self.line(request.effect(), bytes);
        let command = match self.batched && !alone && bytes <= BATCH_BYTES_MAX {
            true => request.into_command(),
            false => Err(request),
        };
        // Boxed, here and in `route`, as what is rarely awaited: each call is as large as the largest of what it may await, and is moved.
        let answer = match command {
            Ok(command) => Either::Left(line.batch().call(command, bytes)),
            Err(unary) => {
                let client = match unary.effect() {
                    Effect::Read => line.client.clone(),
                    // Is done when its answer comes, which therefore is taken whatever its size.
                    _ => line.client.clone().max_decoding_message_size(usize::MAX),
                };
                Either::Right(Box::pin(unary.send(client)))
            }
        };
        async move {
            match answer {
                Either::Left(answer) => {
                    R::from_command(answer.await?).ok_or_else(|| Status::internal("an unexpected response type"))
                }
                Either::Right(answer) => answer.await,
            }
        }
    }
}

impl Line {
    fn batch(&self) -> Arc<BatchStream> {
        let mut held = self.batch.lock();
        match &*held {
            Some(stream) if !stream.is_over() => stream.clone(),
            _ => held.insert(Arc::new(BatchStream::open(self.client.clone()))).clone(),
        }
    }
}

/// Whether PD says that there is no such store, or no more.
pub(crate) fn is_removed(error: &Error) -> bool {
    matches!(error, Error::Pd { kind, .. } if *kind == PdError::NotFound)
}

/// Time for the placement driver to say what it knows newer of what is known already.
pub(crate) const PD_PATIENCE: Duration = Duration::from_millis(500);

/// All stores that were asked so far.
pub(crate) struct Stores {
    pd: Pd,
    options: Arc<ClientOptions>,
    known: Mutex<BTreeMap<StoreId, Known>>,
}

struct Known {
    store: Arc<Store>,
    /// It may have another address by now.
    in_doubt: bool,
}

impl From<Arc<Store>> for Known {
    fn from(store: Arc<Store>) -> Known {
        Known { store, in_doubt: false }
    }
}

impl Stores {
    pub fn new(pd: Pd, options: Arc<ClientOptions>) -> Stores {
        Stores {
            pd,
            options,
            known: Mutex::default(),
        }
    }

    /// Errors with [`PdError::NotFound`] if PD does not know the store, or as one that was removed.
    pub async fn get(&self, call: &mut Call, id: StoreId) -> Result<Arc<Store>, Error> {
        let doubted = match self.known.lock().get_mut(&id) {
            // One caller asks for all; the others go on with what is known.
            Some(known) if known.in_doubt => {
                known.in_doubt = false;
                Some(known.store.clone())
            }
            Some(known) => return Ok(known.store.clone()),
            None => None,
        };
        let Some(doubted) = doubted else {
            let store = Box::pin(self.look_up(call, id)).await?;
            return Ok(self.known.lock().entry(id).or_insert(store.into()).store.clone());
        };
        let patience = PD_PATIENCE.min(call.left() / 2);
        let told = tokio::time::timeout(patience, Box::pin(self.look_up(call, id))).await;
        let mut known = self.known.lock();
        match told {
            Ok(Ok(store)) => {
                known.insert(id, store.clone().into());
                Ok(store)
            }
            Ok(Err(error)) if is_removed(&error) => {
                known.remove(&id);
                Err(error)
            }
            // The placement driver may be away, and the store where it was.
            Ok(Err(_)) | Err(_) => Ok(doubted),
        }
    }

    async fn look_up(&self, call: &mut Call, id: StoreId) -> Result<Arc<Store>, Error> {
        let (meta, _) = self.pd.store_within(call, id).await?;
        if meta.state() == metapb::StoreState::Tombstone {
            return Err(Error::Pd {
                kind: PdError::NotFound,
                message: format!("store {id} was removed"),
            });
        }
        Store::new(meta, &self.options, self.pd.dialer()).map(Arc::new)
    }

    /// False also of a store that was never asked.
    pub fn is_ferrite(&self, id: StoreId) -> bool {
        self.known.lock().get(&id).is_some_and(|known| known.store.is_ferrite)
    }

    /// Lets PD be asked again for a store that does not answer, or not as it should. If PD does not know, it stays as it is.
    pub fn doubt(&self, id: StoreId, store: &Arc<Store>) {
        if let Some(known) = self.known.lock().get_mut(&id) {
            known.in_doubt |= Arc::ptr_eq(&known.store, store);
        }
    }
}
