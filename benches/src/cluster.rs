//! `ferrite` processes on loopback: PD and three stores, or one server that is both.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use proto::kvrpcpb::Context;
use proto::metapb;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetRegionRequest, GetRegionResponse, GetStoreRequest, RequestHeader, SplitRegionsRequest};

use crate::process::{Server, free_ports, wait_for};
use crate::ycsb::kv::caller::connect;

pub const STORES: usize = 3;

pub struct Store {
    pub server: Server,
    pub address: String,
    pub status: String,
    name: String,
}

pub struct Cluster {
    binary: PathBuf,
    dir: PathBuf,
    /// Additional arguments for every process.
    args: Vec<String>,
    pd: Server,
    pub pd_address: String,
    pub stores: Vec<Store>,
}

impl Cluster {
    /// Starts the cluster, and waits until its only region has a replica on every store.
    pub async fn start(binary: &Path, dir: &Path) -> Result<Self> {
        Self::start_with(binary, dir, &[]).await
    }

    /// Like [`Cluster::start`], with additional arguments for every process.
    pub async fn start_with(binary: &Path, dir: &Path, args: &[String]) -> Result<Self> {
        let ports = free_ports(1 + 2 * STORES)?;
        let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let pd_address = addresses[0].clone();
        let mut command = command(binary, &dir.join("pd"), "");
        command.args(["--role", "pd", "--pd-addr", &pd_address]).args(args);
        let pd = Server::start("ferrite-pd", &mut command, dir)?;
        let mut cluster = Self {
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            args: args.to_vec(),
            pd,
            pd_address,
            stores: Vec::new(),
        };
        for (n, ports) in addresses[1..].chunks(2).enumerate() {
            let (name, address, status) = (format!("store-{n}"), &ports[0], &ports[1]);
            let server = cluster.start_store(&name, address, status)?;
            cluster.stores.push(Store {
                server,
                address: address.clone(),
                status: status.clone(),
                name,
            });
        }
        cluster.wait_for_replicas(Duration::from_secs(60)).await?;
        Ok(cluster)
    }

    fn start_store(&self, name: &str, address: &str, status: &str) -> Result<Server> {
        let mut command = command(&self.binary, &self.dir.join(name), status);
        command.args(["--role", "store", "--join", &self.pd_address, "--addr", address]);
        command.args(&self.args);
        Server::start(&format!("ferrite-{name}"), &mut command, &self.dir)
    }

    /// Waits until the region has a voter on every store, and none is down or lagging.
    pub async fn wait_for_replicas(&mut self, timeout: Duration) -> Result<()> {
        let pd_address = self.pd_address.clone();
        wait_for("a replica of the region on every store", timeout, async || {
            self.pd.check_alive()?;
            self.stores.iter_mut().try_for_each(|store| store.server.check_alive())?;
            let found = find_region(&pd_address).await?;
            let peers = &found.region.as_ref().context("no region")?.peers;
            let voters = peers.iter().filter(|peer| peer.role() == metapb::PeerRole::Voter).count();
            ensure!(voters == STORES, "{voters} voters");
            ensure!(
                found.down_peers.is_empty() && found.pending_peers.is_empty(),
                "peers are down or behind"
            );
            ensure!(found.leader.is_some_and(|leader| leader.id != 0), "no leader");
            Ok(())
        })
        .await
    }

    pub async fn route(&self) -> Result<Route> {
        Route::find(&self.pd_address).await
    }

    pub fn store_at(&mut self, address: &str) -> Result<&mut Store> {
        let store = self.stores.iter_mut().find(|store| store.address == address);
        store.with_context(|| format!("no store listens on {address}"))
    }

    /// Restarts the store at `address` with its existing data.
    pub fn restart(&mut self, address: &str) -> Result<()> {
        let store = self.store_at(address)?;
        let (name, status) = (store.name.clone(), store.status.clone());
        let server = self.start_store(&name, address, &status)?;
        self.store_at(address)?.server = server;
        Ok(())
    }

    /// Asks PD to split regions at `keys`, and fails unless that is done within its few seconds.
    pub async fn split_at(&self, keys: &[Bytes]) -> Result<()> {
        let (mut client, header) = pd(&self.pd_address).await?;
        let request = SplitRegionsRequest {
            header: Some(header),
            split_keys: keys.to_vec(),
            ..SplitRegionsRequest::default()
        };
        let done = client.split_regions(request).await?.into_inner().finished_percentage;
        ensure!(done == 100, "{done}% of the splits are done");
        Ok(())
    }

    /// Returns the CPU time of all stores and PD.
    pub fn cpu(&self) -> Duration {
        self.stores.iter().map(|store| store.server.cpu()).sum::<Duration>() + self.pd.cpu()
    }

