//! [`SyncedMarker`] records how far the Raft log was synced, in a separate file.
//!
//! If the log's tail fails its checksum, a crash has torn it, or it was durable and is now corrupt. A torn tail must be truncated.
//! Truncating a durable one would lose acknowledged entries and votes. Each sync therefore records its end offset in the marker
//! file. That file is synced only now and then, so it is a lower bound. Beyond it, the file's [`sectors`] decide.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::log_file::sectors::{self, Encoder, Layout};
use crate::log_file::{HEAD_BYTES_MAX, Name, QUEUES};
use crate::migrate;

pub(super) const FILE: &str = "SYNCED";

/// A record holds a file number, the synced length, and a checksum of both.
const RECORD_BYTES: usize = 20;

pub(super) struct SyncedMarker {
    path: PathBuf,
    file: File,
    /// The newest file and its synced length for each queue, as recorded before this start.
    found: [(u64, u64); QUEUES.len()],
    /// By removing the file, an operator accepts the loss of a damaged tail.
    was_absent: bool,
}

impl SyncedMarker {
    /// Opens the marker file. A missing or corrupt record means that nothing is known to be synced.
    pub fn open(dir: &Path) -> io::Result<SyncedMarker> {
        let path = dir.join(FILE);
        let was_absent = !path.try_exists()?;
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        let mut bytes = Vec::new();
        (&file).take((QUEUES.len() * RECORD_BYTES) as u64).read_to_end(&mut bytes)?;
        let mut records = bytes.as_chunks::<RECORD_BYTES>().0.iter().map(|record| &record[..]);
        let found =
            QUEUES.map(|queue| migrate::raft_log::synced_end(dir, queue, records.next().and_then(decode).unwrap_or_default()));
        Ok(SyncedMarker {
            path,
            file,
            found,
            was_absent,
        })
    }

    /// Records that the first `bytes` of a file are synced. Calls for one queue must not overlap.
    pub fn note(&self, name: Name, bytes: u64) {
        if bytes > HEAD_BYTES_MAX {
            let _lower_bound_stays_valid = self
                .file
                .write_all_at(&encode(name.number, bytes), (name.queue as usize * RECORD_BYTES) as u64);
        }
    }

    /// Makes the records durable, if it can.
    pub fn sync(&self) {
        let _lower_bound_stays_valid = self.file.sync_data();
    }

    /// Returns true if the byte at `offset` of this file is known to have been synced before this start.
    pub fn is_synced(&self, name: Name, offset: u64) -> bool {
        (name.number, offset) < self.found[name.queue as usize]
    }

    /// Checks during recovery that the log may end at offset `bytes` of this file. Fails with `InvalidData` if more was synced.
    pub fn check_end(&self, name: Name, bytes: u64) -> io::Result<()> {
        if !self.is_synced(name, bytes) {
            return Ok(());
        }
        let (number, synced) = self.found[name.queue as usize];
        let noted = Name { number, ..name };
        Err(self.refusal(name, bytes, format_args!("was synced up to byte {synced} of {noted}")))
    }

    /// Makes the file end after `bytes` of data, once it is truncated to the returned size. Fails with `InvalidData`, and changes
    /// nothing, unless a power cut explains the rest.
    pub fn prepare_cut(&self, name: Name, file: &mut (impl Read + Write + Seek), bytes: u64) -> io::Result<u64> {
        self.check_end(name, bytes)?;
        let layout = name.layout(file)?.unwrap_or(Layout::Plain);
        if layout == Layout::Sectors {
            if let Some(damage) = sectors::find_damage(file, name.number, bytes)?.filter(|_| !self.was_absent) {
                return Err(self.refusal(name, bytes, damage));
            }
            let mut encoder = Encoder::at(file, name.number, bytes)?;
            let (offset, last) = encoder.encode(&[], 0);
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(last)?;
        }
        tracing::info!(file = %name, offset = bytes, "truncating the raft log");
        Ok(layout.file_bytes(bytes))
    }

    fn refusal(&self, name: Name, bytes: u64, reason: impl std::fmt::Display) -> io::Error {
        let message = format!(
            "it is readable up to byte {bytes} of {name}, but {reason}; replace this store, or if there is no other replica, remove {} to start without the lost entries, and follow `ferrite ctl status`",
            self.path.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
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
