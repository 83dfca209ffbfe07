//! The marks by which a base knows its increments in other directories. A prune finds those next to the base by its listing.
//!
//! A mark only says where to look. It counts for as long as the backup there is based on this one, so deleting an increment needs
//! no access to its base.
//!
//! An increment writes its mark and its `STARTED` before it last looks for a prune's marker. A prune writes that marker before it
//! last looks for marks. One of the two therefore sees the other.

use std::collections::BTreeSet;

use crc_fast::CrcAlgorithm::Crc64Xz;
use proto::ferrite_backup::Base;

use crate::directory::Directory;
use crate::stored::Entry;
use crate::{Error, ReadOptions, Result};

/// Keeps every prune from deleting the base of the backup in `increment`. Repeating it is harmless.
pub async fn mark(increment: &Directory, link: &Base) -> Result<()> {
    let base = increment.join(&link.path)?;
    if base.location.join("..") == increment.location.join("..") {
        return Ok(());
    }
    let path = base.location.path_to(&increment.location);
    let path = path.expect("a relative path stays in its bucket");
    let name = format!("{}{:016x}", prefix(&link.id), crc_fast::checksum(Crc64Xz, path.as_bytes()));
    let id = link.id.clone();
    match base.create_message(&name, &Base { id, path }).await {
        Err(error @ Error::Storage { .. }) => Err(Error::Base {
            location: base.location.to_string(),
            reason: format!(
                "a prune would not know of this increment ({error}); allow writes to the base, put the increment next to it, or \
                 take a full backup"
            ),
        }),
        // A damaged mark keeps the base too.
        Err(Error::File { .. }) => Ok(()),
        written => written,
    }
}

/// Returns true if the `files` of the backup with this ID have the mark of an increment that exists, or that cannot be read.
pub(crate) async fn is_base(directory: &Directory, files: &BTreeSet<String>, id: &str) -> Result<bool> {
    let prefix = prefix(id);
    let is_mark = |file: &&String| {
        file.strip_prefix(&prefix)
            .is_some_and(|hash| u64::from_str_radix(hash, 16).is_ok())
    };
    for file in files.iter().filter(is_mark) {
        let path = match directory.read_message::<Base>(file).await {
            Ok((mark, _)) => mark.path,
            Err(Error::Missing { .. }) => continue,
            Err(Error::File { .. } | Error::Archived { .. }) => return Ok(true),
            Err(error) => return Err(error),
        };
        let needs_base = |entry: Entry| match entry.header {
            Some(header) => header.base.is_some_and(|base| base.id == id),
            None => entry.summary.is_err(),
        };
        if Entry::read(directory.join(&path)?, &ReadOptions::default())
            .await
            .is_some_and(needs_base)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// It starts with the backup's ID, so every release prunes it with the backup.
pub(crate) fn prefix(id: &str) -> String {
    format!("{id}_INCREMENT_")
}
