//! Runs RocksDB's `db_bench` with the store's data size, cache size and compression, and otherwise RocksDB's defaults.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;
use tokio::process::Command;

use crate::compare::generator::DataSet;
use crate::compare::{self, cluster};

pub struct DbBench {
    program: PathBuf,
    data: DataSet,
    dir: TempDir,
}

impl DbBench {
    pub async fn load(program: &Path, data: DataSet, parent: &Path) -> Result<DbBench> {
        let db_bench = DbBench {
            program: program.to_owned(),
            data,
            dir: tempfile::tempdir_in(parent)?,
        };
        let flags = ["--benchmarks=filluniquerandom,flush,waitforcompaction", "--batch_size=64"];
        compare::output(db_bench.command().args(flags)).await?;
        Ok(db_bench)
    }

    /// Returns a name such as `RocksDB 7.8.3`, from the database's log.
    pub fn version(&self) -> Result<String> {
        let log = std::fs::read_to_string(self.dir.path().join("db/LOG")).context("read RocksDB's log")?;
        let version = log.lines().find_map(|line| line.split_once("RocksDB version: "));
        Ok(format!("RocksDB {}", version.context("RocksDB's log has no version")?.1))
    }

    /// Returns the synced writes of each second.
    pub async fn overwrite(&self, threads: u64, seconds: u64) -> Result<Vec<u64>> {
        let report = self.dir.path().join("report.csv");
        let mut command = self.command();
        command.args(["--benchmarks=overwrite", "--use_existing_db", "--sync"]);
        command.args(["--report_interval_seconds=1", "--ops_between_duration_checks=10"]);
        command.args([
            format!("--threads={threads}"),
            // It reports a second only if it is still running at the end of it.
            format!("--duration={}", seconds + 1),
            format!("--report_file={}", report.display()),
        ]);
        compare::output(&mut command).await?;
        let report = std::fs::read_to_string(report).context("read db_bench's report")?;
        let writes = report.lines().skip(1).map(|line| line.split_once(',')?.1.parse().ok());
        writes.collect::<Option<_>>().context("parse db_bench's report")
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--compression_type=lz4", "--compression_ratio=1", "--bloom_bits=10"]);
        command.args([
            format!("--db={}", self.dir.path().join("db").display()),
            format!("--num={}", self.data.records),
            format!("--key_size={}", self.data.record_bytes() - self.data.value_bytes),
            format!("--value_size={}", self.data.value_bytes),
            format!("--cache_size={}", cluster::CACHE_BYTES),
        ]);
        command
    }
}
