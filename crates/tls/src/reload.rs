//! A value that is built from files, and rebuilt when they change.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use parking_lot::Mutex;

use crate::{Error, Pem};

/// The minimum time between two checks of the files. A check costs a few system calls.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Load<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

/// Decides whether changed files may replace the working ones. An error names the file and the reason. It must not use the
/// acceptor or the connector that it belongs to.
pub type Check = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The current value. There is no background task: the caller of [`Reloading::current`] checks the files.
pub struct Reloading<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    current: Arc<T>,
    check: Option<Check>,
    /// The stamps of the files at the last load, even if it failed.
    seen: Vec<Option<Stamp>>,
    /// The last load failed. It is retried even without a change, because a certificate can become valid later.
    has_failed: bool,
    checked_at: MonoTime,
}

/// The metadata that distinguishes versions of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    length: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    /// Returns `None` if the file does not exist. Follows symbolic links, which some systems use to replace all files atomically.
    fn of(path: &Path) -> Option<Stamp> {
        let meta = std::fs::metadata(path).ok()?;
        Some(Stamp {
            inode: meta.ino(),
            length: meta.len(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        })
    }
}

impl<T> Reloading<T> {
    /// Loads the first value, or returns the error. The `sources` that are files are then checked for changes.
    pub fn new<'a>(
        sources: impl IntoIterator<Item = &'a Pem>,
        load: impl Fn() -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Reloading<T>, Error> {
        let files: Vec<PathBuf> = sources.into_iter().filter_map(Pem::path).map(Path::to_owned).collect();
        // Take the stamps before loading, so that a write in between counts as a change.
        let seen = stamps(&files);
        let current = Arc::new(load()?);
        Ok(Reloading {
            files,
            load: Box::new(load),
            state: Mutex::new(State {
                current,
                check: None,
                seen,
                has_failed: false,
                checked_at: MonoTime::now(),
            }),
        })
    }

    pub fn set_check(&self, check: Check) {
        self.state.lock().check = Some(check);
    }

    /// Returns the value. The files were checked at most a second ago.
    pub fn current(&self) -> Arc<T> {
        self.at(MonoTime::now())
    }

    /// Checks the files now, and returns the value. This does not postpone the next check of [`Reloading::current`].
    pub fn latest(&self) -> Arc<T> {
        self.check(&mut self.state.lock())
    }

    /// Loads the files now, without the [`Check`]. After an error, the current value stays.
    pub fn reload(&self) -> Result<(), Error> {
        let mut state = self.state.lock();
        let seen = stamps(&self.files);
        state.current = Arc::new((self.load)()?);
        (state.seen, state.has_failed) = (seen, false);
        Ok(())
    }

    /// Like [`Reloading::reload`], but the files must pass the [`Check`].
    pub fn reload_checked(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        (state.seen, state.has_failed) = (stamps(&self.files), true);
        state.current = Arc::new(self.load_checked(&state)?);
        state.has_failed = false;
        Ok(())
    }

    fn at(&self, now: MonoTime) -> Arc<T> {
        let mut state = self.state.lock();
        if self.files.is_empty() || now.since(state.checked_at) < CHECK_INTERVAL {
            return state.current.clone();
        }
        state.checked_at = now;
        self.check(&mut state)
    }

    fn check(&self, state: &mut State<T>) -> Arc<T> {
        let seen = stamps(&self.files);
        let is_changed = seen != state.seen;
        if is_changed || state.has_failed {
            state.seen = seen;
            let loaded = self.load_checked(state);
            state.has_failed = loaded.is_err();
            match loaded {
                Ok(loaded) => {
                    state.current = Arc::new(loaded);
                    tracing::info!(files = ?self.files, "reloaded the TLS certificates");
                }
                // Files are replaced one at a time, so the next check may find a consistent set.
                Err(error) if is_changed => {
                    tracing::warn!(%error, "the changed TLS certificates cannot be used; keeping the previous ones");
                }
                Err(_) => {}
            }
        }
        state.current.clone()
    }

    fn load_checked(&self, state: &State<T>) -> Result<T, String> {
        let loaded = (self.load)().map_err(|error| base::log::chain(&error).to_string())?;
        if let Some(check) = &state.check {
            check()?;
        }
        // The check may have seen another version than the one that was loaded.
        if stamps(&self.files) != state.seen {
            return Err("the files are still changing".to_owned());
        }
        Ok(loaded)
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Option<Stamp>> {
    files.iter().map(|path| Stamp::of(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_changes_are_loaded_and_invalid_ones_are_ignored() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("f");
        std::fs::write(&path, "1").expect("writes");
        let of = path.clone();
        let load = move || {
            let text = std::fs::read_to_string(&of).unwrap_or_default();
            text.parse::<u32>().map_err(|_| Error::NoKey { file: text })
        };
        let reloading = Reloading::new([&Pem::from(path.clone())], load).expect("a number");
        let start = MonoTime::now();
        let after = |seconds| *reloading.at(start + Duration::from_secs(seconds));
        std::fs::write(&path, "22").expect("writes");
        assert_eq!(after(0), 1, "the check interval has not passed");
        assert_eq!(after(2), 22);
        std::fs::write(&path, "none").expect("writes");
        assert_eq!(after(4), 22);
        std::fs::remove_file(&path).expect("removes");
        assert_eq!(after(6), 22);
        let next = dir.path().join("g");
        std::fs::write(&next, "33").expect("writes");
        std::fs::rename(&next, &path).expect("renames");
        assert_eq!(after(8), 33);
    }

    #[test]
    fn the_first_load_must_succeed() {
        let fails = || Err::<(), _>(Error::NoKey { file: "f".into() });
        assert!(Reloading::new([], fails).is_err());
    }
}
