//! One attempt of a request on a region: replica selection, the timeout, and failure handling.
//!
//! Only sending is generic over the request type. Rare paths are boxed, so that they are compiled once and do not enlarge the
//! call's future.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{MonoTime, StoreId, runtime};
use futures::future::BoxFuture;
use proto::{errorpb, kvrpcpb, metapb};
use tonic::Status;
use tracing::{Instrument as _, Span};

use super::Router;
use crate::Error;
use crate::cache::{Region, Step};
use crate::call::{Call, Lane};
use crate::error::ErrorCode;
use crate::error::{is_rejection, was_not_sent};
use crate::metrics::RequestOutcome;
use crate::progress::{self, Progress};
use crate::request::{Command, Effect, Request, Response};
use crate::retry::Cause;
use crate::store::{Store, is_removed};

/// A request that is pending for this long checks whether the region has a new leader. It is less than an election timeout.
const LEADER_CHECK_AFTER: Duration = Duration::from_millis(700);
/// The interval between such checks.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of one check.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// An attempt whose target store has been chosen.
struct Attempt {
    id: StoreId,
    store: Arc<Store>,
    effect: Effect,
    /// True for a follower read or stale read.
    is_replica_read: bool,
    /// True if a slow response is a reason to look for another leader.
    doubts_leader: bool,
    began: MonoTime,
    timeout: Duration,
}

impl Attempt {
    fn span(&self, command: Command, region: &Region) -> Span {
        tracing::debug_span!(
            "request",
            command = command.name(),
            region_id = region.meta.id,
            store_id = self.id.0
        )
    }

    /// Returns how long to wait before the first leader check.
    fn initial_timeout(&self) -> Duration {
        if self.doubts_leader {
            self.timeout.min(LEADER_CHECK_AFTER)
        } else {
            self.timeout
        }
    }
}

/// The reason that an attempt failed.
enum Failure {
    Region(Box<errorpb::Error>),
    /// The store rejected the request with this message.
    Refused(String),
    Rpc(Status),
    Late,
}

impl Failure {
    fn outcome(&self) -> RequestOutcome {
        match self {
            Failure::Region(_) => RequestOutcome::Region,
            Failure::Refused(_) => RequestOutcome::Refused,
            Failure::Rpc(status) if is_rejection(status) => RequestOutcome::Refused,
            Failure::Rpc(_) => RequestOutcome::Failed,
            Failure::Late => RequestOutcome::Deadline,
        }
    }
}

impl Router {
    /// Makes one attempt. After a retryable failure, backs off and returns `None`.
    pub async fn one_try<R: Request>(
        &self,
        call: &mut Call,
        region: &Arc<Region>,
        mut request: R,
    ) -> Result<Option<R::Response>, Error> {
        let (effect, context) = (request.effect(), request.context_mut().get_or_insert_default());
        let Some(attempt) = self.prepare_attempt(call, region, effect, context).await? else {
            return Ok(None);
        };
        let bytes = request.encoded_len();
        if let Some(opening) = attempt.store.opening(bytes, call) {
            opening.await;
        }
        let counted = self.jitter.counters.begin(R::COMMAND);
        let span = attempt.span(R::COMMAND, region);
        let (sent, mut progress) = attempt.store.send(request, bytes, call.take_broken(), call.lane);
        let mut sent = pin!(sent.instrument(span));
        let response = match runtime::timeout(attempt.initial_timeout(), &mut sent).await {
            Ok(response) => response.map_err(Failure::Rpc),
            Err(_elapsed) => tokio::select! {
                biased;
                response = sent => response.map_err(Failure::Rpc),
                failure = self.attempt_deadline(region, &attempt, progress.as_mut()) => Err(failure),
            },
        };
        let failure = match response {
            Ok(mut response) => {
                attempt.store.on_response();
                if progress.as_ref().is_some_and(Progress::on_response) {
                    call.on_progress();
                }
                match response.take_region_error() {
                    Some(error) => Failure::Region(error),
                    None if !response.error().is_empty() => Failure::Refused(response.error().to_owned()),
                    None => {
                        counted.end(RequestOutcome::Ok);
                        return Ok(Some(response));
                    }
                }
            }
            Err(failure) => failure,
        };
        counted.end(failure.outcome());
        self.on_failure(call, region, &attempt, failure).await.map(|()| None)
    }

