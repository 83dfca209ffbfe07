//! Records, ends and lists the [breaks in history](engine::kv::breaks) that jobs cause, and closes and opens their keys.
//!
//! An update is a stamped write, so no resolved timestamp passes it before the subscriptions have learned of it.

use base::{MonoTime, Ts, runtime};
use engine::Batch;
use engine::kv::feed_state::{Change, Progress};
use engine::kv::{self, FeedState, Range, SnapshotRef, breaks, claims, region_range, view};
use feed::Event;
use proto::ferrite_feed::ListBreaksResponse;
use proto::ferrite_feed::update_breaks_response::Outcome;
use proto::ferrite_raft::break_update::Action;
use proto::ferrite_raft::{BreakUpdate, Cause};
use tokio::sync::oneshot;
use tracing::warn;

use super::Feeds;
use crate::call::{self, Call};
use crate::offload;
use crate::stamps::NO_TIMESTAMP;

/// The limit on a region's claims. Each request for the region searches them.
const CLAIMS_MAX: usize = 256;

impl Feeds {
    /// Applies the part of `update` that is in the call's region. The call can be repeated after any error.
    pub async fn update_breaks(&self, call: &Call, update: BreakUpdate) -> Result<Outcome, kv::Error> {
        // Such a restore would be locked out of its own keys, because it sends no token.
        if update.action() == Action::OpenRestore && self.parts.tap.closes_all_claims() {
            return Ok(Outcome::Unsupported);
        }
        // No other update is proposed between this one's check and its entry.
        let _latch = self.parts.raw.latch_region(call).await.ok_or(kv::Error::StaleCommand)?;
        let (snapshot, mut state) = self.read_state(call).await?;
        let bounds = region_range(snapshot.region());
        let Some(Range { start, end }) = Range::new(&update.start, &update.end).intersection(&bounds) else {
            return Ok(Outcome::Done);
        };
        let update = BreakUpdate { start, end, ..update };
        if state.progress_of(&update) == Progress::Needed {
            let releases = matches!(update.action(), Action::Open | Action::EndRestore | Action::Unfence);
            if !releases && state.claim_count() >= CLAIMS_MAX {
                let reason = "the region has too many closed ranges; finish or remove their jobs";
                return Err(kv::Error::Busy { reason });
            }
            if matches!(update.action(), Action::Close | Action::Fence) && !update.raw {
                // The claim would keep the flashback from finishing.
                view::check_open(snapshot.region())?;
            }
            self.propose_update(call, snapshot.term(), update.clone()).await?;
            state = self.read_state(call).await?.1;
        }
        match state.progress_of(&update) {
            Progress::Done => Ok(Outcome::Done),
            Progress::Superseded => Ok(Outcome::Superseded),
            // Another leader has applied a different update since.
            Progress::Needed => Err(kv::Error::StaleCommand),
        }
    }

    /// Lists the breaks of the call's region that GC has not passed, and its claims.
    pub async fn list_breaks(&self, call: &Call) -> Result<ListBreaksResponse, kv::Error> {
        let (snapshot, mut state) = self.read_state(call).await?;
        state.drop_collected(self.parts.txn.concurrency().safe_point().lowest());
        Ok(ListBreaksResponse {
            region_error: None,
            breaks: state.breaks().collect(),
            fences: Vec::from_iter(state.claims().into_iter().filter(|claim| !claims::is_restore(claim))),
            flashback_start_ts: snapshot.region().flashback_start_ts,
        })
    }

    /// Durably records a break for all data in `range` on this store, without Raft, and reports it to the subscriptions.
    /// Repeating the call changes nothing.
    ///
    /// Call it before the range resolves a timestamp from `span.end` on. Otherwise the consumers that have already passed that
    /// timestamp end with `checkpoint_too_old`, and miss the break if they resume.
    pub async fn record_store_break(&self, cause: Cause, ranges: &[Range], span: std::ops::Range<Ts>) -> engine::Result<()> {
        let events = Vec::from_iter(
            ranges
                .iter()
                .flat_map(|range| breaks::of_all_data(cause, range, span.clone())),
        );
        let (engine, tap, inbox) = (self.parts.engine.clone(), self.parts.tap.clone(), self.inbox.clone());
        let record = move || {
            let recorded = tap.record_on_store(&*engine, &events, Batch::new());
            // After a failed sync, snapshots have the break too.
            if !matches!(recorded, Ok(false)) {
                inbox.post(events.into_iter().map(Event::StoreBreak));
            }
            recorded.map(drop)
        };
        runtime::unblock(record).await.unwrap_or_else(|| {
            let (act, message) = ("record a break", super::STOPPING.to_owned());
            Err(engine::Error::Backend { act, message })
        })
    }

    /// Returns true if the TSO has reached `ts`.
    pub async fn is_issued(&self, ts: Ts, deadline: MonoTime) -> Result<bool, kv::Error> {
        Ok(ts <= self.stamper.issued() || ts <= self.stamper.timestamp(deadline).await.ok_or(NO_TIMESTAMP)?)
    }

    /// Drops the store's own breaks up to `safe_point`. A region drops its breaks when its state next changes.
    pub(super) async fn drop_collected_breaks(&self, safe_point: Ts) {
        let (engine, tap) = (self.parts.engine.clone(), self.parts.tap.clone());
        tap.set_collected(safe_point);
        if let Some(Err(error)) = runtime::unblock(move || tap.record_on_store(&*engine, &[], Batch::new())).await {
            warn!(error = %base::log::chain(&error), "failed to drop the breaks that GC has passed");
        }
    }

    async fn propose_update(&self, call: &Call, term: u64, update: BreakUpdate) -> Result<(), kv::Error> {
        let mut ctx = kv::Context {
            term,
            ..call.ctx.clone()
        };
        let stamp = self.stamper.stamp(&mut ctx, call.deadline).await?;
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |result| drop((sender.send(result), stamp)));
        self.parts.replicas.change_feed_state(&ctx, Change::Breaks(update), reply);
        call::await_reply(call, receiver).await.flatten()
    }

    /// Reads the state of the call's region as its confirmed leader.
    async fn read_state(&self, call: &Call) -> Result<(SnapshotRef, FeedState), kv::Error> {
        let snapshot = call::snapshot(&*self.parts.kv, call, runtime::now()).await?;
        let view = snapshot.clone();
        match offload::state(call.deadline, move || view.feed_state()).await? {
            Ok(state) => Ok((snapshot, state)),
            Err(error) => {
                warn!(region_id = call.ctx.region.0, error = %base::log::chain(&error), "failed to read the breaks");
                let reason = "the store failed to read the region's breaks; see its log";
                Err(kv::Error::Busy { reason })
            }
        }
    }
}
