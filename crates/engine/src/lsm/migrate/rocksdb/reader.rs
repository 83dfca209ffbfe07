//! Reads a directory with the RocksDB library (Cargo feature `rocksdb`).

use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{DB, DBRecoveryMode, IteratorMode, Options};

use super::{Source, failed};
use crate::{Cf, Error, Result};

/// By default, RocksDB opens all its files at once.
const OPEN_FILES_MAX: i32 = 256;

struct Reader {
    db: DB,
    dir: PathBuf,
}

/// Replays RocksDB's WAL into memory, and writes nothing.
pub(super) fn open(dir: &Path) -> Result<Box<dyn Source>> {
    let unreadable = |error| unreadable(dir, &error);
    // These two options make the recovery end where the releases ended it: at the first record that a crash has lost.
    let options = Options::default().get_options_from_string("track_and_verify_wals=true");
    let mut options = options.map_err(unreadable)?;
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_open_files(OPEN_FILES_MAX);
    let names = DB::list_cf(&options, dir).map_err(unreadable)?;
    if let Some(name) = names.iter().find(|name| Cf::ALL.iter().all(|cf| cf.name() != *name)) {
        let dir = dir.display();
        return Err(failed(format!(
            "{dir} has the column family `{name}`, so Ferrite did not write it; pass the --data-dir of `ferrite server`"
        )));
    }
    let db = DB::open_cf_for_read_only(&options, dir, &names, false).map_err(unreadable)?;
    Ok(Box::new(Reader { db, dir: dir.to_owned() }))
}

impl Source for Reader {
    fn pairs(&self, cf: Cf) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes)>> + '_> {
        // Release 0.1.0 has no raw column families.
        let family = self.db.cf_handle(cf.name()).into_iter();
        let pairs = family.flat_map(|family| self.db.iterator_cf(family, IteratorMode::Start));
        Box::new(pairs.map(|pair| match pair {
            Ok((key, value)) => Ok((key.into(), value.into())),
            Err(error) => Err(unreadable(&self.dir, &error)),
        }))
    }
}

fn unreadable(dir: &Path, error: &rocksdb::Error) -> Error {
    failed(format!(
        "cannot read {}: {error}; if its files are corrupt or missing, replace the store (see docs/operate/leave-rocksdb.md)",
        dir.display()
    ))
}
