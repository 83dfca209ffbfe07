//! Tests PD's etcd API on real processes: with one and three members, with leader failures, through `etcdctl`, and against etcd
//! itself.
//!
//! Tests that need `etcdctl` or `etcd` report a skip if it is not installed (Debian: etcd-client, etcd-server).

mod ctl;
mod differential;
mod elections;
mod watches;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::*;
use test_cluster::{Cluster, Part, TIMEOUT};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

fn members(count: usize) -> Cluster {
    Cluster::start(&vec![Part::Pd; count], &[])
}

/// Returns a command for an installed program, or records a skip and returns `None`.
fn program(name: &'static str) -> Option<Command> {
    let is_there = Command::new(name).arg("--version").output().is_ok();
    if !is_there {
        testkit::skip_missing(name);
    }
    is_there.then(|| Command::new(name))
}

async fn connect(address: &str) -> Result<Channel, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let endpoint = endpoint
        .connect_timeout(Duration::from_secs(1))
        .timeout(Duration::from_secs(8));
    endpoint
        .connect()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))
}

/// A client that tries the members in turn until one responds.
struct Client {
    addresses: Vec<String>,
    next: AtomicUsize,
}

impl Client {
    fn new(cluster: &Cluster) -> Client {
        Client {
            addresses: cluster.endpoints(),
            next: AtomicUsize::new(0),
        }
    }

    /// Connects to the current member, moving to the next one after each failure.
    async fn channel(&self) -> Channel {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let at = self.next.load(Ordering::Relaxed) % self.addresses.len();
            match connect(&self.addresses[at]).await {
                Ok(channel) => return channel,
                Err(error) => self.failed(&error, deadline).await,
            }
        }
    }

    async fn failed(&self, error: &Status, deadline: MonoTime) {
        assert_eq!(error.code(), Code::Unavailable, "{error:?}");
        assert!(MonoTime::now() < deadline, "no member answers: {error:?}");
        self.next.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    /// Attempts a put once. After an error, its outcome may be unknown.
    async fn try_put(&self, key: &str, value: &str, lease: i64) -> Result<PutResponse, Status> {
        let put = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            lease,
            ..PutRequest::default()
        };
        Ok(KvClient::new(self.channel().await).put(put).await?.into_inner())
    }

    async fn must_txn(&self, txn: TxnRequest) -> TxnResponse {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            match KvClient::new(self.channel().await).txn(txn.clone()).await {
                Ok(answer) => return answer.into_inner(),
                Err(error) => self.failed(&error, deadline).await,
            }
        }
    }

    async fn must_read(&self, prefix: &str) -> RangeResponse {
        let range = RangeRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: after(prefix),
            ..RangeRequest::default()
        };
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            match KvClient::new(self.channel().await).range(range.clone()).await {
                Ok(answer) => return answer.into_inner(),
                Err(error) => self.failed(&error, deadline).await,
            }
        }
    }

    async fn must_grant(&self, ttl: i64) -> i64 {
        let deadline = MonoTime::now() + TIMEOUT;
        loop {
            let grant = LeaseGrantRequest { ttl, id: 0 };
            match LeaseClient::new(self.channel().await).lease_grant(grant).await {
                Ok(answer) => return answer.into_inner().id,
                Err(error) => self.failed(&error, deadline).await,
            }
        }
    }
}

/// Returns the exclusive end of the range of keys that start with `prefix`.
fn after(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix") += 1;
    end.into()
}

async fn status(address: &str) -> Result<StatusResponse, Status> {
    let status = MaintenanceClient::new(connect(address).await?).status(StatusRequest {}).await;
    Ok(status?.into_inner())
}

/// Waits for a leader, and returns the index of its node.
async fn must_lead(cluster: &Cluster, running: &[usize]) -> usize {
    let deadline = MonoTime::now() + TIMEOUT;
    loop {
        for &node in running {
            let address: SocketAddr = cluster.nodes[node].pd_addr;
            if let Ok(reported) = status(&address.to_string()).await
                && reported.header.is_some_and(|header| header.member_id == reported.leader)
            {
                return node;
            }
        }
        assert!(MonoTime::now() < deadline, "there is no leader:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