    /// Chooses the store and fills in the context. If it was removed or has no address, backs off and returns `None`.
    async fn prepare_attempt(
        &self,
        call: &mut Call,
        region: &Region,
        effect: Effect,
        context: &mut kvrpcpb::Context,
    ) -> Result<Option<Attempt>, Error> {
        let (peer, is_replica_read) = choose_peer(call, region, context);
        let id = StoreId(peer.store_id);
        let store = match self.stores.get(call, id).await {
            Ok(Some(store)) => store,
            Ok(None) => {
                if !is_replica_read {
                    self.cache.lock().try_next_peer(region);
                }
                let error = Error::Region {
                    region: region.meta.id,
                    message: format!("store {id} has not started since the cluster was upgraded or moved to new addresses"),
                };
                call.pause(Cause::Unreachable, 0, error).await?;
                return Ok(None);
            }
            Err(error) if is_removed(&error) => {
                self.cache.lock().forget(region);
                call.pause(Cause::Stale, 0, error).await?;
                return Ok(None);
            }
            Err(error) => return Err(call.failed(error)),
        };
        if call.for_ferrite && !store.is_ferrite {
            // The store may be replaced before the next call.
            self.stores.mark_stale(id, &store);
            let message = "only Ferrite stores support deleting a key with compare-and-swap";
            return Err(Error::refused(ErrorCode::Unsupported, message));
        }
        let left = call.left();
        // Do not send a request after the deadline, because its outcome would be unknown.
        if left.is_zero() {
            return Err(call.deadline_error(None));
        }
        self.complete(context, call, region, peer);
        if is_replica_read {
            self.jitter.counters.on_replica_read(context.stale_read);
        }
        Ok(Some(Attempt {
            id,
            store,
            effect,
            is_replica_read,
            doubts_leader: !is_replica_read && call.lane != Lane::Waiting,
            began: runtime::now(),
            // A hung follower must leave time for a retry on the leader.
            timeout: if is_replica_read { left / 2 } else { left },
        }))
    }

