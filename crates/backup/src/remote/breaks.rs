//! How jobs [close](engine::kv::claims) and open keys, and record and find [breaks in history](engine::kv::breaks).
//!
//! Every function visits each region of its spans, and can be repeated after a failure. The `owner` of a change is a timestamp
//! that the job took *before* it last checked its lease. A job with a later one can take the keys over, and the earlier job's
//! changes then fail with [`Error::LeaseLost`].
//!
//! TiKV has neither breaks nor closed ranges. Its history is empty, and a change does nothing.

use std::cell::RefCell;
use std::fmt;

use base::level::gates;
use base::{ClockMap, Ts, WallTime};
use bytes::Bytes;
use engine::kv::{Range, breaks, claims};
use proto::ferrite_backup::{Family, Span};
use proto::ferrite_feed::feeds_client::FeedsClient;
use proto::ferrite_feed::update_breaks_response::Outcome;
use proto::ferrite_feed::{ListBreaksRequest, ListBreaksResponse, UpdateBreaksRequest};
use proto::ferrite_raft::break_update::Action;
use proto::ferrite_raft::{BreakUpdate, RangeEvent};
pub use proto::ferrite_raft::{Cause, Holder};
use storage::ApiVersion;

use super::Connections;
use super::Route;
use crate::log::clock;
use crate::{Coverage, Error, Result, span};

/// The number of regions that are visited at a time.
const CONCURRENCY: usize = 16;

/// A break within one region, and the bounds of its time span on the clock.
#[derive(Clone, Debug, PartialEq)]
pub struct Break(RangeEvent, [WallTime; 2]);

/// Keys that a standby or a switchover has closed.
#[derive(Clone, Debug, PartialEq)]
pub struct Fence {
    pub span: Span,
    pub owner: Ts,
}

/// What the stores know about some spans. Each entry is clipped to one region and to those spans.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The breaks that GC has not passed, from old to new.
    pub breaks: Vec<Break>,
    pub fences: Vec<Fence>,
    /// The transactional keys that are closed for a flashback, with its start timestamp.
    pub closed: Vec<(Span, Ts)>,
}

/// Closes the keys to everyone but the job with this ID, and takes over what an earlier job has left closed. For a restore, this
/// also opens its break. Call it before the first change of the keys. Returns the token that the job's requests must carry.
pub async fn close(cluster: &Connections, spans: &[Span], holder: Holder, job: &str, owner: Ts) -> Result<Ts> {
    let update = match (has_holders(cluster).await?, holder) {
        (true, _) => BreakUpdate {
            holder: holder.into(),
            job: job.to_owned(),
            ..update_of(Action::Close, owner)
        },
        (false, Holder::Restore) => {
            return send(cluster, spans, update_of(Action::OpenRestore, owner))
                .await
                .map(|()| Ts(0));
        }
        (false, _) => update_of(Action::Fence, owner),
    };
    send(cluster, spans, update).await.map(|()| owner)
}

/// Opens the keys that restores have closed, and ends their break. With another `holder`, opens those of standbys and switchovers.
pub async fn reopen(cluster: &Connections, spans: &[Span], holder: Holder, owner: Ts) -> Result<()> {
    let update = match (has_holders(cluster).await?, holder) {
        (true, _) => BreakUpdate {
            holder: holder.into(),
            ..update_of(Action::Open, owner)
        },
        (false, Holder::Restore) => update_of(Action::EndRestore, owner),
        (false, _) => update_of(Action::Unfence, owner),
    };
    send(cluster, spans, update).await
}

/// Records a break that spans all times until now. `cause` is a promotion, a restore or a recovery.
pub async fn record(cluster: &Connections, spans: &[Span], cause: Cause, owner: Ts) -> Result<()> {
    let update = BreakUpdate {
        cause: cause.into(),
        ..update_of(Action::Record, owner)
    };
    send(cluster, spans, update).await
}