    /// Returns the number of requests that all stores have served, and their total duration.
    pub fn served(&self) -> Result<Served> {
        let mut served = Served::default();
        for store in &self.stores {
            let page = metrics(&store.status).with_context(|| format!("ask {} for its metrics", store.name))?;
            let sum = |family: &str| -> f64 {
                let lines = page.lines().filter_map(|line| line.strip_prefix(family)?.rsplit(' ').next());
                lines.filter_map(|value| value.parse::<f64>().ok()).sum()
            };
            served.requests += sum("ferrite_server_request_seconds_count");
            served.seconds += sum("ferrite_server_request_seconds_sum");
        }
        Ok(served)
    }
}

#[derive(Clone, Copy, Default)]
pub struct Served {
    pub requests: f64,
    pub seconds: f64,
}

/// Returns the HTTP response of a status port to `GET /metrics`.
pub fn metrics(status: &str) -> Result<String> {
    let mut socket = TcpStream::connect(status)?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(socket, "GET /metrics HTTP/1.1\r\nHost: {status}\r\nConnection: close\r\n\r\n")?;
    let mut page = String::new();
    socket.read_to_string(&mut page)?;
    Ok(page)
}

/// Builds a server's command line. An empty `status` disables the status port.
fn command(binary: &Path, data: &Path, status: &str) -> Command {
    let mut command = Command::new(binary);
    command
        .args(["server", "--log-level", "warn", "--status-addr", status])
        .arg("--data-dir")
        .arg(data);
    command
}

/// Starts a single-process database in `dir`, and returns it with its PD address.
pub fn start_single(binary: &Path, dir: &Path) -> Result<(Server, String)> {
    let ports = free_ports(2)?;
    let pd_address = format!("127.0.0.1:{}", ports[0]);
    let mut command = command(binary, &dir.join("data"), "");
    command.args(["--pd-addr", &pd_address, "--addr", &format!("127.0.0.1:{}", ports[1])]);
    Ok((Server::start("ferrite", &mut command, dir)?, pd_address))
}

/// The leader of the benchmark's region, and the context for requests to it.
#[derive(Clone, Debug)]
pub struct Route {
    pub context: Context,
    pub address: String,
    pub region: metapb::Region,
}

impl Route {
    pub async fn find(pd_address: &str) -> Result<Self> {
        let found = find_region(pd_address).await?;
        let region = found.region.context("no region")?;
        let leader = found.leader.filter(|leader| leader.id != 0).context("no leader")?;
        let address = store_address(pd_address, leader.store_id).await?;
        Ok(Self {
            context: context_of(&region, leader),
            address,
            region,
        })
    }
}

pub fn context_of(region: &metapb::Region, peer: metapb::Peer) -> Context {
    Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(peer),
        ..Context::default()
    }
}

/// Returns a context of realistic size, for servers that ignore it.
pub fn some_context() -> Context {
    let epoch = metapb::RegionEpoch { conf_ver: 5, version: 1 };
    let region = metapb::Region {
        id: 2,
        region_epoch: Some(epoch),
        ..metapb::Region::default()
    };
    context_of(
        &region,
        metapb::Peer {
            id: 3,
            store_id: 1,
            ..metapb::Peer::default()
        },
    )
}

async fn pd(address: &str) -> Result<(PdClient<tonic::transport::Channel>, RequestHeader)> {
    let mut client = PdClient::new(connect(address).await?);
    let members = client.get_members(GetMembersRequest::default()).await?.into_inner();
    let cluster_id = members.header.context("PD's response has no header")?.cluster_id;
    Ok((
        client,
        RequestHeader {
            cluster_id,
            ..RequestHeader::default()
        },
    ))
}

/// Returns the region of the key `bench`, and checks that it contains all of the benchmark's keys.
async fn find_region(pd_address: &str) -> Result<GetRegionResponse> {
    let (mut client, header) = pd(pd_address).await?;
    let request = GetRegionRequest {
        header: Some(header),
        region_key: Bytes::from_static(b"bench"),
        ..GetRegionRequest::default()
    };
    let found = client.get_region(request).await?.into_inner();
    let end = found.region.as_ref().map_or(&[][..], |region| &region.end_key);
    ensure!(
        end.is_empty() || end > &b"bench0"[..],
        "the benchmark's keys span more than one region"
    );
    Ok(found)
}

pub async fn store_address(pd_address: &str, store_id: u64) -> Result<String> {
    let (mut client, header) = pd(pd_address).await?;
    let request = GetStoreRequest {
        header: Some(header),
        store_id,
    };
    let store = client.get_store(request).await?.into_inner().store.context("no such store")?;
    Ok(store.address)
}
