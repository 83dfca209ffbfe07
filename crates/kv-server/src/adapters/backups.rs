//! Lets the backup service find other stores.

use std::sync::Arc;

use backup::store::StoreAddress;

use crate::pd_client::{PdLink, deadline, peers};

pub fn store_address(link: Arc<dyn PdLink>) -> StoreAddress {
    Box::new(move |id| {
        let link = link.clone();
        Box::pin(async move { peers::address(&*link, id, deadline()).await })
    })
}
