//! Runs a cluster under a tool that counts, and reads the counts while it runs.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::process::Command;

use super::profile::Profile;
use crate::compare::cluster::{Cluster, Setup, Sleeps};
use crate::compare::results::{Figure, Sample};
use crate::compare::{self, System};
use crate::spread::Spread;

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
    /// The counts of the slices since the last [`Meter::finish`]. Callgrind's are in its dumps.
    slices: Vec<Sample>,
    /// The counters of [`Tool::Kernel`] at the start of the slice. Raft messages are counted only between several stores.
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
                "--separate-recs=1".to_owned(),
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
            slices: Vec::new(),
            sleeps: Sleeps::default(),
            bytes: 0,
            messages: None,
        })
    }

    pub fn begin_slice(&mut self) -> Result<()> {
        match self.tool {
            // Each dump resets the counts, and does so faster than the command `zero`.
            Tool::Callgrind => {}
            // Serving the metrics writes bytes and wakes threads, so they are read first here and last in `end_slice`.
            Tool::Kernel => {
                self.messages = self.cluster.status.map(|_| self.cluster.raft_messages()).transpose()?;
                (self.sleeps, self.bytes) = (self.cluster.sleeps(), self.cluster.write_call_bytes()?);
            }
            Tool::Strace => drop(File::create(self.dir.path().join("out")).context("truncate strace's log")?),
        }
        Ok(())
    }

    pub async fn end_slice(&mut self) -> Result<()> {
        self.cluster.check_alive()?;
        let mut counts = Sample::new();
        match self.tool {
            Tool::Callgrind => self.dump().await?,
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
        self.slices.push(counts);
        Ok(())
    }

    /// Returns the counts of all servers for one slice without background work. The slices must have had equal work.
    pub fn finish(&mut self) -> Result<Sample> {
        let slices = std::mem::take(&mut self.slices);
        if self.tool != Tool::Callgrind {
            return Ok(typical(&slices));
        }
        let mut counts = Sample::new();
        for pid in self.cluster.pids() {
            let read = |dump| Profile::parse(&fs::read_to_string(self.dump_path(pid, dump)).context("read callgrind's dump")?);
            let mut least = read(self.dumps)?;
            for dump in self.dumps + 1 - slices.len()..self.dumps {
                least.keep_least(&read(dump)?);
            }
            least.add_to(&mut counts);
        }
        Ok(counts)
    }

    /// Copies callgrind's output for the last slice to `NAME.STORE.out`. Store 1 also runs PD.
    pub fn save_profiles(&self, dir: &Path, name: &str) -> Result<()> {
        for (pid, store) in self.cluster.pids().zip(1..) {
            let path = dir.join(format!("{name}.{store}.out"));
            fs::copy(self.dump_path(pid, self.dumps), &path).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }

    fn dump_path(&self, pid: u32, dump: usize) -> PathBuf {
        self.dir.path().join(format!("out.{pid}.{dump}"))
    }

    async fn dump(&mut self) -> Result<()> {
        self.dumps += 1;
        let prefix = format!("--vgdb-prefix={}", self.dir.path().join("out").display());
        let vgdb = |pid: u32| {
            let mut vgdb = Command::new("vgdb");
            vgdb.args([&prefix, &format!("--pid={pid}"), "--max-invoke-ms=5", "dump"]);
            vgdb
        };
        let mut commands: Vec<_> = self.cluster.pids().map(vgdb).collect();
        try_join_all(commands.iter_mut().map(compare::output)).await.map(drop)
    }
}

/// Returns the median of each figure. For the bytes written it returns the mean, because the WAL is written in bursts.
fn typical(slices: &[Sample]) -> Sample {
    let typical = |figure: &Figure| {
        let counts = slices.iter().map(|slice| slice[figure]);
        match figure {
            Figure::BytesWritten => Some((*figure, counts.sum::<f64>() / slices.len() as f64)),
            _ => Some((*figure, Spread::of(counts)?.median)),
        }
    };
    slices.iter().take(1).flat_map(Sample::keys).filter_map(typical).collect()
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
    fn a_burst_counts_only_for_the_bytes_written() {
        let sample = |sleeps, bytes| Sample::from([(Figure::Sleeps, sleeps), (Figure::BytesWritten, bytes)]);
        let slices = [sample(9.0, 0.0), sample(500.0, 300.0), sample(10.0, 0.0)];
        assert_eq!(typical(&slices), sample(10.0, 100.0));
    }

    #[test]
    fn an_interrupted_system_call_counts_once() {
        let log = "7  fdatasync(0x5 <unfinished ...>\n8  read(0x3, 0x7f, 0x89  write(0x3, 0x7f, 0x8) = 0x8\n\
                   ) = -1 EAGAIN (Resource temporarily unavailable)\n7  <... fdatasync resumed>) = 0\n";
        assert_eq!(count_system_calls(log.as_bytes()), 3);
    }
}
