//! The part of an [`Archive`] that concerns the other primaries of its schedule. [`backup::handover`] has the layout.

use backup::catalog::{Catalog, Succession};
use backup::handover::{self, Handover};
use backup::{Location, ReadOptions, Result, catalog};
use base::{Ts, WallTime};
use proto::ferrite_agent;

use super::{Archive, ArchiveError, has_other_key};

impl Archive<'_> {
    /// Records that this cluster has become the primary. Call it before the first write to the directory after that.
    pub async fn announce(&self, promotion: ferrite_agent::Handover) -> Result<(), ArchiveError> {
        let record = Handover {
            ts: Ts(promotion.ts),
            time: WallTime(promotion.time_ms),
            subdirectory: self.subdirectory(),
        };
        if handover::list(&self.root).await?.contains(&record) {
            return Ok(());
        }
        let earlier = catalog::list(&self.root.location, &ReadOptions::default()).await?;
        if earlier.iter().any(has_other_key) {
            let location = self.root.location.to_string();
            return Err(ArchiveError::OtherKey { location });
        }
        Ok(record.write(&self.root).await?)
    }

    /// Reads the directories of the other clusters.
    pub(super) async fn other_catalogs(&self) -> Result<Vec<Catalog>> {
        let (members, mut catalogs) = (Succession::read(&self.root).await?.map(|all| all.members()), Vec::new());
        for member in members
            .into_iter()
            .flatten()
            .filter(|it| it.subdirectory != self.subdirectory())
        {
            let cache = self
                .other_caches
                .borrow_mut()
                .entry(member.subdirectory.clone())
                .or_default()
                .clone();
            let mut catalog = cache.read(&self.root.location.join(&member.subdirectory)).await?;
            catalog.succession = Some(member);
            catalogs.push(catalog);
        }
        Ok(catalogs)
    }

    /// Returns the directories that this cluster prunes for their owners, whose schedules are dormant or lost.
    pub(super) async fn predecessors(&self) -> Result<Vec<Location>> {
        let mut found = Vec::new();
        for catalog in self.other_catalogs().await? {
            let last = catalog.succession.as_ref().and_then(|own| own.handovers.last());
            // A cluster that has remained a primary has a retention of its own.
            if let Some(last) = last.filter(|last| last.subdirectory == self.subdirectory())
                && catalog.last_as_primary(Ts::MAX).await? <= last.ts
            {
                found.push(catalog.location().clone());
            }
        }
        Ok(found)
    }

    fn subdirectory(&self) -> String {
        self.root.location.path_to(&self.directory.location).unwrap_or_default()
    }
}
