//! [`Authors`]: which backups in a directory a cluster has taken itself, according to its lineage.
//!
//! Branches separate only what was written under an owner. Before that, any copy of the cluster could add a backup.

use backup::directory::Directory;
use backup::ownership::{self, foreign_marker, mark_of};
use backup::{Error, Location, ReadOptions, Result, catalog};
use proto::ferrite_backup::Mark;

use super::marks;
use crate::Connections;

/// Where a directory and a cluster disagree.
#[derive(Default)]
pub struct Authors {
    /// A copy has taken these, but they are not foreign yet.
    pub of_copies: Vec<(Location, Mark)>,
    /// These are the cluster's own, but foreign.
    disowned: Vec<Mark>,
    /// One error for each backup whose author is unknown.
    pub unreadable: Vec<Error>,
}

impl Authors {
    pub async fn read(connections: &Connections, location: &Location) -> Result<Authors> {
        let backups = catalog::list(location, &ReadOptions::default()).await?;
        // A backup's mark precedes its files, so the lineage is read after them.
        let lineage = marks::lineage(connections).await?;
        let mut authors = Authors::default();
        for entry in backups {
            match (entry.header, entry.summary) {
                (Some(header), _) if header.cluster_id == connections.pd().cluster_id() => match mark_of(&header) {
                    Some(mark) if entry.is_foreign && lineage.marks.contains(mark) => authors.disowned.push(*mark),
                    Some(mark) if !entry.is_foreign && lineage.lacks(mark) => authors.of_copies.push((entry.location, *mark)),
                    _ => {}
                },
                (None, Err(error)) if error.is_inconclusive() && !error.is_denied() => return Err(error),
                (None, Err(error)) => authors.unreadable.push(error),
                _ => {}
            }
        }
        Ok(authors)
    }

    /// Makes the directory agree with the cluster, which must be its owner.
    pub(super) async fn record(&self, directory: &Directory) -> Result<()> {
        let records = directory.join(ownership::DIRECTORY)?;
        for (_, mark) in &self.of_copies {
            records.create_message(&foreign_marker(mark), &()).await?;
        }
        for mark in &self.disowned {
            records.discard(&foreign_marker(mark)).await;
        }
        Ok(())
    }
}