/// Asks the leaders, which wakes their regions.
pub async fn list(cluster: &Connections, spans: &[Span]) -> Result<History> {
    if cluster.pd().is_tikv() {
        return Ok(History::default());
    }
    let (history, spans) = (RefCell::new(History::default()), distinct(spans));
    let map = cluster.clock_map().await?;
    let visit = async |route: &Route| {
        let request = ListBreaksRequest {
            context: Some(Box::new(cluster.context(route))),
        };
        let call = async |channel| FeedsClient::new(channel).list_breaks(request).await;
        let response = cluster.call_store(route.leader.store_id, call).await?;
        check_region(route, response.region_error.as_deref())?;
        history.borrow_mut().add(&route.span, &response, &map);
        Ok::<(), Error>(())
    };
    cluster.visit_regions(&spans, CONCURRENCY, visit).await?;
    let mut history = history.into_inner();
    history.breaks.sort_by_key(|found| (found.0.ts, found.0.start.clone()));
    Ok(history)
}

impl History {
    /// Returns the break because of which the state of the keys at `ts` cannot be reproduced.
    pub fn unreadable_at(&self, ts: Ts) -> Option<&Break> {
        let found = self.breaks.iter().filter(|found| breaks::prevents_read(&found.0, ts));
        found.max_by_key(|found| breaks::rank(&found.0))
    }

    /// Returns a part of a restore that has begun and not ended.
    pub fn open_restore(&self) -> Option<&Break> {
        self.breaks.iter().find(|found| found.is_open())
    }

    /// Drops the open restores and the fences that are within one of `spans`.
    pub fn ignore_claims(&mut self, spans: &[Span]) {
        self.breaks
            .retain(|found| !(found.is_open() && span::is_within(&found.span(), spans)));
        self.fences.retain(|fence| !span::is_within(&fence.span, spans));
    }

    fn add(&mut self, part: &Span, response: &ListBreaksResponse, map: &ClockMap) {
        let (raw, range) = (part.family() != Family::Txn, Range::new(&part.start, &part.end));
        let of_kind = response.breaks.iter().filter(|event| event.raw == raw);
        for event in of_kind.filter_map(|event| breaks::clip(event, &range)) {
            let times = [event.from_ts, event.ts].map(|ts| map.time_of(Ts(ts)));
            self.breaks.push(Break(event, times));
        }
        for claim in claims::within(&response.fences, &claims::Target { raw, range }) {
            let (span, owner) = (span_of(raw, &claim.start, &claim.end), Ts(claim.owner));
            self.fences.push(Fence { span, owner });
        }
        if !raw && response.flashback_start_ts > 0 {
            self.closed.push((part.clone(), Ts(response.flashback_start_ts)));
        }
    }
}

impl Break {
    pub fn cause(&self) -> Cause {
        self.0.cause()
    }

    /// A raw break concerns all raw families, and has the default one.
    pub fn span(&self) -> Span {
        span_of(self.0.raw, &self.0.start, &self.0.end)
    }

    /// Returns the times whose states cannot be reproduced. For an open restore, they end where it began.
    pub fn times(&self) -> std::ops::Range<Ts> {
        Ts(self.0.from_ts)..Ts(self.0.ts)
    }

    pub fn is_open(&self) -> bool {
        self.0.is_open
    }

    /// Names the cause, the keys and the times, such as `a restore of all keys, which broke their history before TIME`.
    pub fn display(&self, api: ApiVersion) -> impl fmt::Display + use<> {
        let (cause, keys, times) = (self.cause(), Coverage::of_any(api, &self.span()), self.times());
        let [start, end] = self.1.map(clock::format);
        if self.is_open() {
            format!("{cause} of {keys}, which began at {end} and is unfinished")
        } else if times.start.is_some() {
            format!("{cause} of {keys}, which broke their history from {start} to {end}")
        } else {
            format!("{cause} of {keys}, which broke their history before {end}")
        }
    }
}

