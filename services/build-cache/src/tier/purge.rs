//! Purges of the tiers. RFC 31 explains the design.
//!
//! Deleting a blob is not enough. Another server may have it queued, and a send that has timed out may still arrive. Each tier
//! therefore records the time of a purge, and applies two rules:
//!
//! 1. A send reads that time first, and gives up if its blob was received earlier.
//! 2. A read ignores a blob whose send began earlier.
//!
//! A purge records its time twice. A send that missed the first record began before that was stored, and so before the time in the
//! second. Every send of an old blob thus falls under one of the rules.

use std::time::Duration;

use base::WallTime;
use blob_store::Content;
use bytes::Bytes;

use super::{Error, Head, Id, Terms, Tier, Tiers};

/// What a purge removes.
#[derive(Clone, Copy, Debug)]
pub enum Purge<'a> {
    Blob(Id<'a>),
    /// All named entries of an instance. Its content stays in the tiers, because instances share it.
    Instance(&'a str),
}

/// What a purge has found.
#[derive(Debug, Default, serde::Serialize)]
pub struct Purged {
    /// The number of blobs on this server's disk.
    #[serde(rename = "purged")]
    pub local: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tiers: Vec<TierPurged>,
}

/// Whether a writable tier had anything that a purge covers.
#[derive(Debug, serde::Serialize)]
pub struct TierPurged {
    pub kind: &'static str,
    pub found: bool,
}

impl<'a> Purge<'a> {
    /// Returns the purges that would cover a blob.
    pub(super) fn covering(id: Id<'a>) -> impl Iterator<Item = Purge<'a>> {
        std::iter::once(Purge::Blob(id)).chain((id.content == Content::Named).then_some(Purge::Instance(id.instance)))
    }

    pub(super) fn covers(self, id: Id<'_>) -> bool {
        match self {
            Purge::Blob(purged) => purged.key == id.key,
            Purge::Instance(instance) => id.content == Content::Named && id.instance == instance,
        }
    }
}

impl Purged {
    pub fn has_found(&self) -> bool {
        self.local > 0 || self.tiers.iter().any(|tier| tier.found)
    }

    /// Adds what an `earlier` purge on the same server has found.
    pub fn with(mut self, earlier: &Purged) -> Purged {
        self.local += earlier.local;
        for (tier, earlier) in self.tiers.iter_mut().zip(&earlier.tiers) {
            tier.found |= earlier.found;
        }
        self
    }
}

impl Head {
    /// Returns true if the send began after the purge. A header has whole seconds, so that must be a later second.
    pub(super) fn is_after(&self, purged_ms: Option<u64>) -> bool {
        purged_ms.is_none_or(|purged_ms| self.written > purged_ms / 1000)
    }
}

impl Terms {
    pub(super) fn is_cancelled_by(self, purged_ms: Option<u64>) -> bool {
        purged_ms >= Some(self.received_ms)
    }
}

impl Tiers {
    /// Purges every writable tier, even if one of them fails. Remove the local blobs before the call, so that they are not sent,
    /// and after it, because a concurrent read may have fetched them again.
    pub async fn purge(&self, what: Purge<'_>) -> Result<Vec<TierPurged>, crate::error::Error> {
        let mut outcomes = Vec::new();
        // The farthest tier goes first, because a read copies its blobs to the nearer ones.
        for lane in self.lanes.iter().rev().filter(|lane| lane.is_writable()) {
            let (kind, outcome) = (lane.kind(), lane.purge(what).await);
            outcomes.push(
                outcome
                    .map(|found| TierPurged { kind, found })
                    .map_err(|error| failed(kind, &error)),
            );
        }
        let tiers = outcomes.into_iter().rev().collect::<Result<_, _>>()?;
        if let Some(log) = &self.purge_log {
            log.append(what).await.map_err(|error| failed("ferrite", &error))?;
        }
        if let Some(log) = &self.object_log {
            log.append(what).await.map_err(|error| failed("objects", &error))?;
        }
        self.stop_fetches(what).await;
        Ok(tiers)
    }

    /// Fails if a tier that this server may not write can still return what a purge covers.
    pub async fn check_read_only(&self, what: Purge<'_>) -> Result<(), crate::error::Error> {
        for lane in self.lanes.iter().filter(|lane| !lane.is_writable()) {
            if lane.may_have(what).await.map_err(|error| failed(lane.kind(), &error))? {
                return Err(crate::error::Error::ReadOnlyTier { tier: lane.kind() });
            }
        }
        Ok(())
    }
}

/// Begins a send, and returns the time of the blob's latest purge. If the blob is newer, but `head` has the same second, the send
/// begins again in the next one.
pub(super) async fn begin_send(tier: &impl Tier, id: Id<'_>, terms: Terms, head: &mut Head) -> Result<Option<u64>, Error> {
    // More attempts are needed only if the clock was set back.
    for _ in 0..3 {
        let purged_ms = tier.purged_ms(id).await?;
        if head.is_after(purged_ms) || terms.is_cancelled_by(purged_ms) {
            return Ok(purged_ms);
        }
        tokio::time::sleep(Duration::from_millis(1000 - WallTime::now().0 % 1000)).await;
        head.written = WallTime::now().seconds();
    }
    Err(Error::Purged)
}

/// Returns the record of a purge: its time in Unix milliseconds, big-endian.
pub(super) fn purge_record(time_ms: u64) -> Bytes {
    Bytes::copy_from_slice(&time_ms.to_be_bytes())
}

pub(super) fn purge_time(record: &[u8]) -> Option<u64> {
    record.first_chunk().copied().map(u64::from_be_bytes)
}

/// Logs why a tier did not confirm a purge, and returns the error for the client.
fn failed(tier: &'static str, error: &Error) -> crate::error::Error {
    tracing::warn!(tier, error = %base::log::chain(error), "failed to purge a tier");
    crate::error::Error::Purge { tier }
}
