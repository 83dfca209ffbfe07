//! One try of a request on a region: which store is asked, for how long, and what follows from a failure.
//!
//! Only sending depends on the kind of request. What is rare is boxed, so that it is compiled once and is no part of a call's size.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use futures::future::BoxFuture;
use proto::{errorpb, kvrpcpb, metapb};
use tonic::Status;
use tracing::{Instrument as _, Span};

use super::Router;
use crate::Error;
use crate::cache::{Region, Step};
use crate::call::Call;
use crate::error::{is_refusal, was_not_sent};
use crate::metrics::{Command, RequestOutcome};
use crate::request::{Answer, Effect, Request};
use crate::retry::Cause;
use crate::store::{Store, is_removed};

/// Who waits for an answer for so long looks whether the region has another leader by now. Less than an election takes.
const LOOK_AFTER: Duration = Duration::from_millis(700);
/// And looks again after as long as this.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// For one such look.
const LOOK_MAX: Duration = Duration::from_secs(2);
/// How a store's answer to a compare-and-swap begins that may or may not have been done. It has no other way to say so: clients repeat a
/// request after an error of the region.
const UNDETERMINED: &str = "result is undetermined";

/// A try that is about to leave, or has.
struct Attempt {
    id: StoreId,
    store: Arc<Store>,
    effect: Effect,
    /// Whether a copy is asked in the leader's place.
    is_away: bool,
    began: MonoTime,
    patience: Duration,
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

    /// How long it is awaited before anybody looks who leads.
    fn patience_at_first(&self) -> Duration {
        if self.is_away {
            self.patience
        } else {
            self.patience.min(LOOK_AFTER)
        }
    }
}

/// Why a try brought nothing.
enum Failure {
    Region(Box<errorpb::Error>),
    /// The store's words on the request itself.
    Refused(String),
    Rpc(Status),
    Late,
}

impl Failure {
    fn outcome(&self) -> RequestOutcome {
        match self {
            Failure::Region(_) => RequestOutcome::Region,
            Failure::Refused(_) => RequestOutcome::Refused,
            Failure::Rpc(status) if is_refusal(status) => RequestOutcome::Refused,
            Failure::Rpc(_) => RequestOutcome::Failed,
            Failure::Late => RequestOutcome::Deadline,
        }
    }
}

impl Router {
    /// One try on a region. `None` after a failure that is worth another try, once it is time for that.
    pub async fn one_try<R: Request>(
        &self,
        call: &mut Call,
        region: &Arc<Region>,
        mut request: R,
    ) -> Result<Option<R::Answer>, Error> {
        let (effect, context) = (request.effect(), request.context_mut().get_or_insert_default());
        let Some(attempt) = self.aim(call, region, effect, context).await? else {
            return Ok(None);
        };
        let counted = self.jitter.counters.begin(R::COMMAND);
        let span = attempt.span(R::COMMAND, region);
        let mut sent = pin!(attempt.store.send(request, call.take_broken()).instrument(span));
        let answer = match tokio::time::timeout(attempt.patience_at_first(), &mut sent).await {
            Ok(answer) => answer.map_err(Failure::Rpc),
            Err(_elapsed) => tokio::select! {
                biased;
                answer = sent => answer.map_err(Failure::Rpc),
                failure = self.lose_patience(region, &attempt) => Err(failure),
            },
        };
        let failure = match answer {
            Ok(mut answer) => {
                attempt.store.on_answer();
                match answer.take_region_error() {
                    Some(error) => Failure::Region(error),
                    None if !answer.error().is_empty() => Failure::Refused(answer.error().to_owned()),
                    None => {
                        counted.end(RequestOutcome::Ok);
                        return Ok(Some(answer));
                    }
                }
            }
            Err(failure) => failure,
        };
        counted.end(failure.outcome());
        self.on_failure(call, region, &attempt, failure).await.map(|()| None)
    }

