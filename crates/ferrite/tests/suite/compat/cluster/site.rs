//! [`Site`]: the processes and files of a cluster's fixture, at the addresses that the fixture has stored.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use rustix::process::Signal;
use tempfile::TempDir;
use test_cluster::{Ctl, Wait};
use testkit::Process;

use super::*;

pub const FIXTURE: &str = "cluster";
/// The index of the node that was stopped early.
pub const LAGGING: usize = 2;

/// The fixtures' ports lie above those of `testkit::free_port`, and below those of outgoing connections.
const FIRST_PORT: u16 = 32_000;
const PORTS_PER_RELEASE: u16 = 12;

/// Three nodes that each run PD and a store, and a single node that is the source of their standby and their backup.
pub struct Site {
    pub cluster: Cluster,
    pub source: Cluster,
    /// Has the data directories `node-N` and `source`, the backups `full` and `increment`, and the log backup `log`.
    pub dir: TempDir,
    /// All output of the lagging node.
    pub lagging_log: PathBuf,
    /// Keeps the ports from other tests, also in other processes. Declared last, so that the servers end first.
    _reservation: UdpSocket,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Addresses {
    Stored,
    /// The three nodes have free ports. The stored ones are reserved too, because commands may probe them.
    New,
}

impl Site {
    /// Waits until no other test uses the ports of `release`.
    pub fn stopped(release: &str, addresses: Addresses) -> Site {
        let first = FIRST_PORT + PORTS_PER_RELEASE * u16::try_from(level_of(release)).unwrap();
        let address = |offset: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, first + offset));
        let wait = Wait::up_to(40 * TIMEOUT).every_ms(50);
        let reservation = wait.must_get(&format!("UDP port {first} is free"), || UdpSocket::bind(address(0)).ok());
        let host = |node: u16| Host {
            netns: None,
            listens: [0, 1, 2].map(|port| address(3 * node + port)),
        };
        let hosts = match addresses {
            Addresses::Stored => (0..3).map(host).collect(),
            Addresses::New => Host::on_loopback(3),
        };
        let (config, dir) = (fixture("small.toml"), tempfile::tempdir().unwrap());
        let args = ["--config", config.to_str().unwrap()];
        let mut cluster = Cluster::stopped(hosts, &[Part::Both; 3], &args);
        let logs = cluster.nodes[LAGGING].data_dir().parent().unwrap();
        let lagging_log = Process::log_path(&format!("ferrite-{LAGGING}"), logs);
        for (node, number) in cluster.nodes.iter_mut().zip(1..) {
            node.set_data_dir(&dir.path().join(format!("node-{number}")));
        }
        let mut source = Cluster::stopped(vec![host(3)], &[Part::Both], &args);
        source.nodes[0].set_data_dir(&dir.path().join("source"));
        Site {
            cluster,
            source,
            dir,
            lagging_log,
            _reservation: reservation,
        }
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// The command that the fixture has left unfinished.
    pub fn restore(&self, binary: &str) -> Ctl<'_> {
        self.ctl(binary)
            .line("restore --yes --json --from")
            .args([self.path("increment")])
    }

    /// Starts the replication processes of the raw and the transactional keys of the standby.
    pub fn follow_source(&self, binary: &str, commands: [&str; 2]) -> [Process; 2] {
        let keys = ["--prefix", STANDBY, "--from", &self.source.endpoints()[0]];
        commands.map(|command| spawn(self.ctl(binary).line(command).args(keys)))
    }

    /// Starts the log backup.
    pub fn follow_to_log(&self, binary: &str) -> Process {
        let follow = self.ctl(binary).line("backup follow --interval 1s --prefix");
        spawn(follow.args([ENTRIES, "--to", &self.path("log")]))
    }

    /// Stops the processes of the jobs of this `kind` once they have reached the current time of `followed`.
    pub async fn catch_up<const N: usize>(&self, kind: &str, mut processes: [Process; N], followed: &Cluster) {
        let now = connect(followed, Api::V1).await.1.timestamp().await.unwrap();
        let (_, host) = connect(&self.cluster, Api::V1).await;
        let (connections, wait) = (recovery::Connections::new(host.pd()), Wait::up_to(4 * TIMEOUT).every_ms(200));
        let mut pauses = wait.pauses();
        loop {
            let jobs = recovery::lease::list(&connections).await.unwrap().running;
            if jobs
                .iter()
                .filter(|job| job.kind().name() == kind && job.work.recoverable_ts() >= now)
                .count()
                == N
            {
                break;
            }
            processes.iter_mut().for_each(|process| process.check_alive().unwrap());
            let pause = pauses.next().unwrap_or_else(|| panic!("{}: {jobs:?}", wait.failure(kind)));
            tokio::time::sleep(pause).await;
        }
        processes.iter().for_each(|process| process.signal(Signal::TERM).unwrap());
        for mut process in processes {
            // Code 1 means that it has not also reached the time of the signal, for which it waits only 20 s.
            let status = process.wait(4 * TIMEOUT).unwrap();
            assert!(matches!(status.code(), Some(0 | 1)), "{kind}: {status}");
        }
    }

    fn ctl(&self, binary: &str) -> Ctl<'_> {
        Ctl::of_binary(binary, &self.cluster.endpoints().join(",")).timeout("60s")
    }
}

pub fn spawn(ctl: Ctl) -> Process {
    Process::spawn("ctl", ctl.into_command().stdout(std::process::Stdio::null())).unwrap()
}
