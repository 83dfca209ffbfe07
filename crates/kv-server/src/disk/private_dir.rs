//! Keeps other users of the machine out of the directories that hold data.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use tracing::warn;

const OWNER_ONLY: u32 = 0o700;

/// Durably creates a directory that only its owner can enter, unless it exists. Missing parents get the usual permissions.
pub fn create(path: &Path) -> io::Result<()> {
    let path = &std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|path| !path.exists()).count();
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(path)?;
    // An existing directory may be the work of a process that was killed before this sync.
    for parent in path.ancestors().skip(1).take(missing.max(1)) {
        match File::open(parent).and_then(|parent| parent.sync_all()) {
            // The parent of a volume can be unreadable, or on a file system that cannot sync.
            Err(error) if missing == 0 || error.kind() == ErrorKind::PermissionDenied => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Like [`create`], but also restricts an existing directory, so it must not be one that the operator uses for other files.
///
/// A failure is only logged, because a volume may belong to another user and be shared through its group.
pub fn enforce(path: &Path) {
    if let Err(error) = create(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY))) {
        warn!(dir = %path.display(), %error, "cannot restrict the directory to its owner");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enforce_changes_an_existing_directory() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("a/b");
        let mode = || path.metadata().unwrap().permissions().mode() & 0o777;
        create(&path).unwrap();
        assert_eq!(mode(), OWNER_ONLY);
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        create(&path).unwrap();
        assert_eq!(mode(), 0o755);
        enforce(&path);
        assert_eq!(mode(), OWNER_ONLY);
    }
}
