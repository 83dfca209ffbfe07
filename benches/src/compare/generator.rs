//! Drives the load generator in `benches/client-go`, which uses TiKV's client for Go.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// All keys start with this.
pub const PREFIX: &str = "ycsb/";
pub const KEY_BYTES: u64 = 24;

#[derive(clap::Args)]
#[group(id = "generator")]
pub struct Args {
    /// The load generator, built from benches/client-go.
    // The type is optional because the aliases of `ycsb` lift the requirement.
    #[arg(long, env = "CLIENT_GO", required = true)]
    client_go: Option<PathBuf>,
}

/// Records with incompressible values.
#[derive(Clone, Copy, Debug)]
pub struct DataSet {
    pub is_txn: bool,
    pub records: u64,
    pub value_bytes: u64,
    /// Whether requests choose records uniformly, instead of by YCSB's scrambled Zipfian distribution.
    pub is_uniform: bool,
}

/// One run. `benches/client-go/main.go` describes the fields.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Request {
    pub workload: &'static str,
    pub clients: u64,
    pub seconds: f64,
    pub operations: u64,
    pub rate: f64,
    pub load_end: u64,
    pub seed: u64,
    pub continues: bool,
    pub locking: &'static str,
    pub commit: &'static str,
}

/// The result of a run. A load counts each record as an operation.
#[derive(Default, Deserialize)]
pub struct Reply {
    pub operations: u64,
    pub seconds: f64,
    pub per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub retries: u64,
    /// The records that exist.
    pub records: u64,
    /// The records written in all runs.
    pub written: u64,
    /// The operations of each whole second.
    pub timeline: Vec<u64>,
}

/// A process that is connected to one cluster. Killed when dropped.
pub struct Generator {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _child: Child,
}

impl DataSet {
    /// Returns raw, Zipfian records whose keys and values total `bytes`.
    pub fn of_size(bytes: u64, value_bytes: u64) -> DataSet {
        DataSet {
            is_txn: false,
            records: bytes / (KEY_BYTES + value_bytes),
            value_bytes,
            is_uniform: false,
        }
    }

    pub fn record_bytes(&self) -> u64 {
        KEY_BYTES + self.value_bytes
    }

    /// Returns the region boundaries that divide the data set with this `number` into equal parts.
    pub fn boundaries(&self, number: usize, regions: u64) -> Vec<Bytes> {
        let boundary = |part: u64| {
            let key = format!("{}{:016x}", self.prefix(number), u64::MAX / regions * part).into_bytes();
            Bytes::from(if self.is_txn { base::codec::encode_bytes(&key) } else { key })
        };
        (1..regions).map(boundary).collect()
    }

    fn prefix(&self, number: usize) -> String {
        format!("{PREFIX}{}{number:02}", if self.is_txn { 't' } else { 'r' })
    }
}

impl Reply {
    /// Adds the reply of a run that has continued this one. The timeline is that of the last run.
    pub fn append(&mut self, next: Reply) {
        let seconds = self.seconds + next.seconds;
        *self = Reply {
            operations: self.operations + next.operations,
            seconds,
            per_second: (self.per_second * self.seconds + next.per_second * next.seconds) / seconds,
            retries: self.retries + next.retries,
            ..next
        };
    }
}

impl Request {
    /// Returns a request for one client, with optimistic transactions that use the fastest commit protocol.
    pub const fn new(workload: &'static str) -> Request {
        Request {
            workload,
            clients: 1,
            seconds: 0.0,
            operations: 0,
            rate: 0.0,
            load_end: 0,
            seed: 0,
            continues: false,
            locking: "optimistic",
            commit: "1pc",
        }
    }

    pub const fn with_locking(self, locking: &'static str) -> Request {
        Request { locking, ..self }
    }

    pub const fn with_commit(self, commit: &'static str) -> Request {
        Request { commit, ..self }
    }
}

impl Generator {
    /// Data sets with different numbers have different keys.
    pub async fn start(args: &Args, pd: &str, data: &DataSet, number: usize) -> Result<Generator> {
        Generator::start_with(args, pd, &[], data, number).await
    }

    /// Like [`Generator::start`], with further flags.
    pub async fn start_with(args: &Args, pd: &str, flags: &[String], data: &DataSet, number: usize) -> Result<Generator> {
        let program = args.client_go.as_ref().expect("--client-go is required");
        let mut command = Command::new(program);
        command.args(flags).args([
            format!("-pd={pd}"),
            format!("-prefix={}", data.prefix(number)),
            format!("-txn={}", data.is_txn),
            format!("-records={}", data.records),
            format!("-value={}", data.value_bytes),
            format!("-uniform={}", data.is_uniform),
        ]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("start {}", program.display()))?;
        let mut generator = Generator {
            input: child.stdin.take().expect("it is a pipe"),
            output: BufReader::new(child.stdout.take().expect("it is a pipe")).lines(),
            _child: child,
        };
        // The first line reports that it is connected.
        generator.read_line().await?;
        Ok(generator)
    }

    /// Writes all records, in batches of 64 keys in random order.
    pub async fn load(&mut self, clients: u64) -> Result<Reply> {
        self.run(Request {
            clients,
            ..Request::new("load")
        })
        .await
    }

    pub async fn run(&mut self, request: Request) -> Result<Reply> {
        let line = serde_json::to_string(&request)? + "\n";
        self.input
            .write_all(line.as_bytes())
            .await
            .context("send a request to the load generator")?;
        let reply = self.read_line().await?;
        serde_json::from_str(&reply).with_context(|| format!("parse the load generator's reply {reply:?}"))
    }

    async fn read_line(&mut self) -> Result<String> {
        self.output.next_line().await?.context("the load generator exited: see above")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_divide_the_keys_evenly() {
        let raw = DataSet::of_size(1 << 20, 100);
        assert_eq!(raw.boundaries(3, 2), ["ycsb/r037fffffffffffffff"]);
        assert!(raw.boundaries(3, 1).is_empty());
        let boundaries = DataSet { is_txn: true, ..raw }.boundaries(0, 32);
        assert_eq!(boundaries.len(), 31);
        assert!(boundaries.is_sorted() && boundaries.iter().all(|key| base::codec::is_encoded(key)));
    }

    #[test]
    fn the_throughput_of_slices_is_weighted_by_their_length() {
        let mut total = Reply::default();
        for (operations, seconds) in [(300, 0.75), (200, 0.25)] {
            total.append(Reply {
                operations,
                seconds,
                per_second: operations as f64 / seconds,
                ..Reply::default()
            });
        }
        assert_eq!((total.operations, total.per_second), (500, 500.0));
    }
}
