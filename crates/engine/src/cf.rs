//! The column families.

/// A column family. The set is closed, so that a batch over all of them can be atomic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Cf {
    /// Transactional values that are too long for a lock or commit record.
    Default = 0,
    /// Locks of running transactions.
    Lock = 1,
    /// Commit records, with short values inlined.
    Write = 2,
    /// The store's identity, region states and apply states. Never replicated.
    Local = 3,
    /// Raw pairs.
    RawDefault = 4,
    /// Raw pairs of requests that name the column family `lock`.
    RawLock = 5,
    /// Raw pairs of requests that name the column family `write`.
    RawWrite = 6,
}

impl Cf {
    /// In the order of their numbers.
    pub const ALL: [Cf; 7] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Local,
        Cf::RawDefault,
        Cf::RawLock,
        Cf::RawWrite,
    ];
    /// The families that hold users' data, replicated by raft.
    pub const DATA: [Cf; 6] = [Cf::Default, Cf::Lock, Cf::Write, Cf::RawDefault, Cf::RawLock, Cf::RawWrite];
    /// The column families of transactions. Raw requests never touch them.
    pub const TXN: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];
    /// The column families of raw requests. Transactions never touch them.
    pub const RAW: [Cf; 3] = [Cf::RawDefault, Cf::RawLock, Cf::RawWrite];

    /// Returns true if the engine may keep this family's large values in blob files. GC and scans read all values of the
    /// others.
    pub(crate) fn has_blobs(self) -> bool {
        self == Cf::Default || self.is_raw()
    }

    pub fn is_raw(self) -> bool {
        Cf::RAW.contains(&self)
    }

    /// The raw column family that has this one's name on the wire.
    pub fn raw(self) -> Cf {
        match self {
            Cf::Default => Cf::RawDefault,
            Cf::Lock => Cf::RawLock,
            Cf::Write => Cf::RawWrite,
            other => other,
        }
    }

    /// The column family that held this one's pairs in store format 1. Messages between stores still use its number.
    pub fn shared(self) -> Cf {
        match self {
            Cf::RawDefault => Cf::Default,
            Cf::RawLock => Cf::Lock,
            Cf::RawWrite => Cf::Write,
            other => other,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Local => "local",
            Cf::RawDefault => "raw-default",
            Cf::RawLock => "raw-lock",
            Cf::RawWrite => "raw-write",
        }
    }
}
