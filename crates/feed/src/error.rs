//! [`Error`]: why a subscription ends, and its form on the wire.

use base::{ClusterId, RegionId, Ts};
use engine::kv;
use engine::kv::claims::Closure;
use proto::ferrite_raft::Cause;
use proto::{cdcpb, errorpb};

use crate::Dialect;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Region(#[from] kv::Error),
    #[error("the consumer is too slow, or the store's memory for feeds is used up; resume from the last resolved timestamp")]
    Congested,
    #[error("failed to read the region: {reason}")]
    Read { reason: String },
    #[error("the changes after checkpoint {checkpoint} are no longer available; the oldest valid checkpoint is {oldest}")]
    CheckpointTooOld { checkpoint: Ts, oldest: Ts },
    #[error("the changes after checkpoint {checkpoint} are incomplete because of {cause}; copy the range again")]
    Broken { checkpoint: Ts, oldest: Ts, cause: Cause },
    #[error("checkpoint {checkpoint} is ahead of this cluster's timestamp {now}; copy the range again")]
    CheckpointAhead { checkpoint: Ts, now: Ts },
    /// A client chose a commit timestamp that the TSO had issued before its prewrite.
    #[error("a transaction committed at {commit_ts}, below the resolved timestamp {resolved}; copy the range again")]
    LateCommit { commit_ts: Ts, resolved: Ts },
    #[error("the raw range has not opted in to change feeds; run `ferrite ctl feed enable` for it")]
    RawFeedDisabled,
    #[error("the stream already has a subscription with this region and request ID")]
    Duplicate,
    #[error("the request is for cluster {requested}, but this store belongs to cluster {own}")]
    ClusterMismatch { own: ClusterId, requested: ClusterId },
    #[error("invalid request: {0}")]
    Invalid(&'static str),
    /// The consumer has no grant for the range, or its keyspace is not enabled.
    #[error("{0}")]
    Denied(String),
    #[error("{}", .0.code().attach(.0))]
    Closed(Closure),
}

impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Error {
        let reason = base::log::chain(&error).to_string();
        Error::Read { reason }
    }
}

impl From<txn::Error> for Error {
    fn from(error: txn::Error) -> Error {
        let reason = base::log::chain(&error).to_string();
        Error::Read { reason }
    }
}

impl Error {
    /// The error after which a client looks the region up again.
    pub(crate) fn region_changed() -> Error {
        kv::Error::EpochNotMatch { current: Vec::new() }.into()
    }

    /// Returns the wire error and its label in the metrics.
    pub(crate) fn to_wire(&self, region: RegionId, dialect: Dialect) -> (cdcpb::Error, &'static str) {
        let (region_id, message) = (region.0, self.to_string());
        let mut wire = cdcpb::Error::default();
        let too_old = |checkpoint: &Ts, oldest: &Ts| cdcpb::CheckpointTooOld {
            checkpoint_ts: checkpoint.0,
            oldest_ts: oldest.0,
        };
        let incompatible = || cdcpb::Compatibility {
            required_version: message.clone(),
        };
        let reason = match self {
            Error::Region(kv::Error::NotLeader { leader, .. }) => {
                let leader = *leader;
                wire.not_leader = Some(errorpb::NotLeader { region_id, leader });
                "not_leader"
            }
            Error::Region(kv::Error::EpochNotMatch { .. }) => {
                // The boundaries of the current regions may be another tenant's keys, so the consumer must ask PD.
                wire.epoch_not_match = Some(errorpb::EpochNotMatch::default());
                "epoch_not_match"
            }
            Error::Region(kv::Error::Busy { .. }) | Error::Read { .. } => {
                wire.server_is_busy = Some(errorpb::ServerIsBusy {
                    reason: message.clone(),
                    ..Default::default()
                });
                "busy"
            }
            // The protocol has no other region errors. This one makes every client look the region up and retry.
            Error::Region(_) => {
                wire.region_not_found = Some(errorpb::RegionNotFound { region_id });
                "region_not_found"
            }
            Error::Congested => {
                wire.congested = Some(cdcpb::Congested { region_id });
                "congested"
            }
            Error::CheckpointTooOld { checkpoint, oldest }
            | Error::Broken { checkpoint, oldest, .. }
            | Error::CheckpointAhead { checkpoint, now: oldest } => {
                wire.checkpoint_too_old = Some(too_old(checkpoint, oldest));
                "checkpoint_too_old"
            }
            Error::LateCommit { commit_ts, resolved } => {
                wire.checkpoint_too_old = Some(too_old(commit_ts, resolved));
                "late_commit"
            }
            Error::RawFeedDisabled => {
                wire.raw_feed_disabled = Some(cdcpb::RawFeedDisabled {});
                "raw_feed_disabled"
            }
            Error::Duplicate => {
                wire.duplicate_request = Some(cdcpb::DuplicateRequest { region_id });
                "invalid"
            }
            Error::ClusterMismatch { own, requested } => {
                let (current, request) = (own.0, requested.0);
                wire.cluster_id_mismatch = Some(cdcpb::ClusterIdMismatch { current, request });
                "invalid"
            }
            Error::Invalid(_) => {
                wire.compatibility = Some(incompatible());
                "invalid"
            }
            Error::Denied(_) => {
                wire.compatibility = Some(incompatible());
                "denied"
            }
            Error::Closed(_) => {
                wire.compatibility = Some(incompatible());
                "closed"
            }
        };
        // TiCDC would retry an error that it does not know forever. It stops at this one, and logs its text.
        if !dialect.has_extensions && (wire.checkpoint_too_old.is_some() || wire.raw_feed_disabled.is_some()) {
            wire.compatibility = Some(incompatible());
        }
        wire.message = message;
        (wire, reason)
    }
}
