//! Answers lookups while a new leader learns the regions, and issues the receipts for batches of heartbeats.
//!
//! The leader is *learning* while stores work off a backlog of regions that it has not heard of. A lookup that needs such a region
//! is then held, and the receipts ask for the region ([`outbox`](crate::cluster::outbox)). A region without a leader never
//! reports, so after [`HOLD_MAX`] the lookup gets whatever the directory has.

use super::*;
use crate::cluster::outbox::{Receipt, Wanted};

/// Shorter than the timeout of a store's or a client's first attempt.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(1500);
/// The time that stores get to find a new leader. It counts as learning, because their backlog is not known yet.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// Learning ends after this time without a backlog, or without a new region.
const LEARNING_TIMEOUT: Duration = Duration::from_secs(1);
/// The most keys, IDs and ranges in all held requests. Further requests are answered at once.
const HELD_MAX: usize = 1 << 14;
/// The limits of a receipt. The oldest lookups come first.
const WANTED_MAX: usize = 1024;
const WANTED_BYTES_MAX: usize = 128 << 10;
/// After this time with nothing to schedule, every region has had two heartbeats that needed no operator.
pub(super) const QUIET_AFTER: Duration = Duration::from_secs(130);
/// From then on, the stores together send at most about this many routine heartbeats per interval.
pub(super) const ROUTINE_MAX: usize = 20_000;

/// The leader's progress in learning the regions, and the requests that wait for it.
pub(super) struct Routes<T> {
    elected: MonoTime,
    /// Some store asks for receipts. Otherwise no heartbeat can be hurried.
    has_batches: bool,
    last_backlog: MonoTime,
    /// When a region last reported for the first time.
    last_learned: MonoTime,
    /// When there was last something to schedule.
    last_active: MonoTime,
    held: Vec<Held<T>>,
    /// The sum of their sizes.
    held_size: usize,
    wanted: Arc<[Wanted]>,
}

struct Held<T> {
    token: T,
    request: ClusterRequest,
    until: MonoTime,
    missing: Missing,
}

/// What a request still waits for. It only shrinks, so that no check repeats the work of the previous one.
enum Missing {
    Lookups(Vec<Lookup>),
    Scan { ranges: VecDeque<KeyRange>, limit: usize },
}

impl<T> Routes<T> {
    pub fn new(elected: MonoTime) -> Routes<T> {
        Routes {
            elected,
            has_batches: false,
            last_backlog: elected,
            last_learned: elected,
            last_active: elected,
            held: Vec::new(),
            held_size: 0,
            wanted: Arc::default(),
        }
    }

    /// Notes that any region may need an operator, so that stores must send all heartbeats for a while.
    pub fn on_activity(&mut self, now: MonoTime) {
        self.last_active = now;
    }

    pub fn take_waiting(&mut self) -> impl Iterator<Item = T> {
        (self.held_size, self.wanted) = (0, Arc::default());
        self.held.drain(..).map(|held| held.token)
    }

    fn is_learning(&self, now: MonoTime) -> bool {
        let has_progress = now.since(self.last_backlog.min(self.last_learned)) < LEARNING_TIMEOUT;
        self.has_batches && (has_progress || now.since(self.elected) < CONNECT_TIME)
    }
}

impl Missing {
    fn of(request: &ClusterRequest) -> Option<Missing> {
        match request {
            ClusterRequest::Regions(lookups) => Some(Missing::Lookups(lookups.clone())),
            ClusterRequest::Scan { ranges, limit, .. } => Some(Missing::Scan {
                ranges: ranges.iter().filter(|range| !range.is_empty()).cloned().collect(),
                limit: limit.unwrap_or(usize::MAX),
            }),
            _ => None,
        }
    }

    /// Drops what has been reported, and passes the rest to `want`. Returns true if anything is left.
    fn check(&mut self, regions: &Directory, mut want: impl FnMut(Wanted)) -> bool {
        match self {
            Missing::Lookups(lookups) => {
                lookups.retain(|lookup| wanted_for(lookup, regions).map(&mut want).is_some());
                !lookups.is_empty()
            }
            Missing::Scan { ranges, limit } => {
                skip_reported(ranges, limit, regions);
                ranges.iter().take(*limit).cloned().map(Wanted::Range).for_each(want);
                *limit > 0 && !ranges.is_empty()
            }
        }
    }
}

