//! [`Hold`]: files with which a restore keeps every prune from deleting its backups, and thus the log after them.
//!
//! They are in the backups' directories, because a prune knows nothing of the restore's cluster. A restore writes its hold and
//! then looks for a prune's marker. A prune writes its marker and then looks for holds. One of the two therefore sees the other.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use base::{Ts, WallTime, runtime};

use crate::directory::Directory;
use crate::log::newest;
use crate::{Result, pruning};

/// An interrupted restore keeps its backups for this long after the last renewal.
const LIFETIME: Duration = Duration::from_secs(25 * 3600);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

pub struct Hold {
    /// The directory and the ID of each backup, increments first.
    backups: Vec<(Directory, String)>,
    owner: u64,
}

pub struct HoldFiles(Vec<(Directory, String)>);

impl Hold {
    /// Writes nothing yet. All restores into one `target` share a hold, so a repetition releases that of a killed command.
    pub fn new(backups: Vec<(Directory, String)>, target: impl Hash) -> Hold {
        let mut hasher = DefaultHasher::new();
        target.hash(&mut hasher);
        let owner = hasher.finish();
        Hold { backups, owner }
    }

    /// Takes or renews the hold.
    pub async fn take(&self, now: WallTime) -> Result<()> {
        for (directory, id) in &self.backups {
            newest::write(directory, &self.own_prefix(id), &(), Ts::compose(now.0, 0)).await?;
        }
        Ok(())
    }

    pub async fn keep_renewing(&self) -> Infallible {
        loop {
            runtime::sleep(RENEWAL_INTERVAL).await;
            let _repeated_later = self.take(runtime::wall()).await;
        }
    }

    pub async fn release(&self) {
        self.files().await.discard().await;
    }

    /// Lists the hold as it is now. Discarding the result spares the files with which another command takes the hold later.
    pub async fn files(&self) -> HoldFiles {
        let mut files = Vec::new();
        for (directory, id) in &self.backups {
            let Ok(names) = directory.names().await else { break };
            let prefix = self.own_prefix(id);
            let own = names.files.into_iter().filter(|file| file.starts_with(&prefix));
            files.extend(own.map(|file| (directory.clone(), file)));
        }
        HoldFiles(files)
    }

    /// Returns the path of the marker of a prune that may have missed the hold.
    pub async fn find_prune(&self) -> Option<String> {
        for (directory, id) in &self.backups {
            // Without the permission to list, S3 denies access to a file that does not exist.
            if let Ok(Some(marker)) = pruning::find(directory, id).await {
                return Some(marker);
            }
        }
        None
    }

    fn own_prefix(&self, id: &str) -> String {
        format!("{}{:016x}_", prefix(id), self.owner)
    }
}

impl HoldFiles {
    /// A file that cannot be deleted expires.
    pub async fn discard(self) {
        for (directory, file) in self.0 {
            directory.discard(&file).await;
        }
    }
}

/// Returns true if the `files` of the backup with this ID include a hold that has not expired.
pub fn is_held(files: &BTreeSet<String>, id: &str, now: WallTime) -> bool {
    let prefix = prefix(id);
    let renewed = |file: &String| file.strip_prefix(&prefix)?.split_once('_')?.1.parse().ok().map(Ts);
    let age = |ts: Ts| Duration::from_millis(now.0.saturating_sub(ts.physical_ms()));
    files.iter().filter_map(renewed).any(|ts| age(ts) < LIFETIME)
}

/// It starts with the backup's ID, so every release prunes it with the backup.
pub(crate) fn prefix(id: &str) -> String {
    format!("{id}_RESTORING_")
}
