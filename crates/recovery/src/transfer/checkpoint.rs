//! The file from which an interrupted migration resumes.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use serde::{Deserialize, Serialize};

/// Identifies a migration. Keys are hexadecimal.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Job {
    pub source_cluster: u64,
    pub source_keyspace: Option<u32>,
    pub target_cluster: u64,
    pub target_keyspace: Option<u32>,
    pub txn: bool,
    pub keeps_ttl: bool,
    pub start: String,
    pub end: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Checkpoint {
    pub job: Job,
    pub snapshot_ts: u64,
    /// All keys below this hexadecimal key have been copied.
    pub next_key: String,
}

impl Checkpoint {
    /// Returns `None` if the file does not exist, and fails if it belongs to another job.
    pub fn load(path: &Path, job: &Job) -> anyhow::Result<Option<Checkpoint>> {
        const ADVICE: &str = "pass another --checkpoint, or delete the file to start over";
        let name = path.display();
        let file = match File::open(path) {
            Ok(file) => BufReader::new(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => bail!("cannot read {name}: {error}"),
        };
        let checkpoint: Checkpoint =
            serde_json::from_reader(file).map_err(|error| anyhow!("{name} is not a valid checkpoint ({error}): {ADVICE}"))?;
        ensure!(
            checkpoint.job == *job,
            "{name} belongs to a migration with other clusters or options: {ADVICE}"
        );
        Ok(Some(checkpoint))
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let save = || -> io::Result<()> {
            let mut file = super::file::create_partial(path)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.as_file().sync_all()?;
            file.persist(path)?;
            Ok(())
        };
        save().map_err(|error| anyhow!("cannot write --checkpoint {}: {error}", path.display()))
    }
}
