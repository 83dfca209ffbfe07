//! Detects that a file may have changed, through inotify events on the directories along its path. It also polls, because network
//! file systems and bind-mounted files produce no events.
//!
//! It watches directories and not the file: editors replace the file, and orchestrators that mount configuration replace a
//! symlink along the path. It calls inotify through `rustix`, which is already a dependency. The `notify` crate has a licence
//! that we do not accept (CC0 grants no patent rights).

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::sync::Notify;

/// The polling interval while inotify works.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The polling interval without inotify.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after an event, because a file that was just created has not been written yet.
const SETTLE: Duration = Duration::from_millis(50);
/// The most symlinks that a path may pass through, as in Linux.
const LINKS_MAX: usize = 40;

/// Watches the path to a file.
pub struct Watch {
    path: PathBuf,
    events: Option<Events>,
    /// True if every directory along the path is watched.
    is_complete: bool,
}

/// An inotify instance. A separate thread waits for its events.
struct Events {
    queue: Arc<OwnedFd>,
    notify: Arc<Notify>,
}

impl Watch {
    /// Starts watching.
    pub fn new(path: &Path) -> Watch {
        let events = Events::start().inspect_err(|error| log_watch_error(path, error)).ok();
        let mut watch = Watch {
            path: path.to_owned(),
            events,
            is_complete: true,
        };
        watch.renew();
        watch
    }

    /// Returns after an event in a watched directory, or after the polling interval. Cancelling it loses only this one wakeup.
    pub async fn wait(&mut self) {
        match &self.events {
            Some(events) if self.is_complete => {
                let event = tokio::time::timeout(POLL_INTERVAL, events.notify.notified()).await;
                if event.is_ok() {
                    tokio::time::sleep(SETTLE).await;
                }
            }
            _ => tokio::time::sleep(FALLBACK_POLL_INTERVAL).await,
        }
        self.renew();
    }

    /// Watches the directories that lead to the file now. A symlink may have a new target, and a directory may have been
    /// replaced.
    fn renew(&mut self) {
        let Some(events) = &self.events else { return };
        let watched = directories(&self.path).iter().try_for_each(|directory| events.add(directory));
        let was_complete = std::mem::replace(&mut self.is_complete, watched.is_ok());
        if let Err(error) = watched
            && was_complete
        {
            log_watch_error(&self.path, &error);
        }
    }
}

fn log_watch_error(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "cannot watch the configuration directory; polling the file every second");
}

impl Events {
    fn start() -> io::Result<Events> {
        let queue = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let notify = Arc::new(Notify::new());
        let (reader, notifier) = (Arc::clone(&queue), Arc::clone(&notify));
        // The thread runs until the process exits.
        let _thread = base::thread::spawn("config-watch", move || {
            let mut buffer = [0u8; 4096];
            loop {
                match rustix::io::read(&*reader, &mut buffer) {
                    Ok(_) => notifier.notify_one(),
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => {
                        tracing::warn!(%error, "failed to read inotify events");
                        return;
                    }
                }
            }
        });
        Ok(Events { queue, notify })
    }

    /// Watches a directory. Adding it again has no effect.
    fn add(&self, directory: &Path) -> io::Result<()> {
        let names = WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::DELETE | WatchFlags::CLOSE_WRITE;
        let itself = WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF | WatchFlags::ONLYDIR;
        inotify::add_watch(&*self.queue, directory, names | itself)?;
        Ok(())
    }
}

/// Returns the directories in which a rename can make `path` resolve to another file: the parent of each symlink along the path,
/// and the parent of the file.
fn directories(path: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut rest: VecDeque<OsString> = parts(path);
    let mut at = if path.is_absolute() {
        PathBuf::from("/")
    } else {
        PathBuf::from(".")
    };
    let mut links = 0;
    while let Some(part) = rest.pop_front() {
        let next = at.join(&part);
        match std::fs::read_link(&next) {
            Ok(target) if links < LINKS_MAX => {
                links += 1;
                found.insert(at.clone());
                if target.is_absolute() {
                    at = PathBuf::from("/");
                }
                let mut components = parts(&target);
                components.append(&mut rest);
                rest = components;
            }
            // The file itself, or a missing component.
            _ if rest.is_empty() || !next.is_dir() => {
                found.insert(at);
                return found;
            }
            _ => at = next,
        }
    }
    found
}

fn parts(path: &Path) -> VecDeque<OsString> {
    path.components()
        .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
        .map(|part| part.as_os_str().to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::{MetadataExt as _, symlink};

    #[test]
    fn every_directory_with_a_symlink_is_watched() {
        let dir = tempfile::tempdir().expect("a directory");
        // On some systems, the path of the temporary directory contains symlinks.
        let base = dir.path().canonicalize().expect("is there");
        for name in ["mount/..one", "releases/7"] {
            std::fs::create_dir_all(base.join(name)).expect("makes");
        }
        std::fs::write(base.join("releases/7/proxy.toml"), "").expect("writes");
        let link = |target: &str, name: &str| symlink(target, base.join(name)).expect("links");
        link("..one", "mount/..data");
        link("..data/proxy.toml", "mount/proxy.toml");
        link(
            base.join("releases/7/proxy.toml").to_str().expect("is text"),
            "mount/..one/proxy.toml",
        );
        let watched = directories(&base.join("mount/proxy.toml"));
        let expected = ["mount", "mount/..one", "releases/7"].map(|name| base.join(name));
        assert_eq!(watched, expected.into());
        // A missing directory may be created later, and a symlink loop must terminate.
        assert_eq!(directories(&base.join("none/proxy.toml")), [base.clone()].into());
        link("ring", "ring");
        assert_eq!(directories(&base.join("ring")), [base].into());
    }

    #[tokio::test]
    async fn a_replaced_file_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("proxy.toml");
        std::fs::write(&path, "1").expect("writes");
        let watch = Watch::new(&path);
        std::fs::write(dir.path().join("new"), "2").expect("writes");
        std::fs::rename(dir.path().join("new"), &path).expect("moves");
        let event = watch.events.as_ref().expect("has inotify").notify.notified();
        tokio::time::timeout(Duration::from_secs(60), event)
            .await
            .expect("an event arrives");
    }

    #[tokio::test]
    async fn the_new_target_of_a_symlink_is_watched() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().join(name);
        for (folder, link) in [("one", "data"), ("two", "next")] {
            std::fs::create_dir(at(folder)).expect("makes");
            symlink(folder, at(link)).expect("links");
        }
        let mut watch = Watch::new(&at("data/proxy.toml"));
        let queue = watch.events.as_ref().expect("has inotify").queue.as_raw_fd();
        let entry = format!(" ino:{:x} ", at("two").metadata().expect("exists").ino());
        let is_watched = || {
            std::fs::read_to_string(format!("/proc/self/fdinfo/{queue}"))
                .expect("reads")
                .contains(&entry)
        };
        assert!(!is_watched());
        std::fs::rename(at("next"), at("data")).expect("moves");
        watch.wait().await;
        assert!(is_watched());
    }
}
