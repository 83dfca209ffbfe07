//! A one-member PD on a loopback port, for the tests of crates that call PD.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

pub use ::pd_server::service::ask as ask_pd;
use ::pd_server::service::routes;
use base::MonoTime;
use bytes::Bytes;
use pd::log::Stored;
use pd::log::file::FileLog;
use pd::{Handle, MemberId, Options, Pd};
use proto::ferrite_pd::{GroupMessage, Member as PdMember};
use proto::metapb::{self, Peer, RegionEpoch, Store};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::*;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// The id of the test cluster.
pub const CLUSTER: u64 = 4242;

/// PD on a loopback port. Dropping it stops it.
pub struct TestPd {
    pub address: SocketAddr,
    pub dir: Arc<tempfile::TempDir>,
    pub pd: Pd,
    server: JoinHandle<()>,
}

impl TestPd {
    pub async fn start() -> TestPd {
        let dir = Arc::new(tempfile::tempdir().expect("the test PD works"));
        TestPd::start_in(dir, "127.0.0.1:0".parse().expect("the test PD works")).await
    }

    pub async fn start_in(dir: Arc<tempfile::TempDir>, address: SocketAddr) -> TestPd {
        let socket = tokio::net::TcpSocket::new_v4().expect("the test PD works");
        socket.set_reuseaddr(true).expect("the test PD works");
        socket.bind(address).expect("the test PD works");
        let listener: TcpListener = socket.listen(64).expect("the test PD works");
        let address = listener.local_addr().expect("the test PD works");
        let pd = open_alone(&dir.path().join("pd"), format!("http://{address}"));
        let routes = tonic::service::Routes::from(routes(pd.handle().clone()));
        let routes = ::pd_server::etcd::add(routes, pd.handle().clone());
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let serve = tonic::transport::Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming);
        let server = tokio::spawn(async move { serve.await.expect("the test PD works") });
        TestPd {
            address,
            dir,
            pd,
            server,
        }
    }

    pub async fn client(&self) -> PdClient<Channel> {
        PdClient::connect(format!("http://{}", self.address))
            .await
            .expect("the test PD works")
    }

    /// Closes all connections, and waits until the address is free.
    pub async fn stop(self) -> (Arc<tempfile::TempDir>, SocketAddr) {
        self.server.abort();
        let _cancelled = self.server.await;
        (self.dir, self.address)
    }
}

struct Nowhere;

impl pd::Transport for Nowhere {
    fn send(&self, _: MemberId, _: &str, _: Vec<GroupMessage>) {}
}

/// Starts a one-member PD, and waits until it leads.
pub fn open_alone(dir: &Path, url: String) -> Pd {
    testkit::reserve_core();
    let id = MemberId(9);
    let options = Options {
        member: id,
        name: "pd-1".to_owned(),
        client_urls: vec![url.clone()],
        peer_urls: vec![url.clone()],
        cluster_id_if_new: CLUSTER,
        max_peer_count_if_new: 3,
        settings_if_new: None,
        split_keys_if_new: Default::default(),
        level_if_new: base::ClusterLevel::NEWEST,
        requires_grants_if_new: false,
        merge_after: std::time::Duration::ZERO,
        timings: base::Timings::DEFAULT,
    };
    let mut log = FileLog::open(dir, id).expect("the test PD works");
    if log.is_new() {
        let me = PdMember {
            id: id.0,
            name: "pd-1".to_owned(),
            peer_urls: vec![url.clone()],
            client_urls: vec![url],
            is_learner: false,
        };
        log.begin(Stored::founding(id, vec![me])).expect("the test PD works");
    }
    let pd = Pd::start(Handle::not_started(id), log, options, Nowhere, 1, Box::new(|e| panic!("{e}")));
    let deadline = MonoTime::now() + std::time::Duration::from_secs(20);
    assert!(
        pd.handle()
            .wait_for(deadline, |status| status.leads() && status.cluster.is_some())
    );
    pd
}

pub fn header() -> Option<RequestHeader> {
    Some(RequestHeader {
        cluster_id: CLUSTER,
        ..RequestHeader::default()
    })
}

pub fn store(id: u64) -> Store {
    Store {
        id,
        address: format!("127.0.0.1:{}", 20160 + id),
        version: ::pd_server::tikv_version::DEFAULT.to_owned(),
        ..Store::default()
    }
}

pub fn peer(id: u64, store_id: u64) -> Peer {
    Peer {
        id,
        store_id,
        ..Peer::default()
    }
}

pub fn region(id: u64, start: &'static [u8], end: &'static [u8], version: u64) -> metapb::Region {
    metapb::Region {
        id,
        start_key: Bytes::from_static(start),
        end_key: Bytes::from_static(end),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer(id + 100, 1)],
        ..metapb::Region::default()
    }
}

/// Regions 10 `[..m)` and 11 `[m..)` on store 1.
pub async fn must_bootstrap(client: &mut PdClient<Channel>) {
    let request = BootstrapRequest {
        header: header(),
        store: Some(store(1)),
        region: Some(region(10, b"", b"m", 1)),
        ferrite_regions: vec![region(11, b"m", b"", 1)],
    };
    must_be_ok(
        client
            .bootstrap(request)
            .await
            .expect("the test PD works")
            .into_inner()
            .header,
    );
}

pub fn must_be_ok(header: Option<ResponseHeader>) {
    assert_eq!(
        header,
        Some(ResponseHeader {
            cluster_id: CLUSTER,
            error: None
        })
    );
}
