//! Asks a region's leader whether a restore is replacing its keys.

use base::runtime;
use bytes::Bytes;
use proto::ferrite_feed::ListBreaksRequest;
use proto::ferrite_feed::feeds_client::FeedsClient;
use proto::kvrpcpb;
use tonic::Code;

use super::Router;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::retry::Cause;
use crate::{Error, net};

impl Router {
    /// Returns true if a restore of a transactional wire key has begun and not ended. It opens a connection for each attempt.
    pub async fn is_restoring(&self, call: &mut Call, key: &Bytes) -> Result<bool, Error> {
        if self.pd.is_tikv() {
            return Ok(false);
        }
        let boundary = self.form.boundary(key);
        loop {
            let Some((region, store)) = self.locate(call, &KeyRange::key(key.clone())).await? else {
                let (region, message) = (self.region(call, &boundary).await?.meta.id, "has no reachable leader".into());
                call.pause(Cause::Unreachable, 0, Error::Region { region, message }).await?;
                continue;
            };
            let mut context = kvrpcpb::Context::default();
            self.complete(&mut context, call, &region, region.peer);
            let request = ListBreaksRequest {
                context: Some(Box::new(context)),
            };
            let mut client = FeedsClient::new(net::to_store(self.pd.dialer(), &store.address)?);
            let response = runtime::timeout(call.left(), client.list_breaks(request)).await;
            let listed = match response.map_err(|_| call.deadline_error(None))? {
                Ok(response) => response.into_inner(),
                Err(status) if status.code() == Code::PermissionDenied => return Ok(false),
                Err(status) => {
                    self.on_feed_broken(region.store(), &store, std::iter::once(region));
                    call.pause(Cause::Unreachable, 0, store.error(status)).await?;
                    continue;
                }
            };
            if let Some(error) = &listed.region_error {
                call.pause(Cause::Stale, 0, self.on_feed_error(&region, error)).await?;
                continue;
            }
            let mut open = listed.breaks.iter().filter(|event| event.is_open && !event.raw);
            return Ok(
                open.any(|event| event.start[..] <= boundary[..] && (event.end.is_empty() || boundary[..] < event.end[..]))
            );
        }
    }
}
