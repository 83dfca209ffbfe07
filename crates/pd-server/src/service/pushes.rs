//! Routes each operator that PD pushes to the heartbeat streams of the store that leads its region.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use base::StoreId;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use pd::{Dispatch, Handle};
use tokio::sync::{broadcast, oneshot};
use tokio_stream::wrappers::BroadcastStream;

/// The most operators queued for one store. Beyond that, the oldest are dropped, and PD repeats them.
const QUEUED_MAX: usize = 256;

/// The channel of each store with an open stream. A store has two streams if PD has not noticed yet that the older one broke.
#[derive(Clone, Default)]
pub(super) struct Pushes(Arc<Mutex<BTreeMap<StoreId, broadcast::Sender<Dispatch>>>>);

impl Pushes {
    pub fn listen(handle: &Handle) -> Pushes {
        let pushes = Pushes::default();
        let listener = Arc::downgrade(&pushes.0);
        handle.on_pushed_operators(Box::new(move |dispatch| {
            let Some(channels) = listener.upgrade() else { return false };
            if let Some(channel) = channels.lock().get(&StoreId(dispatch.leader.store_id)) {
                // A store without a stream reports all its regions when it opens one.
                drop(channel.send(dispatch.clone()));
            }
            true
        }));
        pushes
    }

    /// Returns the operators for a new heartbeat stream. Only heartbeats name the stream's store, so the operators begin with the
    /// first call of the returned function.
    pub fn open(
        &self,
    ) -> (
        impl FnMut(StoreId) + Send + use<>,
        impl Stream<Item = Dispatch> + Send + use<>,
    ) {
        let (sender, receiver) = oneshot::channel::<BroadcastStream<Dispatch>>();
        let (pushes, mut sender) = (self.clone(), Some(sender));
        let set_store = move |store: StoreId| {
            if let Some(sender) = sender.take() {
                drop(sender.send(pushes.subscribe(store)));
            }
        };
        let subscription = stream::once(receiver).filter_map(|received| ready(received.ok()));
        (set_store, subscription.flatten().filter_map(|pushed| ready(pushed.ok())))
    }

    fn subscribe(&self, store: StoreId) -> BroadcastStream<Dispatch> {
        let mut channels = self.0.lock();
        channels.retain(|_, channel| channel.receiver_count() > 0);
        let channel = channels.entry(store).or_insert_with(|| broadcast::Sender::new(QUEUED_MAX));
        BroadcastStream::new(channel.subscribe())
    }
}
