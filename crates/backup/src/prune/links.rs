//! Finds out where the symbolic links of a local directory lead.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::local::is_absent;
use crate::sections;

/// The kernel follows no more.
const HOPS_MAX: usize = 40;

/// The device and inode of a directory, which are the same through every link and bind mount.
pub type Identity = (u64, u64);

/// The default describes a prefix in a bucket, which has no links.
#[derive(Default)]
pub struct Links {
    pub identity: Option<Identity>,
    /// The directory's own name is a link.
    pub is_link: bool,
    /// The directories that have the targets of the links inside it, and the links on the way there.
    pub targets: BTreeSet<Identity>,
}

/// Blocks.
pub fn inspect(directory: &Path) -> io::Result<Links> {
    let mut links = Links {
        identity: identity(directory)?,
        is_link: is_link(directory)?,
        targets: BTreeSet::new(),
    };
    follow_all(directory, &mut links.targets)?;
    let sections = directory.join(sections::DIRECTORY);
    follow_all(&sections, &mut links.targets)?;
    for section in unless_absent(fs::read_dir(sections))?.into_iter().flatten() {
        follow_all(&section?.path(), &mut links.targets)?;
    }
    Ok(links)
}

/// Blocks.
pub fn is_link(path: &Path) -> io::Result<bool> {
    Ok(unless_absent(fs::symlink_metadata(path))?
        .as_ref()
        .is_some_and(Metadata::is_symlink))
}

fn follow_all(directory: &Path, targets: &mut BTreeSet<Identity>) -> io::Result<()> {
    for entry in unless_absent(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        if unless_absent(entry.file_type())?.is_some_and(|kind| kind.is_symlink()) {
            follow(entry.path(), targets)?;
        }
    }
    Ok(())
}

fn follow(mut path: PathBuf, directories: &mut BTreeSet<Identity>) -> io::Result<()> {
    for _ in 0..HOPS_MAX {
        let Some(target) = unless_absent(fs::read_link(&path))? else {
            break;
        };
        path.pop();
        path.push(target);
        directories.extend(path.parent().map(identity).transpose()?.flatten());
        // A file of a section belongs to the backup above it.
        let sections = path.ancestors().take(3).find(|above| above.ends_with(sections::DIRECTORY));
        directories.extend(sections.and_then(Path::parent).map(identity).transpose()?.flatten());
        if !is_link(&path)? {
            break;
        }
    }
    Ok(())
}

fn identity(directory: &Path) -> io::Result<Option<Identity>> {
    Ok(unless_absent(fs::metadata(directory))?.map(|metadata| (metadata.dev(), metadata.ino())))
}

/// Another prune may delete anything at any time.
fn unless_absent<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if is_absent(&error) => Ok(None),
        outcome => outcome.map(Some),
    }
}
