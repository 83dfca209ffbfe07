//! [`Uploads`]: encodes and writes change files while the feed is read on.

use std::collections::VecDeque;

use backup::Result;
use backup::blocking::unblock;
use backup::directory::Directory;
use backup::log::changes::{self, Change};
use base::runtime::{self, Task};
use proto::ferrite_backup::DataFile;

/// Buffered changes are written to a file at this size.
pub const FILE_BYTES: usize = 32 << 20;
const UPLOADS_AT_ONCE: usize = 4;

/// Dropping it cancels the uploads.
#[derive(Default)]
pub struct Uploads {
    running: VecDeque<Task<Result<DataFile>>>,
    done: Vec<DataFile>,
}

impl Uploads {
    /// Returns the number of files since the last [`Uploads::finish`].
    pub fn count(&self) -> usize {
        self.done.len() + self.running.len()
    }

    /// Starts to write a file with at least one change. It first waits for the oldest upload if too many are running.
    pub async fn start(&mut self, directory: &Directory, name: String, buffer: Vec<Change>) -> Result<()> {
        self.wait_until(UPLOADS_AT_ONCE - 1).await?;
        let directory = directory.clone();
        self.running.push_back(runtime::task(async move {
            let (file, content) = unblock(move || changes::encode(buffer, name))
                .await
                .expect("there are changes");
            directory.write(&file.name, content).await?;
            Ok(file)
        }));
        Ok(())
    }

    /// Returns the written files in the order of their start.
    pub async fn finish(&mut self) -> Result<Vec<DataFile>> {
        self.wait_until(0).await?;
        Ok(std::mem::take(&mut self.done))
    }

    async fn wait_until(&mut self, running_max: usize) -> Result<()> {
        while self.running.len() > running_max {
            let oldest = self.running.pop_front().expect("an upload is running");
            self.done.push(oldest.await?);
        }
        Ok(())
    }
}
