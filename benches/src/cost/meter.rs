//! Runs a cluster under a tool that counts, and reads the counts while it runs.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::process::Command;

use crate::compare::cluster::{Cluster, Setup, Sleeps};
use crate::compare::results::{Figure, Sample};
use crate::compare::{self, System};

/// The entry points of jemalloc that Rust's global allocator calls.
const ALLOCATORS: [&str; 5] = [
    "_rjem_malloc",
    "_rjem_mallocx",
    "_rjem_calloc",
    "_rjem_realloc",
    "_rjem_rallocx",
];
/// The functions of the C library through which the engine and the Raft log sync.
const SYNCS: [&str; 2] = ["fsync", "fdatasync"];

/// Each needs its own run. Valgrind serializes threads and turns clock reads into system calls, and strace makes threads sleep.
#[derive(Clone, Copy, PartialEq)]
pub enum Tool {
    /// Counts instructions, allocations and syncs.
    Callgrind,
    /// Counts thread sleeps and bytes written, at full speed. The stores count their Raft messages.
    Kernel,
    /// Counts system calls.
    Strace,
}

pub struct Meter {
    tool: Tool,
    /// Dropped before the directory.
    pub cluster: Cluster,
    /// Holds the tool's files.
    dir: TempDir,
    dumps: usize,
    reset_at: MonoTime,
    /// The counters of [`Tool::Kernel`] at the last reset. Raft messages are counted only between several stores.
    sleeps: Sleeps,
    bytes: u64,
    messages: Option<f64>,
}

impl Meter {
    pub async fn start(tool: Tool, stores: u64, system: &System, parent: &Path) -> Result<Meter> {
        let dir = tempfile::tempdir_in(parent)?;
        let out = dir.path().join("out").display().to_string();
        let wrapper = match tool {
            Tool::Callgrind => vec![
                "valgrind".to_owned(),
                "--tool=callgrind".to_owned(),
                "--dump-line=no".to_owned(),
                format!("--callgrind-out-file={out}.%p"),
                format!("--vgdb-prefix={out}"),
            ],
            Tool::Kernel => Vec::new(),
            // With -D, the server is our child, and strace exits with it. With -A, its log can be shared and truncated.
            Tool::Strace => ["strace", "-DfAqq", "--raw=all", "--signal=none", "-o", &out]
                .map(str::to_owned)
                .into(),
        };
        let setup = Setup {
            has_status_port: tool == Tool::Kernel && stores > 1,
            wrapper,
            ..Setup::stores(stores)
        };
        Ok(Meter {
            tool,
            cluster: system.start(&setup, parent).await?,
            dir,
            dumps: 0,
            reset_at: MonoTime::now(),
            sleeps: Sleeps::default(),
            bytes: 0,
            messages: None,
        })
    }

    pub async fn reset(&mut self) -> Result<()> {
        // A command takes a while to reach callgrind. So does that of `read`, so both are timed when they are sent.
        self.reset_at = MonoTime::now();
        match self.tool {
            Tool::Callgrind => self.send_to_callgrind("zero").await?,
            // Serving the metrics writes bytes and wakes threads, so they are read first here and last in `read`.
            Tool::Kernel => {
                self.messages = self.cluster.status.map(|_| self.cluster.raft_messages()).transpose()?;
                (self.sleeps, self.bytes) = (self.cluster.sleeps(), self.cluster.write_call_bytes()?);
            }
            Tool::Strace => drop(File::create(self.dir.path().join("out")).context("truncate strace's log")?),
        }
        Ok(())
    }

    /// Returns the counts of all servers and the seconds since the last reset. Under callgrind, it waits for a whole number.
    pub async fn read(&mut self) -> Result<(Sample, f64)> {
        if self.tool == Tool::Callgrind {
            let begun = MonoTime::now().since(self.reset_at).subsec_nanos();
            tokio::time::sleep(Duration::from_secs(1) - Duration::new(0, begun)).await;
        }
        let seconds = MonoTime::now().since(self.reset_at).as_secs_f64();
        self.cluster.check_alive()?;
        let mut counts = Sample::new();
        match self.tool {
            Tool::Callgrind => {
                self.send_to_callgrind("dump").await?;
                self.dumps += 1;
                for path in self.last_dumps() {
                    for (figure, count) in parse_callgrind(&fs::read_to_string(path).context("read callgrind's dump")?)? {
                        *counts.entry(figure).or_default() += count;
                    }
                }
            }
            Tool::Kernel => {
                counts.insert(Figure::Sleeps, self.cluster.sleeps().since(&self.sleeps) as f64);
                counts.insert(Figure::BytesWritten, (self.cluster.write_call_bytes()? - self.bytes) as f64);
                if let Some(before) = self.messages {
                    counts.insert(Figure::RaftMessages, self.cluster.raft_messages()? - before);
                }
            }
            Tool::Strace => {
                let log = fs::read(self.dir.path().join("out")).context("read strace's log")?;
                counts.insert(Figure::SystemCalls, count_system_calls(&log) as f64);
            }
        }
        Ok((counts, seconds))
    }

