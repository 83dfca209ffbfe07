//! The file from which an interrupted migration resumes.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::Path;

use base::runtime;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::{Error, Result};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct HexKey(pub Bytes);

/// Identifies a migration.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub source_cluster: u64,
    pub source_keyspace: Option<u32>,
    pub target_cluster: u64,
    pub target_keyspace: Option<u32>,
    pub txn: bool,
    pub keeps_ttl: bool,
    pub start: HexKey,
    pub end: HexKey,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Checkpoint {
    pub job: Job,
    pub snapshot_ts: u64,
    /// All keys below this key have been copied.
    pub next_key: HexKey,
}

impl Checkpoint {
    /// Returns `None` if the file does not exist, and fails if it belongs to another job.
    pub fn load(path: &Path, job: &Job) -> Result<Option<Checkpoint>> {
        let (opened, path) = (File::open(path), path.to_owned());
        let file = match opened {
            Ok(file) => BufReader::new(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(Error::CheckpointFile {
                    action: "read",
                    path,
                    source,
                });
            }
        };
        match serde_json::from_reader::<_, Checkpoint>(file) {
            Ok(checkpoint) if checkpoint.job == *job => Ok(Some(checkpoint)),
            Ok(_) => Err(Error::ForeignCheckpoint { path }),
            Err(error) => Err(Error::InvalidCheckpoint { path, error }),
        }
    }

    /// Replaces the file atomically.
    pub async fn save(&self, path: &Path) -> Result<()> {
        let (json, target) = (serde_json::to_vec_pretty(self), path.to_owned());
        let save = move || -> io::Result<()> {
            let mut file = create_partial(&target)?;
            file.write_all(&json?)?;
            file.as_file().sync_all()?;
            file.persist(target)?;
            Ok(())
        };
        let saved = runtime::unblock(save).await.unwrap_or(Err(io::ErrorKind::Interrupted.into()));
        saved.map_err(|source| Error::CheckpointFile {
            action: "write --checkpoint",
            path: path.to_owned(),
            source,
        })
    }
}

impl From<HexKey> for String {
    fn from(key: HexKey) -> String {
        hex::encode(key.0)
    }
}

impl TryFrom<String> for HexKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<HexKey, &'static str> {
        let key = hex::decode(text).map_err(|_| "a key is not hexadecimal")?;
        Ok(HexKey(key.into()))
    }
}

/// Creates a temporary file that can be renamed to `path`. Only its owner can read it.
pub fn create_partial(path: &Path) -> io::Result<NamedTempFile> {
    let mut prefix = path.file_name().unwrap_or_default().to_owned();
    prefix.push(".partial-");
    NamedTempFile::with_prefix_in(prefix, path.parent().unwrap_or(Path::new(".")))
}
