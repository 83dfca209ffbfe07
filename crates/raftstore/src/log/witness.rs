//! [`Witness`]: how far the raft log was synced, noted outside of it.
//!
//! A start cannot tell from the log whether an end that does not check was torn by a crash, or was durable and is damaged. The first must be cut
//! off; to cut off the second would lose what was acknowledged, votes too. So each sync leaves its reach in a file beside the log. That file is
//! never synced: it may tell less than is true, never more.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub(super) const FILE: &str = "SYNCED";

/// Extensions of the log's files. Each has numbers of its own, and a record in the witness.
const KINDS: [&str; 2] = ["raftlog", "rewrite"];
/// Number of a file, its bytes, and the checksum of both.
const RECORD_BYTES: usize = 20;
/// A file that is not longer holds nothing but its head, and its name may not be durable yet.
const HEAD_BYTES_MAX: u64 = 32;

/// One of the log's files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name {
    kind: usize,
    number: u64,
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016}.{}", self.number, KINDS[self.kind])
    }
}

impl Name {
    /// `None` for other files, such as those that wait to be recycled.
    pub fn of(path: &Path) -> Option<Name> {
        let (number, extension) = path.file_name()?.to_str()?.split_once('.')?;
        Some(Name {
            kind: KINDS.iter().position(|kind| *kind == extension)?,
            number: number.parse().ok()?,
        })
    }
}

pub(super) struct Witness {
    path: PathBuf,
    file: File,
    /// For each kind, the newest file and its synced bytes, as earlier runs left them.
    found: [(u64, u64); KINDS.len()],
}

impl Witness {
    /// One that is missing, or does not check, knows of no sync.
    pub fn open(dir: &Path) -> io::Result<Witness> {
        let path = dir.join(FILE);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        let mut bytes = Vec::new();
        (&file).take((KINDS.len() * RECORD_BYTES) as u64).read_to_end(&mut bytes)?;
        let mut records = bytes.chunks_exact(RECORD_BYTES);
        let found = KINDS.map(|_| records.next().and_then(decode).unwrap_or_default());
        Ok(Witness { path, file, found })
    }

    /// After a sync of so many bytes of a file. Those of one kind come one after the other.
    pub fn note(&self, name: Name, bytes: u64) {
        if bytes > HEAD_BYTES_MAX {
            let _tells_less = self
                .file
                .write_all_at(&encode(name.number, bytes), (name.kind * RECORD_BYTES) as u64);
        }
    }

    /// At a start: whether the files of a kind may end after so many bytes of this one. The error is of the kind `InvalidData`.
    pub fn check_end(&self, name: Name, bytes: u64) -> io::Result<()> {
        let (number, synced) = self.found[name.kind];
        if (name.number, bytes) >= (number, synced) {
            return Ok(());
        }
        let noted = Name { number, ..name };
        let message = format!(
            "it is readable up to byte {bytes} of {name}, but was synced up to byte {synced} of {noted}; replace this store, or if there is no other replica, remove {} to start without the lost entries",
            self.path.display()
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

fn encode(number: u64, bytes: u64) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&number.to_le_bytes());
    record[8..16].copy_from_slice(&bytes.to_le_bytes());
    let checksum = crc32fast::hash(&record[..16]);
    record[16..].copy_from_slice(&checksum.to_le_bytes());
    record
}

fn decode(record: &[u8]) -> Option<(u64, u64)> {
    let number_at = |at: usize| Some(u64::from_le_bytes(*record[at..].first_chunk()?));
    let (number, bytes) = (number_at(0)?, number_at(8)?);
    (encode(number, bytes) == record).then_some((number, bytes))
}
