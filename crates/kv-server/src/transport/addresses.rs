//! Resolves store addresses through PD. While PD is unreachable, the last known address is used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::FutureExt;
use parking_lot::Mutex;

use crate::pd_client::{Error, PdLink};
use crate::transport::{OldStores, Resolve};

/// The PD timeouts for a store's first lookup and for later ones. The second is short, because regions must be able to elect a
/// leader without PD.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// An [old store](OldStores) has no address.
pub fn resolve(link: Arc<dyn PdLink>, old_stores: OldStores) -> Resolve {
    let known = Arc::new(Mutex::new(BTreeMap::<StoreId, String>::new()));
    Arc::new(move |store| {
        let (link, known, old_stores) = (link.clone(), known.clone(), old_stores.clone());
        async move {
            let last = known.lock().get(&store).cloned();
            let timeout = if last.is_some() {
                REFRESH_TIMEOUT
            } else {
                FIRST_LOOKUP_TIMEOUT
            };
            // This runs only before connecting, and the cached address may be why the last connection failed.
            link.forget_store(store);
            match (link.store(store, MonoTime::now() + timeout).await, last) {
                (Ok(found), last) if !pd::stores::has_address(&found) => {
                    last.ok_or_else(|| "the store has not started since the cluster moved".to_owned())
                }
                (Ok(found), _) => {
                    if let Err(error) = old_stores.check(&found) {
                        known.lock().remove(&store);
                        return Err(error.to_string());
                    }
                    known.lock().insert(store, found.address.clone());
                    Ok(found.address)
                }
                // A stale address is safe: another store that now has it rejects messages that are not addressed to it.
                (Err(Error::Unreachable { .. }), Some(last)) => Ok(last),
                (Err(error), _) => Err(error.to_string()),
            }
        }
        .boxed()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pd_client::StorePd;
    use test_pd::{TestPd, must_bootstrap, store};

    /// A broken connection between stores must recover without waiting for PD.
    #[tokio::test]
    async fn last_known_address_is_used_while_pd_is_unreachable() {
        let pd = TestPd::start().await;
        must_bootstrap(&mut pd.client().await).await;
        let (endpoints, deadline) = ([pd.address.to_string()], MonoTime::now() + FIRST_LOOKUP_TIMEOUT);
        let link = StorePd::connect(&endpoints, &tls::Dialer::plain(), Arc::new(|_| {}), deadline).await;
        let link = Arc::new(link.expect("it listens"));
        let upgraded = proto::metapb::Store {
            labels: vec![pd::upgrade::store_level_label()],
            ..store(1)
        };
        link.put_store(upgraded, deadline).await.expect("it registers");
        let resolve = resolve(link, OldStores::default());
        assert_eq!(resolve(StoreId(1)).await, Ok(store(1).address));
        let _dir = pd.stop().await;
        assert_eq!(resolve(StoreId(1)).await, Ok(store(1).address));
    }
}