    /// Chooses the store, and completes the context that the caller wished. `None` if the store is no more, once it is time for another try.
    async fn aim(
        &self,
        call: &mut Call,
        region: &Region,
        effect: Effect,
        context: &mut kvrpcpb::Context,
    ) -> Result<Option<Attempt>, Error> {
        let (peer, is_away) = who_serves(call, region, context);
        let id = StoreId(peer.store_id);
        let store = match self.stores.get(call, id).await {
            Ok(store) => store,
            Err(error) if is_removed(&error) => {
                self.cache.lock().forget(region);
                call.pause(Cause::Stale, 0, error).await?;
                return Ok(None);
            }
            Err(error) => return Err(call.failed(error)),
        };
        if call.for_ferrite && !store.is_ferrite {
            // It may be another by the next call.
            self.stores.doubt(id, &store);
            return Err(Error::Refused {
                message: "only Ferrite stores support deleting a key with compare-and-swap".into(),
            });
        }
        let left = call.left();
        // What has no time left is not sent: whether its answer still came would be chance.
        if left.is_zero() {
            return Err(call.over(None));
        }
        self.complete(context, call, region, peer);
        if is_away {
            self.jitter.counters.on_read_away(context.stale_read);
        }
        Ok(Some(Attempt {
            id,
            store,
            effect,
            is_away,
            began: MonoTime::now(),
            // A copy that hangs must leave time for the leader.
            patience: if is_away { left / 2 } else { left },
        }))
    }

    /// Ends with the rest of a try's time, or once the region is no longer led from the store that was asked. One that hangs or is cut off tells
    /// nobody; its regions have other leaders soon, of which the placement driver knows.
    fn lose_patience<'a>(&'a self, asked: &'a Arc<Region>, attempt: &Attempt) -> BoxFuture<'a, Failure> {
        let rest = attempt.patience - attempt.patience_at_first();
        let moved = async {
            let mut seen = self.look_again(asked).await;
            while seen.store() == asked.store() {
                tokio::time::sleep(LOOK_EVERY).await;
                seen = self.look_again(&seen).await;
            }
        };
        Box::pin(async move {
            match !rest.is_zero() && tokio::time::timeout(rest, moved).await.is_ok() {
                true => Failure::Rpc(Status::unavailable("the region's leader changed")),
                false => Failure::Late,
            }
        })
    }

