//! `support-bundle`: collects the diagnostics of all reachable nodes into one archive.
//!
//! It uses plain HTTP requests and no database client, so it works without a PD leader. A failed request costs only its own file.
//! Everything that can contain keys passes through `redact` on this side, whatever the release of the node.

mod archive;
mod redact;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use dashboard::{Client, Summary};
use futures::StreamExt;
use serde_json::{Value, json};

use self::archive::Archive;
use super::Args;
use super::output::Output;

/// The number of nodes that are read at once.
const CONCURRENCY: usize = 8;
/// How much of the end of a local log is included.
const LOG_BYTES_MAX: u64 = 32 << 20;
/// The time that a node may take to resolve a profile's symbols.
const SYMBOLS_TIMEOUT: Duration = Duration::from_secs(30);

const STATUS_PATH: &str = "/debug/support/status";

/// A file's name in the bundle, the path that serves it, and its redaction.
type Source = (&'static str, &'static str, fn(&[u8]) -> Vec<u8>);

const NODE_FILES: [Source; 5] = [
    ("status.json", STATUS_PATH, redact::json),
    ("config.json", "/debug/support/config", redact::json),
    ("metrics.txt", "/debug/support/metrics", <[u8]>::to_vec),
    ("recent.log", "/debug/support/log", redact::log),
    ("file.log", "/debug/support/log-file", redact::log),
];

const CLUSTER_FILES: [Source; 7] = [
    ("health.json", Summary::PATH, redact::json),
    ("events.json", "/dashboard/api/events", redact::json),
    ("members.json", "/pd/api/v1/members", redact::json),
    ("stores.json", "/pd/api/v1/stores", redact::json),
    ("config.json", "/pd/api/v1/config", redact::json),
    ("schedulers.json", "/pd/api/v1/schedulers", redact::json),
    ("rules.json", "/pd/api/v1/config/rules", redact::json),
];

const PROFILES: [(&str, &str); 2] = [("cpu.folded", "/debug/pprof/profile"), ("heap.folded", "/debug/pprof/heap")];

/// Collect the logs, metrics, configuration and profiles of all reachable nodes into an archive.
///
/// The archive has no keys, values or credentials. It does contain addresses, paths, and the names of certificates, keyspaces and
/// rules. Requires the admin role. The exit code is 1 if something is missing; README.txt in the archive lists it.
#[derive(Debug, clap::Args)]
pub struct BundleArgs {
    /// The .tar.gz file to create. It must not exist [default: ferrite-support-TIME.tar.gz].
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Store, PD or status addresses of further nodes, for when no PD member can list them.
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    node: Vec<String>,
    /// Also include the end of this local log, such as that of a node that is down. Can be repeated.
    #[arg(long, value_name = "FILE")]
    include_log: Vec<PathBuf>,
    /// Duration of each node's CPU profile and heap profile. 0 omits them.
    #[arg(long, value_name = "NUMBER", default_value_t = 5, value_parser = clap::value_parser!(u64).range(..=60))]
    profile_seconds: u64,
}

/// A file's path in the bundle, and its content or the reason why it is missing.
type Collected = (String, Result<Vec<u8>, String>);

struct Collector {
    client: Client,
    timeout: Duration,
    profile_seconds: u64,
}

/// Runs the command. Returns true if nothing is missing.
pub async fn run(args: &Args, out: &mut Output<impl Write>, bundle: &BundleArgs) -> anyhow::Result<bool> {
    let now = jiff::Timestamp::now();
    let name = format!("ferrite-support-{}", now.strftime("%Y%m%d-%H%M%S"));
    let path = bundle.to.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let dialer = super::entry::dialer(args).await?;
    let collector = Collector {
        client: Client::new(dialer),
        timeout: args.timeout.0,
        profile_seconds: bundle.profile_seconds,
    };
    let mut archive = Archive::create(&path, name, now.as_second().try_into().unwrap_or(0))?;
    let (mut files, mut missing) = (0, Vec::new());
    let mut add = |collected: Vec<Collected>| -> anyhow::Result<()> {
        for (name, content) in collected {
            match content {
                Ok(content) if content.is_empty() => {}
                Ok(content) => {
                    archive.add(&name, &content)?;
                    files += 1;
                }
                Err(reason) => missing.push(backup::redact_urls(&format!("{name}: {reason}"))),
            }
        }
        Ok(())
    };
    for (number, log) in (1..).zip(&bundle.include_log) {
        // `ctl` would attribute an `io::Error` to standard output.
        let content = read_end(log).map_err(|error| anyhow!("read {}: {error}", log.display()))?;
        let name = file_name(&log.file_name().unwrap_or_default().to_string_lossy());
        add(vec![(format!("logs/{number}-{name}"), Ok(redact::log(&content)))])?;
    }

    let members: Vec<String> = super::endpoints(args).into_iter().map(str::to_owned).collect();
    let mut addresses = Vec::new();
    match collector.client.summary(&members, collector.timeout).await {
        Ok((member, summary)) => {
            add(collector.files(&member, "cluster", &CLUSTER_FILES).await)?;
            if summary.stores.is_empty() {
                let reason = "PD lists no stores; name them with --node".to_owned();
                add(vec![("nodes".to_owned(), Err(reason))])?;
            }
            // A store that has not started since the cluster moved has no address.
            addresses.extend(
                summary
                    .members
                    .into_iter()
                    .chain(summary.stores)
                    .filter(|address| !address.is_empty()),
            );
        }
        Err(error) => {
            add(vec![(
                "cluster".to_owned(),
                Err(format!("{error}; name the stores with --node")),
            )])?;
            addresses.extend(members);
        }
    }
    addresses.extend(bundle.node.iter().cloned());
    let (nodes, unreachable) = collector.find_processes(addresses).await;
    add(unreachable)?;
    let mut results = futures::stream::iter(&nodes)
        .map(|node| collector.node(node))
        .buffer_unordered(CONCURRENCY);
    while let Some(collected) = results.next().await {
        add(collected)?;
    }

    missing.iter().for_each(|line| eprintln!("missing {line}"));
    if files == 0 {
        bail!("nothing could be collected; check --pd-addr and the TLS flags, or pass --node or --include-log");
    }
    archive.add("README.txt", readme(now, &missing).as_bytes())?;
    archive.finish()?;
    out.card(vec![
        ("file", json!(path.to_string_lossy())),
        ("nodes", json!(nodes.len())),
        ("missing", json!(missing.len())),
    ])?;
    Ok(missing.is_empty())
}

