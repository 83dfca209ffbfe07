//! Starts Ferrite, PostgreSQL and etcd on loopback. Each syncs a write on a majority of its nodes before it answers.

use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use proto::etcdserverpb::StatusRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use test_cluster::{Part, free_ports};
use testkit::process::Process;

use super::drivers::postgresql;
use crate::process::{sub_dir, wait_for};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;
/// Has a directory for each installed version.
const POSTGRESQL: &str = "/usr/lib/postgresql";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum System {
    Ferrite,
    Postgresql,
    Etcd,
}

pub struct Servers {
    pub system: System,
    /// What a client is given.
    pub addresses: String,
    /// One that serves everything: an entry port, the primary or the leader.
    pub single_address: SocketAddr,
    /// A position for a watch, from before the first write.
    pub origin: String,
    ferrite: Option<test_cluster::Cluster>,
    peers: Vec<Process>,
}

impl System {
    pub const ALL: [System; 3] = [System::Ferrite, System::Postgresql, System::Etcd];
}

impl Servers {
    pub fn start(system: System, nodes: usize, ferrite: &Path, dir: &Path) -> Result<Servers> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (single_address, peers) = match system {
            System::Ferrite => return runtime.block_on(start_ferrite(nodes, ferrite, &sub_dir(dir, "ferrite")?)),
            System::Postgresql => runtime.block_on(start_postgresql(nodes, &sub_dir(dir, "postgresql")?))?,
            System::Etcd => runtime.block_on(start_etcd(nodes, &sub_dir(dir, "etcd")?))?,
        };
        Ok(Servers {
            system,
            addresses: single_address.to_string(),
            single_address,
            origin: "0".into(),
            ferrite: None,
            peers,
        })
    }

    /// Gives PostgreSQL the statistics that autovacuum would soon collect. Without them, it sorts a whole table for a short scan.
    pub fn analyze(&self) -> Result<()> {
        if self.system != System::Postgresql {
            return Ok(());
        }
        let analyze = async {
            Ok(postgresql::connect(&self.addresses)
                .await?
                .0
                .batch_execute("VACUUM ANALYZE")
                .await?)
        };
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(analyze)
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        let nodes = self.ferrite.iter().flat_map(|cluster| &cluster.nodes);
        nodes
            .filter_map(|node| node.process().ok())
            .chain(&self.peers)
            .map(Process::id)
    }
}

async fn start_ferrite(nodes: usize, binary: &Path, dir: &Path) -> Result<Servers> {
    let mut cluster = crate::cluster::launch(binary, dir, &[]).stopped(&vec![Part::Both; nodes])?;
    let single_address = free_ports(1)[0];
    cluster.nodes[0].add_args(&["--entry-addr", &single_address.to_string()]);
    cluster.start_all();
    cluster.wait_until_ready()?;
    if nodes > 1 {
        cluster.must_be_replicated();
    }
    let addresses = cluster.endpoints().join(",");
    Ok(Servers {
        system: System::Ferrite,
        origin: client::open(&addresses).await?.timestamp().await?.0.to_string(),
        addresses,
        single_address,
        ferrite: Some(cluster),
        peers: Vec::new(),
    })
}

async fn start_postgresql(nodes: usize, dir: &Path) -> Result<(SocketAddr, Vec<Process>)> {
    let versions = std::fs::read_dir(POSTGRESQL).context("find PostgreSQL")?;
    let bin: PathBuf = versions
        .flatten()
        .map(|version| version.path().join("bin"))
        .max()
        .context("find PostgreSQL")?;
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        chown(dir, Some(NOBODY), Some(NOBODY))?;
        for parent in dir.ancestors().skip(1).take(2) {
            std::fs::set_permissions(parent, std::fs::Permissions::from_mode(0o755))?;
        }
    }
    let program = |name: &str, node: usize| {
        let mut command = Command::new(bin.join(name));
        if is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.current_dir(dir).arg("-D").arg(node.to_string());
        command
    };
    let (addresses, mut processes) = (free_ports(nodes), Vec::new());
    for (node, address) in addresses.iter().enumerate() {
        let mut create = program(if node == 0 { "initdb" } else { "pg_basebackup" }, node);
        match node {
            0 => create.args(["--auth=trust", "--username=bench", "--no-locale"]),
            _ => create.args(["-R", "--checkpoint=fast", "-d", &postgresql::url(&addresses[0].to_string())]),
        };
        let created = create.output().context("run PostgreSQL")?;
        ensure!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let mut server = program("postgres", node);
        server.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string(), "-k", ""]);
        if node == 0 && nodes > 1 {
            server.arg(format!("--synchronous_standby_names=ANY {} (*)", nodes / 2));
        }
        processes.push(Process::start(&format!("postgresql-{node}"), &mut server, dir)?);
        wait_for("PostgreSQL", START_TIMEOUT, async || {
            postgresql::connect(&address.to_string()).await
        })
        .await?;
    }
    postgresql::connect(&addresses[0].to_string())
        .await?
        .0
        .batch_execute(postgresql::SCHEMA)
        .await?;
    Ok((addresses[0], processes))
}

async fn start_etcd(nodes: usize, dir: &Path) -> Result<(SocketAddr, Vec<Process>)> {
    let (clients, peers) = (free_ports(nodes), free_ports(nodes));
    let members = Vec::from_iter(peers.iter().enumerate().map(|(node, peer)| format!("{node}=http://{peer}"))).join(",");
    let mut processes = Vec::new();
    for (node, (client, peer)) in clients.iter().zip(&peers).enumerate() {
        let mut server = Command::new("etcd");
        server.current_dir(dir).args([
            format!("--name={node}"),
            format!("--initial-cluster={members}"),
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://{peer}"),
        ]);
        server.args(["--max-txn-ops=2000", "--quota-backend-bytes=8000000000"]);
        processes.push(Process::start(&format!("etcd-{node}"), &mut server, dir)?);
    }
    let leader = wait_for("etcd's leader", START_TIMEOUT, async || {
        for address in &clients {
            let mut member = MaintenanceClient::connect(format!("http://{address}")).await?;
            let status = member.status(StatusRequest::default()).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(*address);
            }
        }
        anyhow::bail!("no member is the leader")
    });
    Ok((leader.await?, processes))
}
