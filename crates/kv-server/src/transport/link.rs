//! The link to one other store: one connection for [control messages](is_control), and one for data.
//!
//! A large entry can take seconds on a slow network. Heartbeats that waited behind it would cost every region of the store its
//! leader. Both connections speak the same protocol, so the receiver need not tell them apart.
//!
//! The two are opened and closed together. Otherwise heartbeats could keep a leader in office whose entries reach nobody.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use proto::ferrite_raft::RaftMessage;
use raftstore::message::is_control;
use tracing::{debug, info, warn};

use super::queue::Queue;
use super::{Network, metrics};

/// The bounds of the exponential backoff between connection attempts. The maximum limits how long a restarted store waits.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(800);
/// The pause after the data of two connections in a row has timed out. The network then passes only small packets, as with a
/// wrong MTU. This silence lets the other stores elect new leaders.
const STALLED_PAUSE: Duration = Duration::from_secs(3);

pub struct Link {
    control: Queue,
    data: Queue,
}

/// The queues of a link that have new messages.
#[derive(Default)]
pub struct Pushed {
    control: bool,
    data: bool,
}

impl Link {
    pub fn new(messages_max: usize) -> Link {
        Link {
            control: Queue::new(messages_max),
            data: Queue::new(messages_max),
        }
    }

    /// Sets this link's share of the memory budget for entries.
    pub fn set_share(&self, bytes: usize) {
        self.data.set_share(bytes);
    }

    /// Queues a message for [`Link::send`].
    pub fn push(&self, message: RaftMessage, pushed: &mut Pushed) {
        if is_control(&message) {
            pushed.control = true;
            self.control.push(message);
        } else {
            pushed.data = true;
            self.data.push(message);
        }
    }

    /// Writes what it can without blocking. [`run`] sends the rest.
    pub fn send(&self, pushed: &Pushed) {
        if pushed.control {
            self.control.send();
        }
        if pushed.data {
            self.data.send();
        }
    }

    fn clear(&self) {
        self.control.clear();
        self.data.clear();
    }
}

/// Maintains the connections to `store` until the transport stops. Connects only when a message is queued.
pub async fn run(network: Network, store: StoreId, link: Arc<Link>) {
    let stop = network.0.stop.clone();
    let keep = async {
        let (mut backoff, mut has_logged, mut has_stalled) = (BACKOFF_MIN, false, false);
        loop {
            tokio::select! {
                () = link.control.wait_for_message() => {}
                () = link.data.wait_for_message() => {}
            }
            let began = MonoTime::now();
            let outcome = connect_and_send(&network, store, &link).await;
            link.clear();
            let had_stalled = has_stalled;
            has_stalled = outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
            // Warn only about the first of consecutive failures.
            match outcome {
                Err(error) if !has_logged => warn!(store_id = store.0, %error, "connection to store failed"),
                outcome => debug!(store_id = store.0, ?outcome, "connection to store closed"),
            }
            let was_stable = MonoTime::now().since(began) > BACKOFF_MAX * 4;
            (backoff, has_logged) = if was_stable {
                (BACKOFF_MIN, false)
            } else {
                ((backoff * 2).min(BACKOFF_MAX), true)
            };
            tokio::time::sleep(if had_stalled && has_stalled { STALLED_PAUSE } else { backoff }).await;
        }
    };
    let _stopped = stop.run_until_cancelled(keep).await;
    link.clear();
}

/// Sends until either connection ends. Only an error of the open data connection keeps its kind.
async fn connect_and_send(network: &Network, store: StoreId, link: &Link) -> io::Result<()> {
    let (control, data) = network.dial(store).await.map_err(|error| {
        metrics::CONNECTS.with_label_values(&["failed"]).inc();
        io::Error::other(base::log::chain(&error).to_string())
    })?;
    metrics::CONNECTS.with_label_values(&["ok"]).inc();
    info!(store_id = store.0, "connected to store");
    tokio::select! {
        biased;
        ended = link.control.serve(network, control, false) => ended.map_err(io::Error::other),
        ended = link.data.serve(network, data, true) => ended,
    }
}