    /// Completes when the attempt times out or the region's leader moves to another store. A hung or partitioned store returns no
    /// error, but its regions soon elect new leaders, which PD reports.
    fn attempt_deadline<'a>(
        &'a self,
        asked: &'a Arc<Region>,
        attempt: &Attempt,
        mut progress: Option<&'a mut Progress<'_>>,
    ) -> BoxFuture<'a, Failure> {
        let (timeout, mut end) = (
            attempt.timeout,
            runtime::now() + (attempt.timeout - attempt.initial_timeout()),
        );
        let moved = async {
            let mut seen = self.reload_region(asked).await;
            while seen.store() == asked.store() {
                runtime::sleep(LEADER_CHECK_INTERVAL).await;
                seen = self.reload_region(&seen).await;
            }
        };
        Box::pin(async move {
            let mut moved = pin!(moved);
            loop {
                if progress.as_mut().is_some_and(|progress| progress.has_advanced()) {
                    end = runtime::now() + timeout;
                }
                let rest = end.since(runtime::now());
                if rest.is_zero() {
                    return Failure::Late;
                }
                let interval = if progress.is_some() {
                    rest.min(progress::INTERVAL)
                } else {
                    rest
                };
                if runtime::timeout(interval, &mut moved).await.is_ok() {
                    return Failure::Rpc(Status::unavailable("the region's leader changed"));
                }
            }
        })
    }

    /// Updates the caches after a failure, and backs off if it is retryable.
    fn on_failure<'a>(
        &'a self,
        call: &'a mut Call,
        region: &'a Region,
        attempt: &'a Attempt,
        failure: Failure,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let (id, store, effect) = (attempt.id, &attempt.store, attempt.effect);
        let late = || Status::deadline_exceeded("the request timed out");
        Box::pin(async move {
            match failure {
                Failure::Region(error) => {
                    // The store's address may have changed, or the client may have left an entry port that is cut off.
                    if error.store_not_match.is_some() || store.entry != self.pd.dialer().entry() {
                        self.stores.mark_stale(id, store);
                    }
                    self.on_region_error(call, region, store, effect, &error).await
                }
                Failure::Refused(message) => {
                    if effect == Effect::WriteOnce && ErrorCode::decode(&message) == ErrorCode::Undetermined {
                        call.on_undetermined();
                    }
                    Err(call.failed(Error::from_store(&message)))
                }
                Failure::Rpc(status) if attempt.is_replica_read && !is_rejection(&status) => {
                    self.on_unreachable_replica(call, store, Some(id), status).await
                }
                Failure::Rpc(status) => self.on_rpc_error(call, region, store, effect, status).await,
                Failure::Late if attempt.is_replica_read => {
                    let doubted = store.is_unresponsive(attempt.began).then_some(id);
                    self.on_unreachable_replica(call, store, doubted, late()).await
                }
                Failure::Late => {
                    if store.is_unresponsive(attempt.began) {
                        self.stores.mark_stale(id, store);
                        // A longer attempt has already asked PD for the leader.
                        if attempt.timeout <= LEADER_CHECK_AFTER {
                            self.cache.lock().try_next_peer(region);
                        }
                    }
                    if effect != Effect::Read {
                        call.on_undetermined();
                    }
                    Err(call.deadline_error(Some(store.error(late()))))
                }
            }
        })
    }

    /// Reloads a region from PD, unless another caller has updated it since `seen`.
    async fn reload_region(&self, seen: &Arc<Region>) -> Arc<Region> {
        self.overdue.lock().insert(seen.id(), seen.clone());
        let _looking = self.looking.lock().await;
        self.overdue.lock().remove(&seen.id());
        let known = self.cache.lock().find(seen.start());
        if let Some(known) = known.filter(|known| !Arc::ptr_eq(known, seen)) {
            return known;
        }
        let mut overdue = Vec::from_iter(std::mem::take(&mut *self.overdue.lock()).into_values());
        let reply = if overdue.is_empty() {
            let mut call = Call::begin(LEADER_CHECK_TIMEOUT, &self.jitter);
            let reply = self.pd.region_within(&mut call, seen.start().clone(), false).await;
            reply.and_then(|reply| self.learn(reply)).ok()
        } else {
            overdue.push(seen.clone());
            self.reload(LEADER_CHECK_TIMEOUT, &overdue).await;
            None
        };
        // Without newer information, the caller keeps waiting.
        self.cache.lock().find(seen.start()).or(reply).unwrap_or_else(|| seen.clone())
    }

    /// Handles a follower read or stale read that got no response. The cached leader stays unchanged.
    async fn on_unreachable_replica(
        &self,
        call: &mut Call,
        store: &Arc<Store>,
        doubted: Option<StoreId>,
        status: Status,
    ) -> Result<(), Error> {
        if let Some(id) = doubted {
            self.stores.mark_stale(id, store);
        }
        call.on_broken();
        call.again(store.error(status)).await
    }

    /// Adds the attempt's routing fields to the caller's context.
    pub(super) fn complete(&self, context: &mut kvrpcpb::Context, call: &mut Call, region: &Region, peer: metapb::Peer) {
        context.region_id = region.meta.id;
        context.region_epoch = region.meta.region_epoch;
        context.peer = Some(peer);
        context.api_version = self.form.api_version().into();
        context.keyspace_id = self.form.keyspace_id();
        context.cluster_id = self.pd.cluster_id();
        context.max_execution_duration_ms = call.left().as_millis().max(1) as u64;
        context.is_retry_request = call.on_send();
        context.ferrite_fence_token = self.fence_token.load(Ordering::Relaxed);
        context.ferrite_reads_recovery_point |= self.reads_recovery_points.load(Ordering::Relaxed);
        if self.is_background.load(Ordering::Relaxed) {
            context.set_priority(kvrpcpb::CommandPri::Low);
        }
    }

    async fn on_region_error(
        &self,
        call: &mut Call,
        region: &Region,
        store: &Store,
        effect: Effect,
        error: &errorpb::Error,
    ) -> Result<(), Error> {
        let mut step = self.cache.lock().on_error(region, error);
        let last = Error::Region {
            region: region.meta.id,
            message: describe(error),
        };
        // A proposal of the old leader may still commit under the new one. TiKV also returns this error for writes applied
        // through a Raft snapshot. Ferrite returns it for writes that will never apply, and when a queue is full.
        if error.stale_command.is_some() && (effect == Effect::Commit || !store.is_ferrite) {
            step = Step::Undetermined;
        }
        match step {
            Step::Again => call.again(last).await,
            Step::Pause { cause, millis_min } => call.pause(cause, millis_min, last).await,
            Step::Undetermined => self.after_undetermined(call, effect, Cause::Stale, last).await,
            Step::Refuse => {
                let is_too_large = error.raft_entry_too_large.as_ref().is_some_and(|entry| entry.entry_size > 0);
                let text = describe(error);
                let code = if is_too_large {
                    ErrorCode::TooLarge
                } else {
                    ErrorCode::decode(&text)
                };
                Err(call.failed(Error::refused(code, ErrorCode::detach(&text).0)))
            }
        }
    }

    async fn on_rpc_error(
        &self,
        call: &mut Call,
        region: &Region,
        store: &Arc<Store>,
        effect: Effect,
        status: Status,
    ) -> Result<(), Error> {
        call.on_broken();
        let not_sent = was_not_sent(&status);
        let is_rejected = is_rejection(&status);
        let last = store.error(status);
        if is_rejected {
            return Err(call.failed(last));
        }
        // The entry node may have failed instead. An entry port reports an unreachable store with a region error.
        if !self.pd.dialer().has_entry() {
            self.cache.lock().try_next_peer(region);
        }
        self.stores.mark_stale(region.store(), store);
        if not_sent || effect == Effect::Read {
            call.pause(Cause::Unreachable, 0, last).await
        } else {
            self.after_undetermined(call, effect, Cause::Unreachable, last).await
        }
    }

    /// Handles an unknown outcome. Retries only if that is safe and the options allow it.
    async fn after_undetermined(&self, call: &mut Call, effect: Effect, cause: Cause, last: Error) -> Result<(), Error> {
        let repeat = match effect {
            Effect::Read => return call.pause(cause, 0, last).await,
            Effect::Commit => true,
            Effect::Write => self.options.retry_undetermined,
            Effect::WriteOnce => false,
        };
        call.on_undetermined();
        if repeat {
            call.pause(cause, 0, last).await
        } else {
            Err(call.deadline_error(Some(last)))
        }
    }
}

