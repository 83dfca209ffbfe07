//! [`Losses`]: what a new standby would destroy in its target. In a failback, those are the writes that the failover has lost.

use bytes::Bytes;

use super::{Route, compare};
use crate::text::excerpt;
use crate::transfer::checks::first_key;
use crate::transfer::source::Source;
use crate::transfer::{Error, Notice, Notify, Result};

#[derive(Default)]
pub(super) struct Losses {
    /// `None` if the target is empty.
    first_key: Option<Bytes>,
    deleted: u64,
    overwritten: u64,
}

impl Losses {
    /// Reads all keys of the route in both clusters, unless the target is empty.
    pub async fn count(&mut self, route: &Route, source: &Source<'_>, notify: Notify<'_>) -> Result<()> {
        let Some(key) = first_key(&route.to, &route.range).await? else {
            return Ok(());
        };
        let ts = route.to.pd().timestamp().await?;
        let target = Source {
            cluster: &route.to,
            ts,
            reads_ttl: false,
        };
        let source = Source {
            reads_ttl: false,
            ..*source
        };
        let comparison = Box::pin(compare::snapshots(&source, &target, &route.range, notify)).await?;
        self.first_key.get_or_insert(key);
        self.deleted += comparison.extra;
        self.overwritten += comparison.changed;
        Ok(())
    }

    /// Reports the counts. Without `is_confirmed`, fails unless the target is empty.
    pub fn confirm(&self, is_confirmed: bool, notify: Notify<'_>) -> Result<()> {
        let Losses {
            first_key: Some(ref key),
            deleted,
            overwritten,
        } = *self
        else {
            return Ok(());
        };

        if !is_confirmed {
            return Err(Error::WouldOverwrite {
                key: excerpt(key),
                deleted,
                overwritten,
            });
        }
        notify(Notice::Overwriting { deleted, overwritten });
        Ok(())
    }
}
