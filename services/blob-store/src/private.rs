//! Keeps other users of the machine out of the files that hold cached data.
//!
//! An operator may keep other files in a data directory, so an existing one keeps its mode. The directories and files that a
//! service owns inside it are restricted at each start.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

/// The mode of a new file.
pub const FILE_MODE: u32 = 0o600;
pub(crate) const DIR_MODE: u32 = 0o700;

/// Creates a directory that only its owner can enter, unless it exists. Missing parents get the usual permissions.
pub fn create_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)
}

/// Leaves only its owner's permissions on a file or directory, if it exists.
///
/// A volume may belong to another user and be shared through its group, so that its mode cannot be changed. That is an error only
/// if everyone can reach `path`.
pub fn restrict(path: &Path) -> io::Result<()> {
    let mode = match mode_of(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        mode => mode?,
    };
    if mode & 0o077 == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & !0o077)) {
        Err(error) if mode & 0o007 != 0 && is_reachable_by_all(path)? => Err(io::Error::new(
            error.kind(),
            format!(
                "every user can read {0}, and its mode cannot be changed ({error}): run `chmod o-rwx {0}` as its owner",
                path.display()
            ),
        )),
        _ => Ok(()),
    }
}

fn is_reachable_by_all(path: &Path) -> io::Result<bool> {
    let path = path.canonicalize()?;
    let mut parents = path.ancestors().skip(1);
    parents.try_fold(true, |is_open, parent| Ok(is_open && mode_of(parent)? & 0o001 != 0))
}

fn mode_of(path: &Path) -> io::Result<u32> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o7777)
}