impl Collector {
    /// Returns one address of each process that responds, and the addresses that do not respond. A process can have a PD, a store
    /// and a status address.
    async fn find_processes(&self, mut addresses: Vec<String>) -> (Vec<String>, Vec<Collected>) {
        let mut seen = BTreeSet::new();
        addresses.retain(|address| seen.insert(address.clone()));
        let statuses = futures::stream::iter(&addresses).map(|address| self.client.get(address, STATUS_PATH, self.timeout));
        let statuses: Vec<_> = statuses.buffered(8 * CONCURRENCY).collect().await;
        let (mut processes, mut unreachable) = (BTreeMap::new(), Vec::new());
        for (address, status) in addresses.into_iter().zip(statuses) {
            let status: Value = match status {
                Err(error @ dashboard::Error::Unreachable { .. }) => {
                    unreachable.push((directory(&address), Err(error.to_string())));
                    continue;
                }
                // A node that fails this request may still have profiles.
                status => serde_json::from_slice(&status.unwrap_or_default()).unwrap_or_default(),
            };
            let own_address = status["pd"]["address"].as_str().or(status["stores"][0]["address"].as_str());
            let process = own_address.unwrap_or(&address).to_owned();
            processes.entry(process).or_insert(address);
        }
        (processes.into_values().collect(), unreachable)
    }

    async fn node(&self, address: &str) -> Vec<Collected> {
        let dir = directory(address);
        let mut collected = self.files(address, &dir, &NODE_FILES).await;
        let seconds = self.profile_seconds;
        // A node records only one profile at a time.
        for (name, path) in PROFILES.into_iter().filter(|_| seconds > 0) {
            let timeout = Duration::from_secs(seconds) + SYMBOLS_TIMEOUT + self.timeout;
            let path = format!("{path}?format=folded&seconds={seconds}");
            let profile = self.client.get(address, &path, timeout).await;
            collected.push((
                format!("{dir}/{name}"),
                profile.map(Vec::from).map_err(|error| error.to_string()),
            ));
        }
        collected
    }

    async fn files(&self, address: &str, dir: &str, sources: &[Source]) -> Vec<Collected> {
        let fetch = async |(name, path, redact): &Source| {
            let body = self.client.get(address, path, self.timeout).await;
            (
                format!("{dir}/{name}"),
                body.map(|body| redact(&body)).map_err(|error| error.to_string()),
            )
        };
        futures::future::join_all(sources.iter().map(|source| fetch(source))).await
    }
}

fn directory(address: &str) -> String {
    format!("nodes/{}", file_name(net::addr::strip_scheme(address)))
}

/// Makes a safe file name. A long one keeps its start and end, which hold the host and the port.
fn file_name(text: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
    let name: String = text.chars().map(|c| if is_safe(c) { c } else { '_' }).collect();
    match name.len() {
        ..=72 => name.trim_start_matches('.').to_owned(),
        length => format!("{}_{}", &name[..60], &name[length - 11..]),
    }
}

/// Reads at most [`LOG_BYTES_MAX`] from the end of a file, or from the start of a pipe.
fn read_end(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    if file.metadata()?.len() > LOG_BYTES_MAX {
        file.seek(SeekFrom::End(-(LOG_BYTES_MAX as i64)))?;
    }
    let mut content = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

fn readme(now: jiff::Timestamp, missing: &[String]) -> String {
    let mut text = format!(
        "Ferrite support bundle, collected at {now:.0} by version {}.\n\n\
         cluster/  health, events, members, stores and scheduling, as PD reports them\n\
         nodes/    status, configuration, metrics, logs and profiles (folded stacks) of each process\n\
         logs/     the files given with --include-log\n\n\
         Keys, values and credentials are left out.\n",
        env!("CARGO_PKG_VERSION")
    );
    if !missing.is_empty() {
        write!(text, "\nMissing:\n{}\n", missing.join("\n")).expect("a string can grow");
    }
    text
}
