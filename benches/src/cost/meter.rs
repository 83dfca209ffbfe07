//! Runs a server under callgrind or strace, and reads their counts while it runs.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use tempfile::TempDir;
use tokio::process::Command;

use crate::compare::cluster::{Cluster, Setup};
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
const SYNCS: [&str; 2] = ["fsync", "fdatasync"];

#[derive(Clone, Copy)]
pub enum Tool {
    /// Counts instructions and allocations.
    Callgrind,
    /// Counts system calls and syncs.
    Strace,
}

pub struct Meter {
    tool: Tool,
    /// Dropped before the directory.
    cluster: Cluster,
    /// Holds the tool's files.
    dir: TempDir,
    dumps: usize,
    reset_at: MonoTime,
}

impl Meter {
    pub async fn start(tool: Tool, system: &System, parent: &Path) -> Result<Meter> {
        let dir = tempfile::tempdir_in(parent)?;
        let out = dir.path().join("out").display().to_string();
        let wrapper = match tool {
            Tool::Callgrind => vec![
                "valgrind".to_owned(),
                "--tool=callgrind".to_owned(),
                "--dump-line=no".to_owned(),
                format!("--callgrind-out-file={out}"),
                format!("--vgdb-prefix={out}"),
            ],
            // With -D, the server is our child, and strace exits with it. With -A, its log can be truncated.
            Tool::Strace => ["strace", "-DfAqq", "--raw=all", "--signal=none", "-o", &out]
                .map(str::to_owned)
                .into(),
        };
        let setup = Setup {
            has_status_port: false,
            wrapper,
            ..Setup::stores(1)
        };
        Ok(Meter {
            tool,
            cluster: system.start(&setup, parent).await?,
            dir,
            dumps: 0,
            reset_at: MonoTime::now(),
        })
    }

    pub fn pd(&self) -> &str {
        &self.cluster.pd
    }

    pub async fn reset(&mut self) -> Result<()> {
        match self.tool {
            Tool::Callgrind => self.send_to_callgrind("zero").await?,
            Tool::Strace => drop(File::create(self.dir.path().join("out")).context("truncate strace's log")?),
        }
        self.reset_at = MonoTime::now();
        Ok(())
    }

    /// Returns the counts and the seconds since the last reset.
    pub async fn read(&mut self) -> Result<(Sample, f64)> {
        let seconds = MonoTime::now().since(self.reset_at).as_secs_f64();
        let counts = match self.tool {
            Tool::Callgrind => {
                self.send_to_callgrind("dump").await?;
                self.dumps += 1;
                let path = self.dir.path().join(format!("out.{}", self.dumps));
                let dump = fs::read_to_string(&path).context("read callgrind's dump")?;
                fs::remove_file(path)?;
                parse_callgrind(&dump)?
            }
            Tool::Strace => parse_strace(&fs::read_to_string(self.dir.path().join("out")).context("read strace's log")?),
        };
        Ok((counts, seconds))
    }

    async fn send_to_callgrind(&mut self, command: &str) -> Result<()> {
        self.cluster.check_alive()?;
        let pid = self.cluster.pids().next().expect("the cluster has a server");
        let prefix = format!("--vgdb-prefix={}", self.dir.path().join("out").display());
        compare::output(Command::new("vgdb").args([&prefix, &format!("--pid={pid}"), command])).await?;
        Ok(())
    }
}

/// A dump names each function once, as `(ID) name`, and later only as `(ID)`. A `calls=` line follows the `cfn=` of its callee.
fn parse_callgrind(dump: &str) -> Result<Sample> {
    let (mut allocators, mut callee) = (HashSet::new(), "");
    let (mut instructions, mut allocations) = (None, 0.0);
    for line in dump.lines() {
        if let Some(function) = line.strip_prefix("cfn=").or_else(|| line.strip_prefix("fn=")) {
            let (id, name) = function.split_once(' ').unwrap_or((function, ""));
            allocators.extend(ALLOCATORS.contains(&name).then_some(id));
            callee = id;
        } else if let Some(calls) = line.strip_prefix("calls=")
            && allocators.contains(callee)
        {
            allocations += calls.split(' ').next().unwrap_or_default().parse::<f64>()?;
        } else if let Some(total) = line.strip_prefix("totals: ") {
            instructions = Some(total.parse()?);
        }
    }
    let instructions = instructions.context("callgrind's dump has no totals")?;
    ensure!(
        !allocators.is_empty(),
        "callgrind saw no call of jemalloc: measure a binary that has its symbols"
    );
    Ok([(Figure::Instructions, instructions), (Figure::Allocations, allocations)].into())
}

/// Each call starts a line `THREAD name(`. If another thread interrupts it, it ends on a line `THREAD <... name resumed>`.
fn parse_strace(log: &str) -> Sample {
    let calls = log.lines().filter_map(|line| line.split_whitespace().nth(1)?.split_once('('));
    let names: Vec<&str> = calls.map(|(name, _)| name).collect();
    let syncs = names.iter().filter(|name| SYNCS.contains(name)).count();
    [(Figure::SystemCalls, names.len() as f64), (Figure::Syncs, syncs as f64)].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_the_calls_of_jemalloc() {
        let dump = "fn=(1) _rjem_malloc\n0 5\ncfn=(2) refill\ncalls=9 0\n0 1\n\nfn=(3) put\ncfn=(1)\ncalls=3 0\n0 6\n\
                    cfn=(4) _rjem_realloc\ncalls=2 0\n0 4\n\ntotals: 77\n";
        let expected = Sample::from([(Figure::Instructions, 77.0), (Figure::Allocations, 5.0)]);
        assert_eq!(parse_callgrind(dump).unwrap(), expected);
        assert!(
            parse_callgrind("fn=(1) 0x1234\n0 5\ntotals: 5\n").is_err(),
            "a stripped binary"
        );
    }

    #[test]
    fn an_interrupted_system_call_counts_once() {
        let log = "7  fdatasync(0x5 <unfinished ...>\n8  write(0x3, 0x7f, 0x8) = 0x8\n7  <... fdatasync resumed>) = 0\n";
        assert_eq!(
            parse_strace(log),
            Sample::from([(Figure::SystemCalls, 2.0), (Figure::Syncs, 1.0)])
        );
    }
}