    /// Learns from it, and pauses if another try may follow.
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
                    // Stores change addresses, and the placement driver knows the new ones.
                    if error.store_not_match.is_some() {
                        self.stores.doubt(id, store);
                    }
                    self.on_region_error(call, region, store, effect, &error).await
                }
                Failure::Refused(message) => {
                    if effect == Effect::WriteOnce && message.starts_with(UNDETERMINED) {
                        call.on_undetermined();
                    }
                    Err(call.failed(Error::Refused { message }))
                }
                Failure::Rpc(status) if attempt.is_away && !is_refusal(&status) => {
                    self.on_silent_copy(call, store, Some(id), status).await
                }
                Failure::Rpc(status) => self.on_rpc_error(call, region, store, effect, status).await,
                Failure::Late if attempt.is_away => {
                    let doubted = store.is_silent(attempt.began).then_some(id);
                    self.on_silent_copy(call, store, doubted, late()).await
                }
                Failure::Late => {
                    if store.is_silent(attempt.began) {
                        self.stores.doubt(id, store);
                        // Who had more time has looked who leads.
                        if attempt.patience <= LOOK_AFTER {
                            self.cache.lock().try_next_peer(region);
                        }
                    }
                    if effect != Effect::Read {
                        call.on_undetermined();
                    }
                    Err(call.over(Some(Error::rpc(&store.address, late()))))
                }
            }
        })
    }

    /// The region as the placement driver tells it now, or as another caller came to know it since it was `seen`.
    async fn look_again(&self, seen: &Arc<Region>) -> Arc<Region> {
        let _looking = self.looking.lock().await;
        let known = self.cache.lock().find(seen.start());
        if let Some(known) = known.filter(|known| !Arc::ptr_eq(known, seen)) {
            return known;
        }
        let mut call = Call::begin(LOOK_MAX, &self.jitter);
        let told = self.pd.region_within(&mut call, seen.start().clone(), false).await;
        let told = told.and_then(|told| self.learn(told));
        // Who cannot be told otherwise waits on.
        self.cache
            .lock()
            .find(seen.start())
            .or(told.ok())
            .unwrap_or_else(|| seen.clone())
    }

    /// A copy that was asked in the leader's place does not answer: what is known of the leader stays.
    async fn on_silent_copy(
        &self,
        call: &mut Call,
        store: &Arc<Store>,
        doubted: Option<StoreId>,
        status: Status,
    ) -> Result<(), Error> {
        if let Some(id) = doubted {
            self.stores.doubt(id, store);
        }
        call.on_broken();
        call.again(Error::rpc(&store.address, status)).await
    }

    /// Adds what a try says of itself to what its caller wished.
    fn complete(&self, context: &mut kvrpcpb::Context, call: &mut Call, region: &Region, peer: metapb::Peer) {
        context.region_id = region.meta.id;
        context.region_epoch = region.meta.region_epoch;
        context.peer = Some(peer);
        context.api_version = self.form.api_version().into();
        context.keyspace_id = self.form.keyspace_id();
        context.cluster_id = self.pd.cluster_id();
        context.max_execution_duration_ms = call.left().as_millis().max(1) as u64;
        context.is_retry_request = call.on_send();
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
        // What was proposed under the old leader may still come through under the new; TiKV also says so of what came through in a raft snapshot.
        // Ferrite says it of writes that never will, and of those that met a full queue.
        if error.stale_command.is_some() && (effect == Effect::Commit || !store.is_ferrite) {
            step = Step::Undetermined;
        }
        match step {
            Step::Again => call.again(last).await,
            Step::Pause { cause, millis_min } => call.pause(cause, millis_min, last).await,
            Step::Undetermined => self.after_undetermined(call, effect, Cause::Stale, last).await,
            Step::Refuse => {
                let message = describe(error);
                Err(call.failed(Error::Refused { message }))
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
        let refused = is_refusal(&status);
        let last = Error::rpc(&store.address, status);
        if refused {
            return Err(call.failed(last));
        }
        self.cache.lock().try_next_peer(region);
        self.stores.doubt(region.store(), store);
        match not_sent || effect == Effect::Read {
            true => call.pause(Cause::Unreachable, 0, last).await,
            false => self.after_undetermined(call, effect, Cause::Unreachable, last).await,
        }
    }

    /// A write may have been done: goes on only where doing it twice is harmless and wanted.
    async fn after_undetermined(&self, call: &mut Call, effect: Effect, cause: Cause, last: Error) -> Result<(), Error> {
        let repeat = match effect {
            Effect::Read => return call.pause(cause, 0, last).await,
            Effect::Commit => true,
            Effect::Write => self.options.retry_undetermined,
            Effect::WriteOnce => false,
        };
        call.on_undetermined();
        match repeat {
            true => call.pause(cause, 0, last).await,
            false => Err(call.over(Some(last))),
        }
    }
}

/// Which peer is asked, and whether it stands in for the leader: any copy for the first try of a read that wants so, the leader for all
/// others, which then is a read as usual.
fn who_serves(call: &mut Call, region: &Region, wished: &mut kvrpcpb::Context) -> (metapb::Peer, bool) {
    if !(wished.replica_read || wished.stale_read) {
        return (region.peer, false);
    }
    let peers = &region.meta.peers;
    if !call.was_sent()
        && let Some(peer) = peers.get(call.draw(peers.len()))
    {
        return (*peer, true);
    }
    (wished.replica_read, wished.stale_read) = (false, false);
    (region.peer, false)
}

/// A region error in words. Stores need not fill the text, so the kind is told.
fn describe(error: &errorpb::Error) -> String {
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
