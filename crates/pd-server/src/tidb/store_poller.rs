//! Asks the stores for their resolved timestamps, on behalf of all clients.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use futures::future::join_all;
use proto::kvrpcpb::StoreSafeTsRequest;
use proto::metapb::Store;
use proto::tikvpb::tikv_client::TikvClient;
use tls::Dialer;
use tokio::sync::Mutex;
use tonic::transport::Channel;

/// How long the results are reused.
const PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);

pub struct StorePoller {
    dialer: Dialer,
    /// Held during a poll, which concurrent requests then share.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_poll: MonoTime,
    stores: BTreeMap<u64, Polled>,
}

#[derive(Clone, Default)]
struct Polled {
    channel: Option<Channel>,
    resolved_ts: u64,
}

impl StorePoller {
    pub fn new(dialer: Dialer) -> StorePoller {
        let state = Mutex::default();
        StorePoller { dialer, state }
    }

    /// The resolved timestamps by store id. A store that does not respond keeps its last one.
    pub async fn poll(&self, stores: Vec<&Store>) -> BTreeMap<u64, u64> {
        let mut state = self.state.lock().await;
        if MonoTime::now() >= state.next_poll {
            let polls = stores
                .iter()
                .map(|store| self.poll_one(store, state.stores.get(&store.id).cloned().unwrap_or_default()));
            state.stores = join_all(polls).await.into_iter().collect();
            state.next_poll = MonoTime::now() + PAUSE;
        }
        state.stores.iter().map(|(id, polled)| (*id, polled.resolved_ts)).collect()
    }

    async fn poll_one(&self, store: &Store, mut polled: Polled) -> (u64, Polled) {
        let connect = || Some(self.dialer.connect_lazy(self.dialer.endpoint(&store.address).ok()?));
        // A channel that fails is dropped, because the store may return at another address.
        if let Some(channel) = polled.channel.take().or_else(connect) {
            let mut client = TikvClient::new(channel.clone());
            let request = client.get_store_safe_ts(StoreSafeTsRequest::default());
            if let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, request).await {
                polled.resolved_ts = polled.resolved_ts.max(response.into_inner().safe_ts);
                polled.channel = Some(channel);
            }
        }
        (store.id, polled)
    }
}
