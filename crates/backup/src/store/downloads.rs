//! [`Downloads`]: keeps a downloaded file for a short time, because each region that it overlaps is staged by its own request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::Result;
use crate::directory::Directory;

/// Beyond this or the limit on their size, the oldest files are dropped.
const FILES_MAX: usize = 256;
const LIFETIME: Duration = Duration::from_secs(60);

pub struct Downloads {
    bytes_max: usize,
    /// Oldest first.
    files: Mutex<VecDeque<Arc<Download>>>,
}

struct Download {
    /// Includes the credentials, so that a caller only gets files that it could download itself.
    location: crate::Location,
    name: String,
    content: OnceCell<Bytes>,
}

impl Downloads {
    pub fn new(size_max: ByteSize) -> Downloads {
        Downloads {
            bytes_max: size_max.0 as usize,
            files: Mutex::default(),
        }
    }

    /// Returns the unverified content of a file. Concurrent calls share one download. With `keep`, later calls do too.
    pub async fn get(self: &Arc<Self>, directory: &Directory, name: &str, keep: bool) -> Result<Bytes> {
        // The page cache keeps local files.
        let keep = keep && directory.location.local_path().is_none();
        let Some(download) = self.find(directory, name, keep) else {
            return directory.download(name).await;
        };
        let content = download.content.get_or_try_init(|| directory.download(name)).await.cloned();
        let mut files = self.files.lock();
        let size = |file: &Arc<Download>| file.content.get().map_or(0, Bytes::len);
        while files.len() > FILES_MAX || files.iter().map(size).sum::<usize>() > self.bytes_max {
            files.pop_front();
        }
        content
    }

    fn find(self: &Arc<Self>, directory: &Directory, name: &str, keep: bool) -> Option<Arc<Download>> {
        let mut files = self.files.lock();
        let is_match = |file: &Arc<Download>| file.name == name && file.location == directory.location;
        match (files.iter().position(is_match), keep) {
            (Some(index), true) => return Some(files[index].clone()),
            (Some(index), false) => return files.remove(index),
            (None, false) => return None,
            (None, true) => {}
        }
        let download = Arc::new(Download {
            location: directory.location.clone(),
            name: name.to_owned(),
            content: OnceCell::new(),
        });
        files.push_back(download.clone());
        let (downloads, expiring) = (self.clone(), Arc::downgrade(&download));
        runtime::spawn(async move {
            runtime::sleep(LIFETIME).await;
            downloads.files.lock().retain(|file| Arc::as_ptr(file) != expiring.as_ptr());
        });
        Some(download)
    }
}
