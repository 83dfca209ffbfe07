//! Handlers of the RPCs about regions and the store, which access no data.

use std::sync::Arc;

use bytes::Bytes;
use net::limits;
use net::tenants::Rights;
use proto::ferrite_read::{SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::*;
use proto::metapb::Region;
use storage::call::{Call, OpKind};
use storage::txn::{Error, wire};
use storage::{error, raw};
use tonic::Status;
use txn::Error as TxnError;

use super::{Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::Use::Change;
use crate::service::guard::{Check, Verdict};
use crate::service::methods::Unary;
use crate::service::metrics::Timed;
use crate::tasks::resolved_ts::StoreResolvedTs;

impl Handler for SplitRegionRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        let single = Some(&self.split_key).filter(|key| !key.is_empty());
        check.keys(Change, self.split_keys.iter().chain(single))
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<SplitRegionResponse, Status> {
        let SplitRegionRequest {
            context,
            split_key,
            mut split_keys,
            is_raw_kv,
        } = self;
        let Some(splits) = &handlers.splits else {
            return Err(Status::unimplemented("this server does not support region splits"));
        };
        if !split_key.is_empty() {
            split_keys.push(split_key);
        }
        let region_key = |key: Bytes| {
            if is_raw_kv {
                raw::api::region_key(handlers.api, key)
                    .map_err(|error| Status::invalid_argument(base::log::chain(&error).to_string()))
            } else {
                match limits::check_key(&key) {
                    Ok(()) => Ok(base::codec::encode_bytes(&key).into()),
                    Err(error) => Err(Status::invalid_argument(error.to_string())),
                }
            }
        };
        let keys = split_keys.into_iter().map(region_key).collect::<Result<Vec<_>, Status>>()?;
        let work = |call: Call| async move {
            let result = splits.split(call.ctx, keys, call.deadline).await;
            result.map_err(|source| error::of_region(source, OpKind::Read))
        };
        handlers
            .run(
                context,
                arrival,
                work,
                |response: &mut SplitRegionResponse, mut regions: Vec<Region>| {
                    if !is_raw_kv {
                        regions.iter_mut().for_each(round_boundaries);
                    }
                    if let [left, right] = &regions[..] {
                        (response.left, response.right) = (Some(left.clone()), Some(right.clone()));
                    }
                    response.regions = regions;
                },
            )
            .await
    }

    fn needs_region_error(&self) -> bool {
        true
    }

    fn redact(response: &mut SplitRegionResponse, rights: &Rights) {
        response.regions.retain_mut(|region| rights.regions().apply(region));
        for half in [&mut response.left, &mut response.right] {
            half.take_if(|region| !rights.regions().apply(region));
        }
    }
}

/// Returns the index that a follower must apply before it serves a read.
impl Handler for ReadIndexRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.deny_tenants()
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<ReadIndexResponse, Status> {
        let ReadIndexRequest {
            context,
            start_ts,
            ranges,
        } = self;
        let options = wire::read_options(context.as_deref(), start_ts);
        let work = |call| async move {
            let read_index = match handlers.txn.read_index(&call, &options, ranges).await {
                Err(Error::Txn(TxnError::Locked(locked))) => {
                    return Ok(ReadIndexResponse {
                        locked: Some(Box::new(wire::lock_info(&locked)?)),
                        ..Default::default()
                    });
                }
                outcome => outcome?,
            };
            Ok(ReadIndexResponse {
                read_index,
                ..Default::default()
            })
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

/// Ferrite computes no slow score. A store that responds reports the lowest, so that clients do not avoid it.
impl Handler for GetHealthFeedbackRequest {
    fn check(&self, _: &mut Check<'_>) -> Verdict {
        Ok(())
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<GetHealthFeedbackResponse, Status> {
        let _timed = Timed::new(Self::METHOD, arrival.now);
        let health_feedback = Some(HealthFeedback {
            store_id: handlers.identity.store.0,
            // Must keep growing across restarts.
            feedback_seq_no: base::runtime::wall().0,
            slow_score: 1,
        });
        Ok(GetHealthFeedbackResponse {
            health_feedback,
            region_error: None,
        })
    }
}

impl Handler for StoreSafeTsRequest {
    fn check(&self, _: &mut Check<'_>) -> Verdict {
        Ok(())
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<StoreSafeTsResponse, Status> {
        let _timed = Timed::new(Self::METHOD, arrival.now);
        Ok(StoreSafeTsResponse {
            safe_ts: handlers.resolved_ts()?.get().await.0,
        })
    }
}

impl Handlers {
    /// Returns the region's resolved timestamp to a replica that serves stale reads.
    pub async fn safe_ts(&self, request: SafeTsRequest, arrival: Arrival) -> Result<SafeTsResponse, Status> {
        let context = Context {
            region_id: request.region_id,
            region_epoch: request.epoch,
            cluster_id: request.cluster_id,
            ..Context::default()
        };
        let work = |call| async move {
            let resolved = self.txn.resolve_ts(&call).await?;
            Ok(SafeTsResponse {
                safe_ts: resolved.safe_ts.0,
                index: resolved.index,
                ..Default::default()
            })
        };
        self.run_on_leader(Some(context.into()), arrival, work).await
    }

    pub fn resolved_ts(&self) -> Result<&Arc<StoreResolvedTs>, Status> {
        self.resolved_ts
            .as_ref()
            .ok_or_else(|| Status::unimplemented("this store has no resolved timestamp"))
    }
}

/// Makes the boundaries decodable for a transactional client, as PD does.
fn round_boundaries(region: &mut Region) {
    for boundary in [&mut region.start_key, &mut region.end_key] {
        if let Some(rounded) = base::codec::round_up_boundary(boundary) {
            *boundary = rounded.into();
        }
    }
}
