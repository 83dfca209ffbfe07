//! Lets the backup service find other stores.

use std::sync::Arc;

use backup::store::StoreAddress;

use crate::pd_client::{PdLink, deadline};

pub fn store_address(link: Arc<dyn PdLink>) -> StoreAddress {
    Box::new(move |id| {
        let link = link.clone();
        Box::pin(async move {
            let found = link.store(id, deadline()).await;
            found
                .map(|store| store.address)
                .map_err(|error| base::log::chain(&error).to_string())
        })
    })
}
