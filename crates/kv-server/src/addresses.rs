//! Where other stores are dialled: where the placement driver says, and where they were last while it says nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::FutureExt;
use parking_lot::Mutex;

use crate::pd_client::{Error, PdLink};
use crate::transport::Resolve;

/// Time for the placement driver to tell of a store that was never dialled, and of one that was. Regions must not need it to have a leader.
const PATIENCE_FIRST: Duration = Duration::from_secs(10);
const PATIENCE: Duration = Duration::from_secs(1);

pub fn resolve(link: Arc<dyn PdLink>) -> Resolve {
    let known = Arc::new(Mutex::new(BTreeMap::<StoreId, String>::new()));
    Arc::new(move |store| {
        let (link, known) = (link.clone(), known.clone());
        async move {
            let last = known.lock().get(&store).cloned();
            let patience = if last.is_some() { PATIENCE } else { PATIENCE_FIRST };
            // Asked only to connect, and what was known may be why the last connection failed.
            link.forget_store(store);
            match (link.store(store, MonoTime::now() + patience).await, last) {
                (Ok(told), last) if told.address == pd::stores::UNKNOWN_ADDRESS => {
                    last.ok_or_else(|| "the store has not started since the cluster moved".to_owned())
                }
                (Ok(told), _) => {
                    known.lock().insert(store, told.address.clone());
                    Ok(told.address)
                }
                // Whoever else is there by now refuses what is not for it.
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

    /// Found by reading: no connection between stores that broke came back before the placement driver did.
    #[tokio::test]
    async fn a_store_is_dialled_where_it_was_while_the_placement_driver_is_away() {
        let pd = TestPd::start().await;
        must_bootstrap(&mut pd.client().await).await;
        let (endpoints, deadline) = ([pd.address.to_string()], MonoTime::now() + PATIENCE_FIRST);
        let link = StorePd::connect(&endpoints, &tls::Dialer::plain(), Arc::new(|_| {}), deadline).await;
        let resolve = resolve(Arc::new(link.expect("it listens")));
        assert_eq!(resolve(StoreId(1)).await, Ok(store(1).address));
        let _dir = pd.stop().await;
        assert_eq!(resolve(StoreId(1)).await, Ok(store(1).address));
    }
}
