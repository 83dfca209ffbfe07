//! [`Links`]: the connections that one client connection has to the nodes.
//!
//! Clients share none. One that stops reading therefore blocks no other, and PD can tell raw clients from transactional ones by
//! their connection, as it does without an entry port.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::node::{Failure, Node, Sender};

/// Locked while it connects, so that concurrent requests share the connection.
type Link = Arc<tokio::sync::Mutex<Option<Sender>>>;

/// Keyed by address.
#[derive(Default)]
pub struct Links(Mutex<BTreeMap<String, Link>>);

impl Links {
    /// Returns the connection to `node`, and opens it if necessary.
    pub async fn get(&self, node: &Arc<Node>) -> Result<Sender, Failure> {
        let link = self.link(&node.address);
        let mut link = link.lock().await;
        if let Some(sender) = link.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        *link = None;
        // Boxed, because it is rare and would enlarge the future of every request.
        let sender = Box::pin(node.connect()).await?;
        *link = Some(sender.clone());
        Ok(sender)
    }

    fn link(&self, address: &str) -> Link {
        let mut links = self.0.lock();
        match links.get(address) {
            Some(link) => link.clone(),
            None => links.entry(address.to_owned()).or_default().clone(),
        }
    }
}
