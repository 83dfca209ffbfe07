//! [`Marker`]: the file with which a prune announces that it deletes a backup.
//!
//! The prune deletes it afterwards. A bucket with a retention period forbids that, so the prune then *ends* the marker with a second
//! file, and the next prune takes the next number.
//!
//! ```text
//! PRUNING_ID          PRUNING_ID_ENDED      a prune that has ended
//! PRUNING_ID_1                              one that runs, or was killed
//! ```

use crate::Result;
use crate::directory::Directory;

pub(crate) const PREFIX: &str = "PRUNING_";

pub(crate) struct Marker<'a> {
    directory: &'a Directory,
    name: String,
}

/// Returns the path of the marker of a prune that may be deleting the backup with this ID.
pub async fn find(directory: &Directory, id: &str) -> Result<Option<String>> {
    let (marker, exists) = Marker::current(directory, id).await?;
    Ok(exists.then(|| directory.show(&marker.name)))
}

impl<'a> Marker<'a> {
    /// Returns the first marker that has not ended, and whether it exists.
    pub async fn current(directory: &'a Directory, id: &str) -> Result<(Marker<'a>, bool)> {
        let (mut name, mut number) = (format!("{PREFIX}{id}"), 0);
        loop {
            let marker = Marker { directory, name };
            if !directory.exists(&marker.name).await? {
                return Ok((marker, false));
            } else if !directory.exists(&marker.end()).await? {
                return Ok((marker, true));
            }
            number += 1;
            name = format!("{PREFIX}{id}_{number}");
        }
    }

    /// Pruning must also work on a full disk, and with credentials that cannot write.
    pub async fn write(&self) {
        let _may_fail = self.directory.create_message(&self.name, &()).await;
    }

    pub async fn remove(self) {
        if !self.directory.try_discard(std::slice::from_ref(&self.name)).await {
            let _may_fail = self.directory.create_message(&self.end(), &()).await;
        }
    }

    fn end(&self) -> String {
        format!("{}_ENDED", self.name)
    }
}
