//! The processes under test: Redis and memcached servers, and both proxies in front of them.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use testkit::{Process, free_port};

use super::load::{call, connect};
use super::request::{Exchange, KEYS, LARGE_KEYS, Protocol};
use crate::process::wait_for;

/// Servers in each pool.
pub const SERVERS: usize = 4;

#[derive(Clone, Copy, PartialEq)]
pub enum Target {
    Ferrite,
    Nutcracker,
    /// One server without a proxy.
    Direct,
}

impl Target {
    pub const ALL: [Self; 3] = [Self::Ferrite, Self::Nutcracker, Self::Direct];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ferrite => "ferrite",
            Self::Nutcracker => "nutcracker",
            Self::Direct => "no proxy",
        }
    }
}

/// The addresses of one protocol.
struct Pool {
    protocol: Protocol,
    ferrite: SocketAddr,
    nutcracker: SocketAddr,
    servers: Vec<SocketAddr>,
}

/// Dropping this kills all processes.
pub struct Servers {
    pools: [Pool; 2],
    ferrite: Process,
    nutcracker: Process,
    _backends: Vec<Process>,
}

impl Servers {
    /// Starts everything on loopback. Each server gets all keys, so every read hits, however it is routed.
    pub async fn start(proxy: &Path, threads: usize, dir: &Path) -> Result<Self> {
        let next_addr = || SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let pools = [Protocol::Redis, Protocol::Memcached].map(|protocol| Pool {
            protocol,
            ferrite: next_addr(),
            nutcracker: next_addr(),
            servers: (0..SERVERS).map(|_| next_addr()).collect(),
        });
        let mut backends = Vec::new();
        for pool in &pools {
            for &addr in &pool.servers {
                backends.push(start_backend(pool.protocol, addr, dir).await?);
            }
        }

        let (toml, yaml) = (dir.join("proxy.toml"), dir.join("nutcracker.yml"));
        std::fs::write(&toml, ferrite_config(&pools, threads))?;
        std::fs::write(&yaml, nutcracker_config(&pools))?;
        let mut ferrite = Process::start("ferrite", Command::new(proxy).args(["serve", "--config"]).arg(toml), dir)?;
        // Debian installs it outside an ordinary user's PATH.
        let installed = Some("/usr/sbin/nutcracker").filter(|path| Path::new(path).exists());
        let mut command = Command::new(installed.unwrap_or("nutcracker"));
        command.args(["-a", "127.0.0.1", "-s", &next_addr().port().to_string(), "-c"]);
        let mut nutcracker = Process::start("nutcracker", command.arg(yaml), dir)?;
        for pool in &pools {
            wait_for_listener(&mut ferrite, pool.ferrite).await?;
            wait_for_listener(&mut nutcracker, pool.nutcracker).await?;
        }
        Ok(Self {
            pools,
            ferrite,
            nutcracker,
            _backends: backends,
        })
    }

    pub fn addr(&self, target: Target, protocol: Protocol) -> SocketAddr {
        let pool = self.pools.iter().find(|pool| pool.protocol == protocol);
        let pool = pool.expect("each protocol has a pool");
        match target {
            Target::Ferrite => pool.ferrite,
            Target::Nutcracker => pool.nutcracker,
            Target::Direct => pool.servers[0],
        }
    }

    /// Returns the CPU time that the target's proxy has used.
    pub fn cpu(&self, target: Target) -> Duration {
        match target {
            Target::Ferrite => self.ferrite.cpu(),
            Target::Nutcracker => self.nutcracker.cpu(),
            Target::Direct => Duration::ZERO,
        }
    }
}

async fn start_backend(protocol: Protocol, addr: SocketAddr, dir: &Path) -> Result<Process> {
    let (program, flags): (_, &[&str]) = match protocol {
        Protocol::Redis => ("redis-server", &["--bind", "127.0.0.1", "--save", "", "--port"]),
        Protocol::Memcached => ("memcached", &["-u", "nobody", "-t", "1", "-l", "127.0.0.1", "-p"]),
    };
    let mut command = Command::new(program);
    command.args(flags).arg(addr.port().to_string()).current_dir(dir);
    let mut server = Process::start(&format!("{program}-{}", addr.port()), &mut command, dir)?;
    wait_for_listener(&mut server, addr).await?;
    let stream = connect(addr)?;
    for first in (0..KEYS).step_by(100) {
        call(&stream, &Exchange::fill(protocol, first..KEYS.min(first + 100))).with_context(|| format!("fill {program}"))?;
    }
    if protocol == Protocol::Redis {
        (0..LARGE_KEYS).try_for_each(|number| call(&stream, &Exchange::fill_large(number)))?;
    }
    Ok(server)
}

async fn wait_for_listener(server: &mut Process, addr: SocketAddr) -> Result<()> {
    let connected = wait_for("start a server", Duration::from_secs(10), async || connect(addr)).await;
    server.check_alive()?;
    connected.map(drop)
}

/// Both proxies keep their defaults, which include ketama and fnv1a_64.
fn ferrite_config(pools: &[Pool], threads: usize) -> String {
    let mut text = format!("[server]\nthreads = {threads}\n");
    for pool in pools {
        let servers: Vec<_> = pool.servers.iter().map(ToString::to_string).collect();
        let name = match pool.protocol {
            Protocol::Redis => "redis",
            Protocol::Memcached => "memcached",
        };
        writeln!(
            text,
            "[[pools]]\nname = {name:?}\nprotocol = {name:?}\nlisten = \"{}\"\nservers = {servers:?}",
            pool.ferrite
        )
        .expect("writing to memory");
    }
    text
}

fn nutcracker_config(pools: &[Pool]) -> String {
    let mut text = String::new();
    for (index, pool) in pools.iter().enumerate() {
        let is_redis = pool.protocol == Protocol::Redis;
        text += &format!(
            "pool{index}:\n  listen: {}\n  redis: {is_redis}\n  servers:\n",
            pool.nutcracker
        );
        text.extend(pool.servers.iter().map(|addr| format!("   - {addr}:1\n")));
    }
    text
}
