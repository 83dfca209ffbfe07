//! Connections to other members. They are opened on demand, and reopened after a failure.
//!
//! Each member gets one connection for [control messages](is_control) and one for data, so that a snapshot or a large etcd write
//! delays no heartbeat and ends no lease. Two streams of one connection would share its socket's buffer.

mod queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pd::{MemberId, Transport};
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::{GroupBatch, GroupMessage};
use raftstore::message::is_control;
use tls::Dialer;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use self::queue::Queue;

/// The pause before reconnecting to a member. It is far below the election timeout.
const PAUSE: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(2);
/// On the connection for data, a keepalive ping waits behind that data.
const DATA_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The [`Transport`] over gRPC.
pub struct Links {
    runtime: tokio::runtime::Handle,
    group: u64,
    /// This member's own URL.
    own_url: String,
    dialer: Dialer,
    /// By URL, so that a member with a new address gets a new connection.
    links: Mutex<BTreeMap<String, Arc<Link>>>,
}

/// One attempt to reach a member. It ends when either connection does, and its queued messages are dropped with it.
struct Link {
    /// What all its batches have in common.
    envelope: GroupBatch,
    control: Queue,
    data: Queue,
    ended: CancellationToken,
}

impl Links {
    /// Creates the transport of the member of `group` at `own_url`. It must be called within the Tokio runtime.
    pub fn new(group: u64, own_url: String, dialer: Dialer) -> Links {
        Links {
            runtime: tokio::runtime::Handle::current(),
            group,
            own_url,
            dialer,
            links: Mutex::default(),
        }
    }
}

impl Transport for Links {
    fn send(&self, to: MemberId, url: &str, messages: Vec<GroupMessage>) {
        let mut links = self.links.lock();
        links.retain(|_, link| !link.ended.is_cancelled());
        let link = links.entry(url.to_owned()).or_insert_with(|| {
            let link = Arc::new(Link {
                envelope: GroupBatch {
                    group: self.group,
                    messages: Vec::new(),
                    from_url: self.own_url.clone(),
                },
                control: Queue::default(),
                data: Queue::default(),
                ended: CancellationToken::new(),
            });
            self.runtime.spawn(run(url.to_owned(), self.dialer.clone(), link.clone()));
            link
        });
        for message in messages {
            let is_urgent = message.raft.as_ref().is_some_and(is_control);
            let queue = if is_urgent { &link.control } else { &link.data };
            if !queue.push(message) {
                tracing::debug!(member = to.0, url, "dropped a message to a PD member");
            }
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.links.get_mut().values().for_each(|link| link.ended.cancel());
    }
}

/// Returns the endpoint of a member. `url` must have a scheme. Keepalives fail a call soon after the member's host dies.
pub(crate) fn endpoint(url: &str, dialer: &Dialer) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = dialer
        .endpoint(url)?
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true);
    Ok(endpoint)
}

/// Connects to a member; `url` has a scheme.
pub async fn connect(url: &str, dialer: &Dialer) -> Result<PdPeersClient<Channel>, tonic::transport::Error> {
    Ok(PdPeersClient::new(dialer.connect(endpoint(url, dialer)?).await?))
}

async fn run(url: String, dialer: Dialer, link: Arc<Link>) {
    let reason = match connect_both(&url, &dialer).await {
        Ok((control, data)) => tokio::select! {
            reason = stream(control, link.clone(), |link| &link.control) => reason,
            reason = stream(data, link.clone(), |link| &link.data) => reason,
        },
        Err(error) => base::log::chain(&error).to_string(),
    };
    tracing::debug!(url, reason, "connection to a PD member failed");
    tokio::time::sleep(PAUSE).await;
    link.ended.cancel();
}

async fn connect_both(url: &str, dialer: &Dialer) -> Result<(Channel, Channel), tonic::transport::Error> {
    let control = endpoint(url, dialer)?;
    let data = control.clone().keep_alive_timeout(DATA_KEEPALIVE_TIMEOUT);
    futures::future::try_join(dialer.connect(control), dialer.connect(data)).await
}

/// Sends the messages of one queue, and returns why that has ended.
async fn stream(channel: Channel, link: Arc<Link>, queue: fn(&Link) -> &Queue) -> String {
    let batches = futures::stream::unfold(link, move |link| async move {
        // A member that shuts down still sends its last messages.
        let messages = tokio::select! {
            biased;
            messages = queue(&link).next() => messages,
            () = link.ended.cancelled() => return None,
        };
        let envelope = link.envelope.clone();
        Some((GroupBatch { messages, ..envelope }, link))
    });
    let answer = PdPeersClient::new(channel).raft(futures::StreamExt::fuse(batches)).await;
    answer.map_or_else(|status| status.message().to_owned(), |_| "the stream ended".to_owned())
}