/// Returns the peer to contact, and true if it acts in place of the leader. The first attempt of a follower read or stale read
/// goes to a random replica. All other attempts are ordinary requests to the leader.
fn choose_peer(call: &mut Call, region: &Region, context: &mut kvrpcpb::Context) -> (metapb::Peer, bool) {
    if !(context.replica_read || context.stale_read) {
        return (region.peer, false);
    }
    let peers = &region.meta.peers;
    if !call.was_sent()
        && let Some(peer) = peers.get(call.draw(peers.len()))
    {
        return (*peer, true);
    }
    (context.replica_read, context.stale_read) = (false, false);
    (region.peer, false)
}

/// Describes a region error. The description includes its kind, because the message may be empty.
pub(super) fn describe(error: &errorpb::Error) -> String {
    // Ferrite reports some denials in this form, which TiKV's clients do not retry.
    if error.raft_entry_too_large.as_ref().is_some_and(|entry| entry.entry_size == 0) && !error.message.is_empty() {
        return error.message.clone();
    }
    let kinds = [
        (error.not_leader.is_some(), "the store is not the leader"),
        (error.region_not_found.is_some(), "not found on the store"),
        (error.key_not_in_region.is_some(), "does not contain the key"),
        (error.epoch_not_match.is_some(), "the region epoch changed"),
        (error.server_is_busy.is_some(), "the store is busy"),
        (
            error.stale_command.is_some(),
            "the leader changed while the request was in flight",
        ),
        (
            error.store_not_match.is_some(),
            "a different store is listening at the address",
        ),
        (
            error.raft_entry_too_large.is_some(),
            "the write is too large for one raft entry",
        ),
        (error.disk_full.is_some(), "the store's disk is full"),
        (
            error.undetermined_result.is_some(),
            "the store does not know whether the write was applied",
        ),
    ];
    let kind = kinds.iter().find(|(is, _)| *is).map(|(_, words)| *words);
    match (kind, error.message.is_empty()) {
        (Some(kind), true) => kind.to_owned(),
        (Some(kind), false) => format!("{kind} ({})", error.message),
        (None, false) => error.message.clone(),
        (None, true) => "cannot serve the request now".to_owned(),
    }
}
