//! `kv` and `txn`: released commands that stand for cases of `ycsb`. This translates their options.

use anyhow::{Context, Result, ensure};
use clap::{Args as _, FromArgMatches as _};

use super::Args;
use crate::compare::generator::KEY_BYTES;
use crate::spread;

const RECORDS: u32 = 10_000;
const RECORDS_QUICK: u32 = 500;
/// The names that `txn --only` matches, and their steps.
const PROTOCOLS: [(&str, &str); 4] = [
    ("1PC", "put"),
    ("async commit", "put/async"),
    ("2PC", "put/2pc"),
    ("pessimistic", "f/pessimistic"),
];

/// `ferrite-bench` accepts each name with and without `ycsb`.
#[derive(clap::Subcommand)]
pub enum Alias {
    /// Run the YCSB workloads `put` and `c` on three stores, and `footprint` on one.
    Kv(Kv),
    /// Run the YCSB workload `put` with 1PC, async commit and 2PC, and `f` with pessimistic locks, on three stores.
    Txn(Txn),
}

#[derive(clap::Args)]
pub struct Kv {
    /// Comma-separated parts: `ferrite` (three stores) and `single` (the footprint of one server).
    #[arg(long, value_delimiter = ',', default_value = "ferrite,single", hide_possible_values = true)]
    #[arg(value_parser = ["ferrite", "single", "floor", "echo", "etcd", "failover"])]
    only: Vec<String>,
    /// Comma-separated operations to measure.
    #[arg(long, value_delimiter = ',', default_value = "put,get", value_parser = ["put", "get"])]
    ops: Vec<String>,
    /// Number of keys to load. Gets choose among them uniformly.
    #[arg(long, default_value_t = RECORDS)]
    keys: u32,
    #[arg(long, hide = true)]
    forms: Vec<String>,
    #[arg(long, hide = true)]
    key_bytes: Option<usize>,
    #[arg(long, hide = true)]
    idle_seconds: Option<f64>,
    #[arg(long, hide = true)]
    kills: Option<usize>,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args)]
pub struct Txn {
    /// Measure only the workloads whose name contains this text: `1PC`, `async commit`, `2PC` or `pessimistic`.
    #[arg(long)]
    only: Option<String>,
    #[arg(long, hide = true)]
    no_etcd: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args)]
struct Options {
    /// Run a short smoke test. Its results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Numbers of closed-loop clients.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<u64>,
    /// Number of times that each workload is measured. Results are medians.
    #[arg(long, default_value_t = spread::ROUNDS)]
    rounds: usize,
    /// Duration of each measurement in seconds, after its warm-up.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Duration of each warm-up in seconds.
    #[arg(long, default_value_t = 0.5)]
    warm_up_seconds: f64,
    /// Size of each value.
    #[arg(long, default_value_t = 128)]
    value_bytes: u32,
    #[arg(long, hide = true)]
    connections: Option<usize>,
    /// Directory for all data, on a real disk. The data is removed afterwards [default: target].
    #[arg(long)]
    dir: Option<String>,
    /// Directory for the result files, which are named after the command [default: target/bench].
    #[arg(long)]
    out: Option<String>,
    /// The `ferrite` binary to measure [default: target/release/ferrite].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<String>,
    /// The load generator, built from benches/client-go.
    #[arg(long, env = "CLIENT_GO")]
    client_go: Option<String>,
}

impl Alias {
    /// Returns the name of the result files, and the equivalent options of `ycsb`. Warns about options that have no equivalent.
    pub fn expand(&self) -> Result<(&'static str, Args)> {
        let (name, words) = match self {
            Alias::Kv(kv) => ("kv", kv.options.words(&kv.cases()?)),
            Alias::Txn(txn) => ("txn", txn.options.words(&txn.cases()?)),
        };
        let matches = Args::augment_args(clap::Command::new("ycsb")).try_get_matches_from(&words);
        let matches = matches.with_context(|| format!("`{name}` stands for `{}`", words.join(" ")))?;
        Ok((name, Args::from_arg_matches(&matches)?))
    }
}

impl Kv {
    fn cases(&self) -> Result<Vec<String>> {
        warn_if_given("--forms", !self.forms.is_empty());
        warn_if_given("--key-bytes", self.key_bytes.is_some());
        warn_if_given("--idle-seconds", self.idle_seconds.is_some());
        warn_if_given("--kills", self.kills.is_some());
        let steps = Vec::from_iter(self.ops.iter().map(|op| if op == "get" { "c" } else { "put" }));
        let mut cases = Vec::new();
        for part in &self.only {
            match part.as_str() {
                "ferrite" => cases.extend(self.options.cases("api=raw", self.keys, &steps)),
                "single" => cases.push("size=1MiB,run=footprint".to_owned()),
                _ => warn_if_given(&format!("--only {part}"), true),
            }
        }
        ensure!(
            !cases.is_empty(),
            "--only {} selects no workload: use ferrite or single",
            self.only.join(",")
        );
        Ok(cases)
    }
}

impl Txn {
    fn cases(&self) -> Result<Vec<String>> {
        warn_if_given("--no-etcd", self.no_etcd);
        let only = self.only.as_deref().unwrap_or_default();
        let steps = Vec::from_iter(
            PROTOCOLS
                .iter()
                .filter(|(name, _)| name.contains(only))
                .map(|(_, step)| *step),
        );
        ensure!(
            !steps.is_empty(),
            "--only {only:?} selects no workload: use 1PC, async, 2PC or pessimistic"
        );
        Ok(self.options.cases("api=txn,regions=2", RECORDS, &steps))
    }
}

impl Options {
    /// Returns a case for each number of clients.
    fn cases(&self, settings: &str, records: u32, steps: &[&str]) -> Vec<String> {
        let (clients, records) = if self.quick {
            (&[1, 16][..], RECORDS_QUICK)
        } else {
            (&self.clients[..], records)
        };
        let (value, run) = (u64::from(self.value_bytes), steps.join("+"));
        let size = u64::from(records).saturating_mul(KEY_BYTES + value);
        let case = |clients| format!("{settings},stores=3,keys=uniform,value={value}B,size={size}B,clients={clients},run={run}");
        clients.iter().map(case).collect()
    }

    /// Returns the command line of `ycsb`.
    fn words(&self, cases: &[String]) -> Vec<String> {
        warn_if_given("--connections", self.connections.is_some());
        let (rounds, warm_up, seconds) = if self.quick {
            (1, 0.1, 0.3)
        } else {
            (self.rounds, self.warm_up_seconds, self.seconds)
        };
        let mut words = vec![
            "ycsb".to_owned(),
            format!("--rounds={rounds}"),
            format!("--warm-up={:.0}ms", warm_up * 1e3),
            format!("--duration={:.0}ms", seconds * 1e3),
        ];
        words.extend(self.quick.then(|| "--settle=1s".to_owned()));
        words.extend(cases.iter().map(|case| format!("--case={case}")));
        for (flag, path) in [
            ("dir", &self.dir),
            ("out", &self.out),
            ("ferrite", &self.ferrite),
            ("client-go", &self.client_go),
        ] {
            words.extend(path.as_ref().map(|path| format!("--{flag}={path}")));
        }
        words
    }
}

fn warn_if_given(option: &str, is_given: bool) {
    if is_given {
        eprintln!("warning: {option} has no equivalent in `ycsb`, and is ignored");
    }
}
