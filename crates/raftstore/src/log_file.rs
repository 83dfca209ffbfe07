//! The files of the Raft log on disk: their names, their [`sectors`], and a reader of their [`batches`].

pub mod batches;
pub mod sectors;

use std::io::{self, Read, Seek};
use std::path::Path;

use self::sectors::Layout;

/// The key of a region's `RaftState`.
pub const STATE: &[u8] = b"state";
/// A file of at most this size holds only its header, and its directory entry may not be durable yet.
pub const HEAD_BYTES_MAX: u64 = 69;
pub const QUEUES: [Queue; 2] = [Queue::Append, Queue::Rewrite];
/// A sequence of log files. Each has its own file numbers and its own record in the marker file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// Receives all writes.
    Append,
    /// Receives what a purge moves out of old files.
    Rewrite,
}

/// The name of a log file.
#[derive(Clone, Copy, Debug)]
pub struct Name {
    pub queue: Queue,
    pub number: u64,
}

impl Queue {
    fn extension(self) -> &'static str {
        match self {
            Queue::Append => "raftlog",
            Queue::Rewrite => "rewrite",
        }
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016}.{}", self.number, self.queue.extension())
    }
}

impl Name {
    /// Returns the layout of the file of this name, unless it is empty.
    pub fn layout(self, file: &mut (impl Read + Seek)) -> io::Result<Option<Layout>> {
        Layout::of(file).map_err(|error| io::Error::new(error.kind(), format!("{self}: {error}")))
    }

    /// Parses a log file's name. Returns `None` for other files, such as those reserved for recycling.
    pub fn of(path: &Path) -> Option<Name> {
        let (number, extension) = path.file_name()?.to_str()?.split_once('.')?;
        Some(Name {
            queue: QUEUES.into_iter().find(|queue| queue.extension() == extension)?,
            number: number.parse().ok()?,
        })
    }
}
