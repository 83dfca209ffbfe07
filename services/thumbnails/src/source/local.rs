//! Sources in a local directory.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::{FetchOptions, Fetched, SourceError, Validators};
use crate::config::LocalConfig;

/// The root directory. The kernel ensures that no path escapes it through `..` or a symbolic link.
#[derive(Clone)]
pub struct Local {
    root: Arc<OwnedFd>,
}

impl Local {
    /// Opens the root directory. Returns `None` if local sources are disabled.
    pub fn new(config: &LocalConfig) -> anyhow::Result<Option<Local>> {
        if config.root.as_os_str().is_empty() {
            return Ok(None);
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&config.root, flags, Mode::empty())
            .with_context(|| format!("open local.root {}", config.root.display()))?;
        Ok(Some(Local { root: Arc::new(root) }))
    }

    /// Reads the file at `path`, relative to the root.
    pub fn fetch(&self, path: &str, fetch_options: &FetchOptions<'_>) -> Result<Fetched, SourceError> {
        let path = path.trim_start_matches('/');
        if path.is_empty() || path.contains('\0') {
            return Err(SourceError::Address("the path is empty".into()));
        }
        // Opening a FIFO would block without `NONBLOCK`. It is rejected below.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let file = openat2(&*self.root, path, flags, Mode::empty(), resolve).map_err(|error| match error {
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
            etag: Some(format!("\"{:x}-{:x}\"", since.as_nanos(), meta.len())),
            last_modified: modified.map(httpdate::fmt_http_date),
            ..Validators::default()
        };
        if fetch_options.known.is_some_and(|known| known.etag == validators.etag) {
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
