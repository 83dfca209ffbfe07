//! Has the stores read a schedule's files back, so that no single link limits the size of a backup.

use std::cell::Cell;

use backup::directory::Directory;
use backup::log::verifier::{Local, Verifier, verify_sections};
use backup::stored::{Backup, verified_marker};
use backup::{Error, Location, Report, Result, sections};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{CheckFileRequest, Contents, DataFile};
use tokio::sync::Semaphore;
use tonic::Code;

use crate::Cluster;

/// Each increment reads all of a base up to this size.
const SHARE_BYTES: u64 = 16 << 30;

pub struct Stores<'a> {
    cluster: &'a Cluster,
    rate_limit: Option<u64>,
    turn: Cell<usize>,
    /// Limits the files that this process has in memory.
    downloads: Semaphore,
}

impl<'a> Stores<'a> {
    pub fn new(cluster: &'a Cluster, rate_limit: Option<u64>) -> Stores<'a> {
        Stores {
            cluster,
            rate_limit,
            turn: Cell::new(0),
            downloads: Semaphore::new(Local.concurrency()),
        }
    }

    /// Checks every pair of a backup, but not of its bases, and marks it unless it has a defect. Returns the first defect.
    pub async fn verify_backup(&self, directory: &Directory, report: Report<'_>) -> Result<Option<Error>> {
        let id = match self.verify_files(directory, report).await {
            Err(error) if error.is_bad_backup() => return Ok(Some(error)),
            verified => verified?,
        };
        match directory.create_message(&verified_marker(&id), &()).await {
            // A run that PD has given up may verify the same backup.
            Ok(()) | Err(Error::Exists { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the backups that an increment depends on. The `increments_max` increments of a chain divide a large one among them,
    /// because each would otherwise cost as much as a full backup. The export has checked the size of every file.
    pub async fn verify_bases(&self, increment: &Location, increments_max: u64, report: Report<'_>) -> Result<()> {
        for (base, turn) in Backup::open_chain(increment).await?.into_iter().skip(1).zip(0..) {
            let turns = base.totals().stored_bytes.div_ceil(SHARE_BYTES).min(increments_max);
            let numbers = base.sections_to_reread(turn, turns).await?;
            verify_sections(&base, numbers, self, report).await?;
        }
        Ok(())
    }

    /// Returns the backup's ID.
    async fn verify_files(&self, directory: &Directory, report: Report<'_>) -> Result<String> {
        let backup = Backup::read(directory.clone()).await?;
        verify_sections(&backup, sections::numbers(&backup.manifest).collect(), self, report).await?;
        Ok(backup.manifest.id)
    }
}

impl Verifier for Stores<'_> {
    fn concurrency(&self) -> usize {
        self.cluster.concurrency()
    }

    async fn verify(&self, directory: &Directory, file: &DataFile, contents: Contents) -> Result<()> {
        let request = CheckFileRequest {
            storage: directory.location.to_wire(),
            file: Some(file.clone()),
            contents: Some(contents.clone()),
            rate_limit: self.rate_limit,
        };
        let check = async |channel| BackupStoreClient::new(channel).check_file(request.clone()).await;
        let on_store = async |store| self.cluster.call_store(store, &check).await.map(drop);
        match self
            .cluster
            .call_any_store(self.turn.replace(self.turn.get() + 1), on_store)
            .await
        {
            // The store may only lack a mount or a permission. A backup is deleted as damaged only if this process agrees.
            Err(Error::Rpc {
                code: Code::FailedPrecondition,
                ..
            }) => {}
            checked => return checked,
        }
        let _permit = self.downloads.acquire().await;
        Local.verify(directory, file, contents).await
    }
}
