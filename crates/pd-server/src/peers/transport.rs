//! Connections to other members. Each is one stream, which is opened on demand and reopened after a failure.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use pd::{MemberId, Transport};
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::{GroupBatch, GroupMessage};
use tls::Dialer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// The most queued batches per member. Further ones are dropped, and Raft retransmits them.
const WAITING_MAX: usize = 256;
/// The pause before reconnecting to a member. It is far below the election timeout.
const PAUSE: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(2);

/// The [`Transport`] over gRPC.
pub struct Links {
    runtime: tokio::runtime::Handle,
    group: u64,
    /// This member's own URL.
    own_url: String,
    dialer: Dialer,
    /// By URL, so that a member with a new address gets a new connection.
    links: Mutex<BTreeMap<String, mpsc::Sender<Vec<GroupMessage>>>>,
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
        let link = links.entry(url.to_owned()).or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(WAITING_MAX);
            let (url, own_url) = (url.to_owned(), self.own_url.clone());
            self.runtime
                .spawn(run(url, self.group, own_url, self.dialer.clone(), receiver));
            sender
        });
        if link.try_send(messages).is_err() {
            tracing::debug!(member = to.0, url, "dropped messages to a PD member");
        }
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

/// Sends until the links are dropped.
async fn run(url: String, group: u64, own_url: String, dialer: Dialer, mut messages: mpsc::Receiver<Vec<GroupMessage>>) {
    while let Some(first) = messages.recv().await {
        let reason = match connect(&url, &dialer).await {
            Ok(client) => stream(client, group, &own_url, first, &mut messages).await,
            Err(error) => base::log::chain(&error).to_string(),
        };
        tracing::debug!(url, reason, "connection to a PD member failed");
        tokio::time::sleep(PAUSE).await;
        // The messages that were queued during the failure are stale.
        while messages.try_recv().is_ok() {}
    }
}

async fn stream(
    mut client: PdPeersClient<Channel>,
    group: u64,
    own_url: &str,
    first: Vec<GroupMessage>,
    messages: &mut mpsc::Receiver<Vec<GroupMessage>>,
) -> String {
    let batch = |messages| GroupBatch {
        group,
        messages,
        from_url: own_url.to_owned(),
    };
    let (sender, receiver) = mpsc::channel(1);
    let answer = client.raft(ReceiverStream::new(receiver));
    let send = async {
        let mut next = Some(first);
        while let Some(messages_now) = next {
            if sender.send(batch(messages_now)).await.is_err() {
                return "the stream closed".to_owned();
            }
            next = messages.recv().await;
        }
        "this member is shutting down".to_owned()
    };
    tokio::select! {
        reason = send => reason,
        answer = answer => answer.map_or_else(|status| status.message().to_owned(), |_| "the stream ended".to_owned()),
    }
}