impl<T> Machine<T> {
    pub(super) fn on_region_heartbeats(
        &mut self,
        now: MonoTime,
        wall: WallTime,
        heartbeats: Vec<RegionInfo>,
        has_backlog: Option<bool>,
    ) -> Reply {
        let (reported, mut responses) = (self.regions.reported_len(), Vec::new());
        for (index, info) in heartbeats.into_iter().enumerate() {
            match self.on_region_heartbeat(now, wall, info) {
                Ok(Reply::Operator(Some(dispatch))) => {
                    self.routes.on_activity(now);
                    responses.push((index, Ok(dispatch)));
                }
                Ok(_) => {}
                Err(error) => responses.push((index, Err(error))),
            }
        }
        let routes = &mut self.routes;
        routes.has_batches |= has_backlog.is_some();
        if has_backlog == Some(true) {
            routes.last_backlog = now;
        }
        if self.regions.reported_len() > reported {
            routes.last_learned = now;
        }
        let is_quiet = now.since(routes.last_active) >= QUIET_AFTER && !self.manual.has_requests();
        let receipt = Receipt {
            wanted: routes.wanted.clone(),
            idle_skips: if is_quiet {
                (self.regions.len() / ROUTINE_MAX) as u32
            } else {
                0
            },
        };
        Reply::RegionHeartbeats { responses, receipt }
    }

    /// Serves a request, or holds it if it needs regions that the stores are about to report.
    pub(super) fn serve_or_hold(
        &mut self,
        now: MonoTime,
        wall: WallTime,
        token: T,
        request: ClusterRequest,
        effects: &mut Effects<T>,
    ) {
        if self.routes.is_learning(now)
            && self.routes.held_size + lookup_count(&request) <= HELD_MAX
            && let Some(mut missing) = Missing::of(&request)
            && missing.check(&self.regions, drop)
        {
            self.routes.held_size += lookup_count(&request);
            let until = now + HOLD_MAX;
            return self.routes.held.push(Held {
                token,
                request,
                until,
                missing,
            });
        }
        let step = self.on_cluster_request(now, wall, request, effects);
        self.finish(token, step, effects);
    }

    /// Serves the held requests that need not wait any longer, and lists what the others want. The renewals of the lease cause
    /// a step even if no store reports.
    pub(super) fn maybe_release_lookups(&mut self, now: MonoTime, wall: WallTime, effects: &mut Effects<T>) {
        if self.routes.held.is_empty() {
            return;
        }
        let (mut wanted, mut bytes) = (Vec::new(), 0);
        let mut want = |one: Wanted| {
            if wanted.len() < WANTED_MAX && bytes + key_bytes(&one) <= WANTED_BYTES_MAX {
                bytes += key_bytes(&one);
                wanted.push(one);
            }
        };
        let is_learning = self.routes.is_learning(now);
        let is_due = |held: &mut Held<T>| !is_learning || now >= held.until || !held.missing.check(&self.regions, &mut want);
        let due: Vec<Held<T>> = self.routes.held.extract_if(.., is_due).collect();
        self.routes.wanted = wanted.into();
        for Held { token, request, .. } in due {
            self.routes.held_size -= lookup_count(&request);
            let step = self.on_cluster_request(now, wall, request, effects);
            self.finish(token, step, effects);
        }
    }
}

fn lookup_count(request: &ClusterRequest) -> usize {
    match request {
        ClusterRequest::Regions(lookups) => lookups.len(),
        ClusterRequest::Scan { ranges, .. } => ranges.len(),
        _ => 0,
    }
}

fn key_bytes(wanted: &Wanted) -> usize {
    match wanted {
        Wanted::Id(_) => 0,
        Wanted::Range(range) => range.start.len() + range.end.len(),
        Wanted::EndingAt(key) => key.len(),
    }
}

/// Returns the next region that must report before the lookup can be answered.
fn wanted_for(lookup: &Lookup, regions: &Directory) -> Option<Wanted> {
    match lookup {
        Lookup::Id(id) => regions.reported(lookup).is_none().then_some(Wanted::Id(*id)),
        Lookup::Key(key) | Lookup::Previous(key) => {
            let Some(holder) = regions.reported(&Lookup::Key(key.clone())) else {
                return Some(Wanted::Range(KeyRange::key(key.clone())));
            };
            let start = &holder.region.start_key;
            let needs_previous = matches!(lookup, Lookup::Previous(_)) && !start.is_empty();
            (needs_previous && regions.reported(lookup).is_none()).then(|| Wanted::EndingAt(start.clone()))
        }
    }
}

/// Removes up to `limit` reported regions from the front of `ranges`, and subtracts them from the limit.
fn skip_reported(ranges: &mut VecDeque<KeyRange>, limit: &mut usize, regions: &Directory) {
    while *limit > 0
        && let Some(first) = ranges.front()
        && let Some(info) = regions.reported(&Lookup::Key(first.start.clone()))
    {
        *limit -= 1;
        let end = &info.region.end_key;
        while ranges
            .pop_front_if(|range| end.is_empty() || !range.ends_after(end))
            .is_some()
        {}
        if let Some(first) = ranges.front_mut().filter(|first| first.start < end) {
            first.start = end.clone();
        }
    }
}
