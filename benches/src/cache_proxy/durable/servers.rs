//! The processes of the durable cells. Each server has its default settings, except that it syncs before it replies.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use testkit::{Process, free_port};

use super::{Args, load};
use crate::cluster::start_single;
use crate::process::wait_for;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Ferrite,
    Baseline,
    Kvrocks,
    Redis,
}

impl Target {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ferrite => "ferrite",
            Self::Baseline => "ferrite, raw records",
            Self::Kvrocks => "kvrocks",
            Self::Redis => "redis",
        }
    }
}

/// Dropping this kills all processes.
pub struct Servers {
    targets: BTreeMap<Target, (Process, SocketAddr)>,
    /// PD and the store behind both proxies.
    cluster: test_cluster::Cluster,
}

impl Servers {
    /// Starts all targets on loopback, and fills them.
    pub async fn start(args: &Args, proxy: &Path, threads: usize, dir: &Path) -> Result<Self> {
        let ferrite = args
            .ferrite
            .clone()
            .unwrap_or(std::env::current_exe()?.with_file_name("ferrite"));
        let (cluster, pd) = start_single(&ferrite, dir)?;
        let mut targets = BTreeMap::new();
        for (index, target) in [Target::Ferrite, Target::Baseline, Target::Kvrocks, Target::Redis]
            .into_iter()
            .enumerate()
        {
            let port = free_port();
            let (name, addr) = (format!("durable-{index}"), SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
            let (data, config) = (dir.join(&name), dir.join(format!("{name}.conf")));
            std::fs::create_dir(&data)?;
            let pool = format!(
                "[server]\nthreads = {threads}\n[[pools]]\nname = \"{name}\"\nlisten = \"{addr}\"\nbackend = \"ferrite\"\n\
                 servers = [\"{pd}\"]\nferrite-prefix = \"{name}:\"\ntimeout-request = \"30s\"\n"
            );
            let common = format!("bind 127.0.0.1\nport {port}\ndir {}\n", data.display());
            let (program, flags, text): (&Path, &[&str], _) = match (target, &args.baseline_proxy, &args.kvrocks) {
                (Target::Ferrite, ..) => (proxy, &["serve", "--config"], pool),
                (Target::Baseline, Some(released), _) => (released, &["serve", "--config"], pool),
                (Target::Baseline, None, _) => (proxy, &["serve", "--config"], pool + "ferrite-layout = \"raw\"\n"),
                (Target::Kvrocks, _, Some(kvrocks)) => (kvrocks, &["-c"], common + "rocksdb.write_options.sync yes\n"),
                (Target::Kvrocks, _, None) => continue,
                (Target::Redis, ..) => (
                    Path::new("redis-server"),
                    &[],
                    common + "appendonly yes\nappendfsync always\nsave \"\"\n",
                ),
            };
            std::fs::write(&config, text)?;
            let mut server = Process::start(&name, Command::new(program).args(flags).arg(config), dir)?;
            let fill = async || load::fill(addr, target != Target::Baseline).await;
            let filled = wait_for(&format!("fill {}", target.name()), Duration::from_secs(30), fill).await;
            server.check_alive()?;
            filled?;
            targets.insert(target, (server, addr));
        }
        Ok(Self { targets, cluster })
    }

    pub fn targets(&self) -> Vec<Target> {
        self.targets.keys().copied().collect()
    }

    pub fn addr(&self, target: Target) -> SocketAddr {
        self.targets[&target].1
    }

    /// Returns the CPU time of all processes that serve the target.
    pub fn cpu(&self, target: Target) -> Duration {
        let own = self.targets[&target].0.cpu();
        match target {
            Target::Ferrite | Target::Baseline => own + self.cluster.cpu(),
            Target::Kvrocks | Target::Redis => own,
        }
    }
}
