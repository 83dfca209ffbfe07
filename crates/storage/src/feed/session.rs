//! [`Session`]: turns the requests of one stream into events for the hub.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use base::{ClusterId, RegionId, Ts, runtime};
use engine::kv::{self, region_range};
use feed::{Dialect, Error, Event, Leadership, Outbox, Registration, StreamId};
use proto::cdcpb::ChangeDataRequest;
use proto::cdcpb::change_data_request::Request;

use super::{Feeds, STOPPING};
use crate::call;

const STREAMS_MAX: usize = 16_384;
const NAMED_REGIONS_MAX: usize = 64;
/// How long a registration waits for the TSO, and for a region whose leader is not known to be this store.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const CONGESTION_POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Sessions {
    open: AtomicUsize,
    last_id: AtomicU64,
}

/// One consumer's stream. Dropping it ends its subscriptions.
pub struct Session {
    feeds: Arc<Feeds>,
    id: StreamId,
    outbox: Arc<Outbox>,
    /// The consumer's address, until the first request announces the stream to the hub.
    client: Option<String>,
    is_multiplexed: bool,
    access: AccessCheck,
}

/// Returns why the consumer may not have a subscription.
type AccessCheck = Box<dyn Fn(&Registration) -> Result<(), String> + Send + Sync>;

impl Feeds {
    /// Opens a stream for the consumer at the address `client`. Returns `None` if the store has too many.
    pub fn open(self: &Arc<Self>, client: String, is_multiplexed: bool) -> Option<Session> {
        let has_capacity = self.sessions.open.fetch_add(1, Relaxed) < STREAMS_MAX;
        let session = Session {
            feeds: self.clone(),
            id: StreamId(self.sessions.last_id.fetch_add(1, Relaxed) + 1),
            outbox: Outbox::new(self.quota.clone()),
            client: Some(client),
            is_multiplexed,
            access: Box::new(|_| Ok(())),
        };
        has_capacity.then_some(session)
    }

    async fn find_leadership(&self, request: &ChangeDataRequest, registration: &Registration) -> Result<Leadership, Error> {
        let requested = ClusterId(request.header.as_ref().map_or(0, |header| header.cluster_id));
        let own = self.parts.cluster;
        if requested.is_some() && requested != own {
            return Err(Error::ClusterMismatch { own, requested });
        }
        // The subscription would silently skip the changes up to such a checkpoint.
        let checkpoint = registration.checkpoint;
        if !self.is_issued(checkpoint, runtime::now() + LEADER_TIMEOUT).await? {
            let now = self.stamper.issued();
            return Err(Error::CheckpointAhead { checkpoint, now });
        }
        let (region, epoch) = (RegionId(request.region_id), request.region_epoch.unwrap_or_default());
        // A deposed leader sends no resolved timestamp, so local knowledge suffices and the region can stay hibernated. But only a
        // confirmed leader may conclude that a raw range has not opted in.
        let is_journaled = |known: &Leadership| {
            let range = registration.range.intersection(&region_range(&known.region));
            let journal = self.parts.tap.journal_of(region).zip(range);
            journal.is_some_and(|(state, range)| state.journaled_since(&range).is_some())
        };
        if let Some(known) = self.parts.replicas.leadership(region)
            && known.key().1 == epoch.version
            && (!registration.is_raw || is_journaled(&known))
        {
            return Ok(known);
        }
        let ctx = kv::Context {
            region,
            epoch,
            ..kv::Context::default()
        };
        let call = call::internal_call(ctx, runtime::now() + LEADER_TIMEOUT);
        let snapshot = call::snapshot(&*self.parts.kv, &call, call.now).await?;
        Ok(Leadership {
            region: Arc::new(snapshot.region().clone()),
            term: snapshot.term(),
        })
    }
}

impl Session {
    /// Rejects each registration for which `check` returns a reason. The stream's other subscriptions continue.
    pub fn restrict(&mut self, check: impl Fn(&Registration) -> Result<(), String> + Send + Sync + 'static) {
        self.access = Box::new(check);
    }

    /// Returns the messages for the consumer.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// Handles the stream's next request. It waits while the stream is congested.
    pub async fn on_request(&mut self, request: ChangeDataRequest) {
        let (stream, inbox) = (self.id, &self.feeds.inbox);
        if let Some(client) = self.client.take() {
            inbox.post([Event::Opened {
                stream,
                client,
                dialect: Dialect::of(&request, self.is_multiplexed),
                outbox: self.outbox.clone(),
            }]);
        }
        if inbox.is_closed() {
            return self.outbox.close(STOPPING);
        }
        while self.outbox.is_congested() {
            runtime::sleep(CONGESTION_POLL).await;
        }
        let event = match &request.request {
            None | Some(Request::Register(_)) => {
                let registration = Registration::of(&request);
                let allowed = (self.access)(&registration).map_err(Error::Denied);
                let leadership = match allowed.and_then(|()| feed::check_bounds(&registration.range)) {
                    Ok(()) => self.feeds.find_leadership(&request, &registration).await,
                    Err(error) => Err(error),
                };
                Event::Register {
                    stream,
                    registration,
                    leadership,
                }
            }
            Some(Request::Deregister(_)) => Event::Deregister {
                stream,
                request_id: request.request_id,
                region: RegionId(request.region_id),
            },
            Some(Request::Resolve(resolve)) => {
                if resolve.accepts_idle_set {
                    inbox.post([Event::AcceptsIdleSet(stream)]);
                }
                // A longer list means all regions.
                let named = Some(&resolve.regions).filter(|regions| regions.len() <= NAMED_REGIONS_MAX);
                let (ts, regions) = (Ts(resolve.ts), named.into_iter().flatten().copied().map(RegionId).collect());
                Event::Awaits { stream, ts, regions }
            }
            Some(Request::NotifyTxnStatus(_)) => return,
        };
        let bytes = 2 * size_of::<Event>() + request.start_key.len() + request.end_key.len();
        inbox.post([event, Event::Release(self.outbox.charge(bytes))]);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.feeds.sessions.open.fetch_sub(1, Relaxed);
        if self.client.is_none() {
            self.feeds.inbox.post([Event::Closed(self.id)]);
        }
    }
}
