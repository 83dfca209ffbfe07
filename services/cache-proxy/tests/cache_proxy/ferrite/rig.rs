//! A cluster with several regions, and proxies in front of it.

use client::{ClientOptions, RawClient};
use test_cluster::Playground;

use crate::harness::*;

/// The key prefix of both pools, so that they see the same items.
pub const PREFIX: &str = "p:";

/// The option for raw records.
pub const RAW: &str = "ferrite-layout = \"raw\"";
/// The options for each way of storing data.
pub const LAYOUTS: [&str; 2] = ["", RAW];

pub struct Rig {
    pub raw: RawClient,
    pub runtime: tokio::runtime::Runtime,
    cluster: Playground,
}

impl Rig {
    /// Starts a cluster in which keys below `m` and the other keys are in different regions.
    pub fn start() -> Rig {
        let cluster = Playground::start(&test_cluster::binary().expect("is built"), &[]).expect("starts");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("creates a runtime");
        let options = ClientOptions {
            deadline: std::time::Duration::from_secs(30),
            ..ClientOptions::default()
        };
        let raw = runtime.block_on(RawClient::connect(&cluster.pds, options)).expect("connects");
        let boundary = raw.border(format!("{PREFIX}m"));
        eventually("the region splits", || {
            // A split that fails or times out is requested again.
            drop(runtime.block_on(raw.pd().split_regions(vec![boundary.clone()])));
            let regions = runtime.block_on(raw.pd().scan_regions(Default::default(), Default::default(), 10));
            regions.is_ok_and(|regions| regions.len() > 1)
        });
        Rig { raw, runtime, cluster }
    }

    /// Starts a proxy with two threads. Its first pool is for Redis and its second for memcached.
    pub fn proxy(&self) -> Proxy {
        self.proxy_with("")
    }

    /// Like [`Rig::proxy`], with more options for both pools.
    pub fn proxy_with(&self, options: &str) -> Proxy {
        proxy(
            self.cluster.pd(),
            &format!("timeout-request = \"45s\"\nscript-time-max = \"1m\"\n{options}"),
        )
    }

    /// Returns the configuration of [`pool`] for this cluster.
    pub fn pool(&self, options: &str) -> String {
        pool(self.cluster.pd(), options)
    }
}

/// The settings of the process. The last address of the proxy is that of its metrics.
const SERVER: &str = "[server]\nthreads = 2\ndrain = \"1m\"\nadmin-addr = \"127.0.0.1:0\"\n";

fn pool_table(protocol: &str, pd: &str, options: &str) -> String {
    format!(
        "[[pools]]\nname = \"{protocol}\"\nprotocol = \"{protocol}\"\nlisten = \"127.0.0.1:0\"\nbackend = \"ferrite\"\n\
         servers = [\"{pd}\"]\nferrite-prefix = \"{PREFIX}\"\n{options}\n"
    )
}

/// Returns the configuration of a proxy with one Redis pool, without `admin`.
pub fn pool(pd: &str, options: &str) -> String {
    format!("{SERVER}{}timeout-request = \"45s\"\n", pool_table("redis", pd, options))
}

/// Starts the proxy of [`Rig::proxy`] for any PD address.
pub fn proxy(pd: &str, options: &str) -> Proxy {
    let pools = ["redis", "memcached"].map(|protocol| pool_table(protocol, pd, &format!("admin = true\n{options}")));
    Proxy::start(&format!("{SERVER}{}", pools.concat()))
}

/// Sends Redis commands in one write and returns their raw replies. Arguments are separated by spaces.
pub fn pipeline_raw(client: &mut Client, commands: &[impl AsRef<str>]) -> Vec<Vec<u8>> {
    let mut bytes = Vec::new();
    for command in commands {
        let args: Vec<_> = command.as_ref().split(' ').map(str::as_bytes).collect();
        cache_proxy::resp::write::request(&mut bytes, &args);
    }
    client.send(&bytes);
    commands.iter().map(|_| client.reply().expect("a reply")).collect()
}

/// Like [`pipeline_raw`], with replies in the form of [`Client::ask`].
pub fn pipeline(client: &mut Client, commands: &[impl AsRef<str>]) -> Vec<String> {
    pipeline_raw(client, commands).iter().map(|reply| short(reply)).collect()
}

/// Runs `work(0)` to `work(count - 1)` concurrently and concatenates their results.
pub fn concurrently<T: Send>(count: usize, work: impl Fn(usize) -> Vec<T> + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..count).map(|index| scope.spawn(move || work(index))).collect();
        let results = threads.into_iter().map(|thread| thread.join().expect("does not panic"));
        results.flatten().collect()
    })
}

/// Returns every way to pick one entry from each list, joined by spaces. An entry of `_` adds nothing.
pub fn combinations(lists: &[&[&str]]) -> Vec<String> {
    let mut all = vec![Vec::new()];
    for list in lists {
        let extend = |start: &Vec<_>| list.iter().map(|entry| [&start[..], &[*entry]].concat()).collect::<Vec<_>>();
        all = all.iter().flat_map(extend).collect();
    }
    let join = |words: Vec<&str>| words.into_iter().filter(|word| *word != "_").collect::<Vec<_>>().join(" ");
    all.into_iter().map(join).collect()
}
