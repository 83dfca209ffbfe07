//! Sources in a local directory.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use blob_store::Key;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::{FetchOptions, Fetched, SourceError, Validators};
use crate::config::LocalConfig;

/// The root directory. The kernel ensures that no path escapes it through `..` or a symbolic link.
///
/// It is opened for each read, because a deployment may point its link elsewhere, replace it, or mount a volume on it.
#[derive(Clone)]
pub struct Local {
    root: Arc<Path>,
}

impl Local {
    /// Checks the root directory, which may still be missing. Returns `None` if local sources are disabled.
    pub fn new(config: &LocalConfig) -> anyhow::Result<Option<Local>> {
        if config.root.as_os_str().is_empty() {
            return Ok(None);
        }
        let context = || format!("open local.root {}", config.root.display());
        let root = std::path::absolute(&config.root).with_context(context)?;
        let local = Local { root: root.into() };
        match local.open_root() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                tracing::warn!(root = %config.root.display(), "local.root does not exist; local sources fail until it does");
            }
            opened => drop(opened.with_context(context)?),
        }
        Ok(Some(local))
    }

    /// Returns the directory that the root currently is, and its path without links.
    fn open_root(&self) -> std::io::Result<(OwnedFd, PathBuf)> {
        let path = self.root.canonicalize()?;
        let root = rustix::fs::open(&path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok((root, path))
    }

    /// Returns the part of an ETag that names the target of a linked root. Reproducible builds give all files the same time, so
    /// time and length do not show that a release has changed one.
    fn release_tag(&self, target: &Path) -> String {
        if *target == *self.root {
            return String::new();
        }
        format!("-{}", &Key::sha256(target.as_os_str().as_encoded_bytes()).to_string()[..16])
    }

    /// Reads the file at `path`, relative to the root.
    pub fn fetch(&self, path: &str, fetch_options: &FetchOptions<'_>) -> Result<Fetched, SourceError> {
        let path = path.trim_start_matches('/');
        if path.is_empty() || path.contains('\0') {
            return Err(SourceError::Address("the path is empty".into()));
        }
        // A missing root is an outage. It does not mean that the images were deleted.
        let opened = self.open_root();
        let (root, target) = opened.map_err(|error| SourceError::Down(format!("cannot open local.root: {error}")))?;
        // Opening a FIFO would block without `NONBLOCK`. It is rejected below.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let file = openat2(&root, path, flags, Mode::empty(), resolve).map_err(|error| match error {
            Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG => SourceError::NotFound,
            Errno::XDEV | Errno::LOOP | Errno::ACCESS | Errno::PERM => {
                SourceError::Forbidden("the path is outside local.root or is not readable".into())
            }
            error => SourceError::Down(error.to_string()),
        })?;
        let mut file = File::from(file);
        let down = |error: std::io::Error| SourceError::Down(error.to_string());
        let meta = file.metadata().map_err(down)?;
        if !meta.is_file() {
            return Err(SourceError::NotFound);
        }
        let modified = meta.modified().ok();
        let since = modified
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
            .unwrap_or(Duration::ZERO);
        let validators = Validators {
            etag: Some(format!(
                "\"{:x}-{:x}{}\"",
                since.as_nanos(),
                meta.len(),
                self.release_tag(&target)
            )),
            last_modified: modified.map(httpdate::fmt_http_date),
            changed_ns: Some(meta.ctime().saturating_mul(1_000_000_000).saturating_add(meta.ctime_nsec())),
            ..Validators::default()
        };
        if fetch_options.known.is_some_and(|known| validators.is_same_file(known)) {
            return Ok(Fetched::Unchanged(validators));
        }
        let bytes_max = fetch_options.bytes_max;
        if meta.len() > bytes_max {
            return Err(SourceError::TooLarge { max: bytes_max });
        }
        let read_max = fetch_options.start.unwrap_or(bytes_max + 1);
        let mut bytes = Vec::with_capacity(meta.len().min(read_max) as usize);
        // The file may grow while it is read.
        file.by_ref().take(read_max).read_to_end(&mut bytes).map_err(down)?;
        if bytes.len() as u64 > bytes_max {
            return Err(SourceError::TooLarge { max: bytes_max });
        }
        Ok(Fetched::Found {
            total: Some(meta.len().max(bytes.len() as u64)),
            bytes: bytes.into(),
            validators,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_root_that_appears_late_or_moves_is_followed() {
        let folder = tempfile::tempdir().expect("a directory");
        let root = folder.path().join("current");
        let local = Local::new(&LocalConfig { root: root.clone() });
        let local = local.expect("starts").expect("is enabled");
        let missing = local.fetch("logo", &FetchOptions::whole(100));
        assert!(missing.is_err_and(|error| error.is_transient()));
        let mut known = None;
        // The files have the same time and length.
        for release in ["old", "new"] {
            let logo = folder.path().join(release).join("logo");
            std::fs::create_dir(folder.path().join(release)).expect("creates");
            std::fs::write(&logo, release).expect("writes");
            File::open(&logo)
                .expect("opens")
                .set_modified(UNIX_EPOCH)
                .expect("sets the time");
            symlink(release, folder.path().join("next")).expect("links");
            std::fs::rename(folder.path().join("next"), &root).expect("renames");
            let options = FetchOptions {
                known: known.as_ref(),
                ..FetchOptions::whole(100)
            };
            let Ok(Fetched::Found { bytes, validators, .. }) = local.fetch("logo", &options) else {
                panic!("{release}")
            };
            assert_eq!(bytes, release);
            known = Some(validators);
        }
    }

    #[test]
    fn paths_cannot_escape_the_root() {
        let folder = tempfile::tempdir().expect("a directory");
        let root = folder.path().join("root");
        std::fs::create_dir_all(root.join("inner")).expect("creates");
        std::fs::write(folder.path().join("secret"), "secret").expect("writes");
        std::fs::write(root.join("inner/a b"), "picture").expect("writes");
        symlink("../secret", root.join("out")).expect("links");
        symlink(folder.path(), root.join("up")).expect("links");
        symlink("inner/a b", root.join("within")).expect("links");
        symlink("/proc/self/root", root.join("magic")).expect("links");
        rustix::fs::mknodat(rustix::fs::CWD, root.join("pipe"), rustix::fs::FileType::Fifo, Mode::RWXU, 0).expect("creates");
        let local = Local::new(&LocalConfig { root }).expect("opens").expect("is enabled");
        for path in ["inner/a b", "/inner/a b", "///inner/a b", "within", "inner/../inner/a b"] {
            let Ok(Fetched::Found {
                bytes,
                validators,
                total,
            }) = local.fetch(path, &FetchOptions::whole(100))
            else {
                panic!("{path}")
            };
            assert_eq!((&bytes[..], total), (&b"picture"[..], Some(7)));
            let known = Some(&validators);
            let again = FetchOptions {
                known,
                ..FetchOptions::whole(100)
            };
            assert!(matches!(local.fetch(path, &again), Ok(Fetched::Unchanged(_))));
            let start = FetchOptions {
                start: Some(3),
                ..FetchOptions::whole(100)
            };
            let started = local.fetch(path, &start);
            assert!(matches!(started, Ok(Fetched::Found { bytes, total: Some(7), .. }) if bytes == "pic"));
        }
        for path in [
            "../secret",
            "inner/../../secret",
            "out",
            "up/secret",
            "magic/etc/passwd",
            "/../secret",
            "..",
            "inner",
            "pipe",
            "",
            "/",
            "nothing",
            "a\0b",
        ] {
            let fetched = local.fetch(path, &FetchOptions::whole(100));
            assert!(
                fetched.as_ref().is_err_and(|error| error.status().is_client_error()),
                "{path}: {fetched:?}"
            );
        }
        assert!(matches!(
            local.fetch("within", &FetchOptions::whole(3)),
            Err(SourceError::TooLarge { max: 3 })
        ));
    }
}
