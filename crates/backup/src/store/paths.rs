//! Confines the local files that a client can make a store read or write.

use std::path::{Component, Path};

use crate::{Error, Result};

/// Checks access to the file `name` in `directory`, which must exist. `root` is `backup.local-dir`.
pub fn check(root: &str, is_loopback: bool, directory: &Path, name: &str) -> Result<()> {
    let file = directory.join(name);
    let deny = |reason| {
        Err(Error::Confined {
            path: file.display().to_string(),
            reason,
        })
    };
    if !directory.is_absolute() || Path::new(name).is_absolute() || file.components().any(|part| part == Component::ParentDir) {
        return deny("expected an absolute directory and a relative file name, without `..`");
    }
    if root.is_empty() && !is_loopback {
        return deny("this store is reachable from other machines, so local paths require backup.local-dir in its configuration");
    }
    if !root.is_empty() {
        let Ok(root) = Path::new(root).canonicalize() else {
            return deny("this store's backup.local-dir does not exist");
        };
        // Symbolic links must not lead out. A dangling one exists, but cannot be resolved.
        let is_inside = |path: &Path| {
            let existing = path.ancestors().find(|path| path.symlink_metadata().is_ok());
            existing.is_some_and(|path| path.canonicalize().is_ok_and(|path| path.starts_with(&root)))
        };
        if !is_inside(directory) || !is_inside(&file) {
            return deny("it is outside this store's backup.local-dir");
        }
    }
    directory.is_dir().then_some(()).ok_or_else(|| Error::NotShared {
        path: directory.display().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_stay_inside_the_configured_directory() {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        std::fs::create_dir_all(path("root/one")).unwrap();
        std::fs::create_dir(path("root2")).unwrap();
        symlink(path("root2"), path("root/link")).unwrap();
        symlink(path("absent"), path("root/dangling")).unwrap();
        let access = |directory, name| check(path("root").to_str().unwrap(), false, &path(directory), name);
        access("root/one", "file").unwrap();
        assert!(matches!(access("root/absent", "file"), Err(Error::NotShared { .. })));
        let absolute = path("root/file");
        for (directory, name) in [
            ("root2", "file"),
            ("absent", "file"),
            ("root/../root2", "file"),
            ("root", "../file"),
            ("root/link", "file"),
            ("root", "link/file"),
            ("root", "dangling"),
            ("root2", absolute.to_str().unwrap()),
        ] {
            assert!(
                matches!(access(directory, name), Err(Error::Confined { .. })),
                "{directory} {name}"
            );
        }
    }

    #[test]
    fn only_a_loopback_store_needs_no_configured_directory() {
        let temp = tempfile::tempdir().unwrap();
        check("", true, temp.path(), "file").unwrap();
        assert!(matches!(check("", false, temp.path(), "file"), Err(Error::Confined { .. })));
    }
}