    /// Copies callgrind's output of the last [`Meter::read`] to `NAME.STORE.out`. Store 1 also runs PD.
    pub fn save_profiles(&self, dir: &Path, name: &str) -> Result<()> {
        for (dump, store) in self.last_dumps().zip(1..) {
            let path = dir.join(format!("{name}.{store}.out"));
            fs::copy(dump, &path).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    fn last_dumps(&self) -> impl Iterator<Item = PathBuf> {
        self.cluster
            .pids()
            .map(|pid| self.dir.path().join(format!("out.{pid}.{}", self.dumps)))
    }

    async fn send_to_callgrind(&mut self, command: &str) -> Result<()> {
        self.cluster.check_alive()?;
        let prefix = format!("--vgdb-prefix={}", self.dir.path().join("out").display());
        let vgdb = |pid: u32| {
            let mut vgdb = Command::new("vgdb");
            vgdb.arg(&prefix).arg(format!("--pid={pid}")).arg(command);
            vgdb
        };
        let mut commands: Vec<_> = self.cluster.pids().map(vgdb).collect();
        try_join_all(commands.iter_mut().map(compare::output)).await.map(drop)
    }
}

/// A dump names each function once, as `(ID) name`, and later only as `(ID)`. A `calls=` line follows the `cfn=` of its callee.
fn parse_callgrind(dump: &str) -> Result<Sample> {
    let (mut counted, mut callee) = (HashMap::<&str, Figure>::new(), "");
    let mut counts = Sample::from([(Figure::Allocations, 0.0), (Figure::Syncs, 0.0)]);
    for line in dump.lines() {
        if let Some(function) = line.strip_prefix("cfn=").or_else(|| line.strip_prefix("fn=")) {
            let (id, name) = function.split_once(' ').unwrap_or((function, ""));
            counted.extend(ALLOCATORS.contains(&name).then_some((id, Figure::Allocations)));
            counted.extend(SYNCS.contains(&name).then_some((id, Figure::Syncs)));
            callee = id;
        } else if let Some(calls) = line.strip_prefix("calls=")
            && let Some(figure) = counted.get(callee)
        {
            *counts.entry(*figure).or_default() += calls.split(' ').next().unwrap_or_default().parse::<f64>()?;
        } else if let Some(total) = line.strip_prefix("totals: ") {
            counts.insert(Figure::Instructions, total.parse()?);
        }
    }
    ensure!(counts.contains_key(&Figure::Instructions), "callgrind's dump has no totals");
    ensure!(
        counted.values().any(|figure| *figure == Figure::Allocations),
        "callgrind saw no call of jemalloc: measure a binary that has its symbols"
    );
    Ok(counts)
}

/// Each call appears once as `name(`. Lines cannot be counted, because the logs of several servers interleave within them.
fn count_system_calls(log: &[u8]) -> usize {
    log.windows(2)
        .filter(|pair| pair[0].is_ascii_alphanumeric() && pair[1] == b'(')
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_and_syncs_are_the_calls_of_their_functions() {
        let dump = "fn=(1) _rjem_malloc\n0 5\ncfn=(2) refill\ncalls=9 0\n0 1\n\nfn=(3) put\ncfn=(1)\ncalls=3 0\n0 6\n\
                    cfn=(4) _rjem_realloc\ncalls=2 0\n0 4\ncfn=(5) fdatasync\ncalls=7 0\n0 9\n\ntotals: 77\n";
        let expected = Sample::from([(Figure::Instructions, 77.0), (Figure::Allocations, 5.0), (Figure::Syncs, 7.0)]);
        assert_eq!(parse_callgrind(dump).unwrap(), expected);
        assert!(
            parse_callgrind("fn=(1) 0x1234\n0 5\ntotals: 5\n").is_err(),
            "a stripped binary"
        );
    }

    #[test]
    fn an_interrupted_system_call_counts_once() {
        let log = "7  fdatasync(0x5 <unfinished ...>\n8  read(0x3, 0x7f, 0x89  write(0x3, 0x7f, 0x8) = 0x8\n\
                   ) = -1 EAGAIN (Resource temporarily unavailable)\n7  <... fdatasync resumed>) = 0\n";
        assert_eq!(count_system_calls(log.as_bytes()), 3);
    }
}
