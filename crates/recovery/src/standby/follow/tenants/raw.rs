//! Keeps the raw keys of a removed keyspace until the recovery point has passed its removal.
//!
//! Raw writes cannot be undone, and can be far ahead of the transactional ones. The follower therefore skips the range deletions
//! with which the source destroys a keyspace, and deletes its keys when the [`Copier`](super::Copier) has stored the removal.

use base::Ts;
use client::{Change, KeyRange};
use proto::keyspacepb::KeyspaceState;

use super::Session;
use crate::Connections;
use crate::standby::Route;
use crate::standby::follow::host::Host;
use crate::tenants::Timeline;
use crate::transfer::Result;

const EMPTIED_PER_ROUND: usize = 32;

/// Recognizes the range deletions that destroy a keyspace.
#[derive(Default)]
pub(in crate::standby::follow) struct Destructions(Option<Timeline>);

impl Destructions {
    /// The deletions must come in the order of their timestamps.
    pub async fn has(&mut self, route: &Route, deletion: &Change) -> Result<bool> {
        let ([b'r', a, b, c, ..], true) = (&deletion.key[..], route.from.has_all_keyspaces) else {
            return Ok(false);
        };
        let (id, ts) = (u32::from_be_bytes([0, *a, *b, *c]), deletion.commit_ts);
        if deletion.end_key.is_empty() || deletion.end_key > raw_keys(id).end {
            return Ok(false);
        }
        let timeline = self.0.get_or_insert_with(|| Timeline::new(ts));
        if timeline.read_ts() < ts {
            timeline.refresh(&Connections::new(route.from.pd())).await?;
        }
        // A source that is itself a standby empties its archived keyspaces. Without events, only the present state is certain.
        let ts = if timeline.has_events() { ts } else { Ts::MAX };
        Ok(timeline.state_at(id, ts) >= Some(KeyspaceState::Archived))
    }
}

impl Session<'_> {
    /// Does nothing unless this session follows the raw keys of all keyspaces.
    pub(in crate::standby::follow) async fn empty_removed_keyspaces(&self) -> Result<()> {
        if self.group.is_first(self.route) {
            return Ok(());
        }
        let due = {
            let (removed, state) = (self.group.tenants.removed.borrow(), self.state.borrow());
            let due = removed.iter().filter(|id| state.emptied_keyspaces.binary_search(id).is_err());
            Vec::from_iter(due.copied().take(EMPTIED_PER_ROUND))
        };
        for id in due {
            self.writes().clear(raw_keys(id)).await?;
            self.update(|state| {
                let emptied = &mut state.emptied_keyspaces;
                emptied.insert(emptied.partition_point(|other| *other < id), id);
            });
        }
        Ok(())
    }
}

/// Returns the raw keys of a keyspace, as a client of all keyspaces names them.
fn raw_keys(id: u32) -> KeyRange {
    let [_, a, b, c] = id.to_be_bytes();
    KeyRange::prefix(vec![b'r', a, b, c])
}