async fn has_holders(cluster: &Connections) -> Result<bool> {
    let level = super::retry(async || Ok(cluster.pd().cluster_level().await?)).await?;
    Ok(level.has(gates::CLOSED_RANGES))
}

fn update_of(action: Action, owner: Ts) -> BreakUpdate {
    BreakUpdate {
        action: action.into(),
        owner: owner.0,
        ..BreakUpdate::default()
    }
}

/// Applies `update` to each region of `spans`.
async fn send(cluster: &Connections, spans: &[Span], update: BreakUpdate) -> Result<()> {
    if cluster.pd().is_tikv() {
        return Ok(());
    }
    let visit = async |route: &Route| {
        let request = UpdateBreaksRequest {
            context: Some(Box::new(cluster.context(route))),
            update: Some(BreakUpdate {
                raw: route.span.family() != Family::Txn,
                start: route.span.start.clone(),
                end: route.span.end.clone(),
                ..update.clone()
            }),
        };
        let call = async |channel| FeedsClient::new(channel).update_breaks(request).await;
        let response = cluster.call_store(route.leader.store_id, call).await?;
        check_region(route, response.region_error.as_deref())?;
        match Outcome::try_from(response.outcome) {
            Ok(Outcome::Done) => Ok(()),
            Ok(Outcome::Superseded) => Err(Error::LeaseLost),
            Ok(Outcome::Unsupported) => Err(Error::Unfinished(
                "the cluster's upgrade has finished while this job was starting; repeat the command".to_owned(),
            )),
            _ => Err(Error::Region {
                region: route.region.id,
                reason: format!("its leader has not recorded the change (outcome {})", response.outcome),
            }),
        }
    };
    cluster.visit_regions(&distinct(spans), CONCURRENCY, visit).await
}

/// Leaves one span for all raw families.
fn distinct(spans: &[Span]) -> Vec<Span> {
    let mut found = Vec::new();
    for span in spans.iter().filter(|span| span::is_before(&span.start, &span.end)) {
        let span = span_of(span.family() != Family::Txn, &span.start, &span.end);
        if !found.contains(&span) {
            found.push(span);
        }
    }
    found
}

fn span_of(raw: bool, start: &Bytes, end: &Bytes) -> Span {
    let family = if raw { Family::RawDefault } else { Family::Txn };
    Span {
        family: family.into(),
        start: start.clone(),
        end: end.clone(),
    }
}

fn check_region(route: &Route, error: Option<&proto::errorpb::Error>) -> Result<()> {
    let Some(error) = error else { return Ok(()) };
    Err(Error::Region {
        region: route.region.id,
        reason: error.message.clone(),
    })
}

#[cfg(test)]
mod tests {
    use base::codec;

    use super::*;

    #[test]
    fn the_break_that_explains_a_time_is_clipped_and_named() {
        let [start, end] = ["a:", "a;"].map(|key| Bytes::from(codec::encode_bytes(key.as_bytes())));
        let at = |seconds: u64| Ts::compose(seconds * 1000, 0);
        let event = |cause, raw, seconds| breaks::new(cause, raw, &Range::default(), at(seconds));
        let response = ListBreaksResponse {
            breaks: vec![
                event(Cause::Restore, false, 2),
                event(Cause::RangeDeletion, false, 3),
                event(Cause::Drop, false, 9),
                event(Cause::Promotion, true, 9),
            ],
            ..ListBreaksResponse::default()
        };
        let mut history = History::default();
        history.add(&span_of(false, &start, &end), &response, &ClockMap::default());
        assert_eq!(
            [1, 2, 3].map(|seconds| history.unreadable_at(at(seconds)).map(Break::cause)),
            [Some(Cause::Restore), Some(Cause::RangeDeletion), None]
        );
        assert_eq!(
            history.breaks[0].display(ApiVersion::V1).to_string(),
            "a restore of keys with prefix \"a:\", which broke their history before 1970-01-01T00:00:02.000Z"
        );
    }
}
