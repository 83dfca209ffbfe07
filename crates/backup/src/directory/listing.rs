//! The results of listing a directory, and how a local one is listed.
//!
//! A local listing is not a snapshot. It reads the names first and the sizes later, so a file that is replaced in between would
//! be missing together with its successor. `object_store` drops such a file silently, and also every file whose `stat` fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use base::WallTime;
use rustix::io::Errno;

use crate::local::{PARTIAL, is_absent};

/// A repeated pass examines only the new names, so it is much shorter than the first.
const PASSES_MAX: usize = 16;

/// Has every entry that existed for the whole time of the listing.
#[derive(Default)]
pub struct Listing {
    /// Sizes by name.
    pub files: BTreeMap<String, u64>,
    pub directories: Vec<String>,
    /// The latest modification of a file.
    pub modified: WallTime,
}

/// A listing without sizes. A local one also has directories and dangling links.
pub struct Names<C = BTreeSet<String>> {
    pub files: C,
    pub consistency: Consistency,
}

/// Which of the files that were created or deleted during a listing may be missing from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// None, because the directory did not change.
    Snapshot,
    /// A bucket is listed in the order of the names, so a new name that sorts last is seen.
    Ordered,
    /// Any, because a local directory has changed, and its entries are in no order.
    Torn,
}

enum Kind {
    File { size: u64, modified: WallTime },
    Directory,
    DanglingLink,
}

/// Follows symbolic links. A directory that does not exist is empty. Blocks.
pub fn list(directory: &Path) -> io::Result<Listing> {
    measure(directory, || read_names(directory))
}

/// Examines no file, so a slow `stat` cannot lose one. Blocks.
pub fn names<C: Default + Extend<String>>(directory: &Path) -> io::Result<Names<C>> {
    let before = change_time(directory)?;
    let files = read_names(directory)?;
    let consistency = if change_time(directory)? == before {
        Consistency::Snapshot
    } else {
        Consistency::Torn
    };
    Ok(Names { files, consistency })
}

/// Reads the names again whenever a file has vanished, because another one may have replaced it.
fn measure(directory: &Path, mut read: impl FnMut() -> io::Result<BTreeSet<String>>) -> io::Result<Listing> {
    let mut known = BTreeMap::<String, Kind>::new();
    for _ in 0..PASSES_MAX {
        let mut names = read()?;
        known.retain(|name, _| names.remove(name));
        let mut is_complete = true;
        for name in names {
            match examine(&directory.join(&name))? {
                Some(kind) => _ = known.insert(name, kind),
                // A running backup renames these all the time, and they replace no other file.
                None => is_complete &= name.contains(PARTIAL),
            }
        }
        if is_complete {
            return Ok(collect(known));
        }
    }
    Err(io::Error::other("its files keep disappearing while it is listed"))
}

fn collect(entries: BTreeMap<String, Kind>) -> Listing {
    let mut listing = Listing::default();
    for (name, kind) in entries {
        match kind {
            Kind::File { size, modified } => {
                listing.files.insert(name, size);
                listing.modified = listing.modified.max(modified);
            }
            Kind::Directory => listing.directories.push(name),
            Kind::DanglingLink => {}
        }
    }
    listing
}

fn read_names<C: Default + Extend<String>>(directory: &Path) -> io::Result<C> {
    let entries = match fs::read_dir(directory) {
        Err(error) if is_absent(&error) => return Ok(C::default()),
        entries => entries?,
    };
    let mut names = C::default();
    for entry in entries {
        let name = entry?.file_name().into_string();
        names.extend([name.map_err(|name| io::Error::other(format!("the name {name:?} is not UTF-8")))?]);
    }
    Ok(names)
}

/// Returns `None` if the entry has vanished.
fn examine(path: &Path) -> io::Result<Option<Kind>> {
    let leads_nowhere = |error: &io::Error| is_absent(error) || error.raw_os_error() == Some(Errno::LOOP.raw_os_error());
    let metadata = match fs::symlink_metadata(path) {
        // On NFS, a file that another machine has deleted can be stale instead of missing.
        Err(error) if is_absent(&error) || error.kind() == ErrorKind::StaleNetworkFileHandle => return Ok(None),
        Ok(link) if link.is_symlink() => match fs::metadata(path) {
            Ok(target) => target,
            Err(error) if leads_nowhere(&error) => return Ok(Some(Kind::DanglingLink)),
            // It may be a backup. Reading it reports the error, without hiding the other entries.
            Err(_) => return Ok(Some(Kind::Directory)),
        },
        metadata => metadata?,
    };
    if metadata.is_dir() {
        return Ok(Some(Kind::Directory));
    }
    Ok(Some(Kind::File {
        size: metadata.len(),
        modified: WallTime(u64::try_from(metadata.mtime()).unwrap_or(0).saturating_mul(1000)),
    }))
}

/// Opens the directory, because only that makes an NFS client ask the server.
pub fn change_time(directory: &Path) -> io::Result<Option<(i64, i64)>> {
    match File::open(directory.join(".")).and_then(|opened| opened.metadata()) {
        Ok(metadata) => Ok(Some((metadata.ctime(), metadata.ctime_nsec()))),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Lists a directory whose only file is replaced after each of the first `replacements` reads of its names.
    fn list_while_replacing(replacements: usize) -> io::Result<Vec<String>> {
        let temp = tempfile::tempdir().unwrap();
        let (path, mut current) = (|number: usize| temp.path().join(number.to_string()), 0);
        fs::write(path(0), "").unwrap();
        let listing = measure(temp.path(), || {
            let names = read_names(temp.path());
            if current < replacements {
                fs::rename(path(current), path(current + 1)).unwrap();
                current += 1;
            }
            names
        });
        Ok(listing?.files.into_keys().collect())
    }

    #[test]
    fn a_file_that_is_replaced_during_a_listing_is_never_dropped_silently() {
        assert_eq!(list_while_replacing(3).unwrap(), ["3"]);
        assert!(list_while_replacing(PASSES_MAX).is_err());
    }

    #[test]
    fn links_are_followed_and_a_missing_directory_is_empty() {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        fs::write(path("file"), "abc").unwrap();
        for (target, link) in [("file", "link"), (".", "self"), ("absent", "dangling"), ("loop", "loop")] {
            symlink(target, path(link)).unwrap();
        }
        let listing = list(temp.path()).unwrap();
        assert_eq!(
            listing.files,
            BTreeMap::from([("file".to_owned(), 3), ("link".to_owned(), 3)])
        );
        assert_eq!(listing.directories, ["self"]);
        let names = names::<Vec<String>>;
        let all = names(temp.path()).unwrap();
        assert_eq!((all.files.len(), all.consistency), (5, Consistency::Snapshot));
        for other in ["absent", "file"] {
            assert!(list(&path(other)).unwrap().files.is_empty() && names(&path(other)).unwrap().files.is_empty());
        }
    }
}
