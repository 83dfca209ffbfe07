//! Drives the load generator in `benches/client-go`, which uses TiKV's client for Go.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// All keys start with this.
pub const PREFIX: &str = "ycsb/";
const KEY_BYTES: u64 = 24;

#[derive(clap::Args)]
#[group(id = "generator")]
pub struct Args {
    /// The load generator, built from benches/client-go.
    // The type is optional because the suites of `ycsb` lift the requirement.
    #[arg(long, env = "CLIENT_GO", required = true)]
    client_go: Option<PathBuf>,
}

/// Records with incompressible values.
#[derive(Clone, Copy, Debug)]
pub struct DataSet {
    pub is_txn: bool,
    pub records: u64,
    pub value_bytes: u64,
    /// Whether requests choose records uniformly, instead of by a Zipfian distribution.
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
    pub locking: &'static str,
    pub commit: &'static str,
}

/// The result of a run. A load counts each record as an operation.
#[derive(Deserialize)]
pub struct Reply {
    pub operations: u64,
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
            format!("-prefix={PREFIX}{}{number:02}", if data.is_txn { 't' } else { 'r' }),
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
