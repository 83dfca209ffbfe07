//! [`Spares`]: start timestamps that a client has before it needs them, so that a batch takes one round trip (RFC 52).
//!
//! The response to a batch brings the next one. The newest is used first, because the store searches the records that the batch's
//! key has got since then. A client that has written gets some from PD while it is idle, and so stays ready.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::apply::SPARE_AGE_MAX;
use base::{MonoTime, Ts, runtime};
use parking_lot::Mutex;

use crate::call::Call;
use crate::txn::Core;

const RANGES_MAX: usize = 4096;
const REFRESH_INTERVAL: Duration = Duration::from_secs(SPARE_AGE_MAX.as_secs() / 3);
/// The batches that can start at once after a pause.
const REFRESH_COUNT: u32 = 64;

#[derive(Default)]
pub(in crate::txn) struct Spares(Mutex<State>);

#[derive(Default)]
struct State {
    /// Unused timestamps and when they were requested, with the newest last.
    ranges: VecDeque<(Range<u64>, MonoTime)>,
    is_refreshed: bool,
}

impl Spares {
    /// Returns the first of `count` consecutive timestamps that are younger than `age_max`. No other call gets them.
    pub fn take(&self, count: u32, age_max: Duration) -> Option<Ts> {
        let (ranges, now) = (&mut self.0.lock().ranges, runtime::now());
        let is_usable =
            |(range, at): &&mut (Range<u64>, MonoTime)| range.end - range.start >= count.into() && now.since(*at) < age_max;
        let (range, _) = ranges.back_mut().filter(is_usable)?;
        let first = Ts(range.start);
        range.start += u64::from(count);
        ranges.pop_back_if(|(range, _)| range.is_empty());
        Some(first)
    }

    pub fn clear(&self) {
        self.0.lock().ranges.clear();
    }
}

impl Core {
    pub(super) fn add_spares(self: &Arc<Self>, first: Ts, count: u32, requested_at: MonoTime) {
        self.router.pd.on_issued(Ts(first.0 + u64::from(count) - 1));
        let mut state = self.spares.0.lock();
        while state.ranges.len() >= RANGES_MAX
            || (state.ranges.front()).is_some_and(|(_, at)| requested_at.since(*at) >= SPARE_AGE_MAX)
        {
            state.ranges.pop_front();
        }
        state.ranges.push_back((first.0..first.0 + u64::from(count), requested_at));
        if !std::mem::replace(&mut state.is_refreshed, true) {
            runtime::spawn(refresh(Arc::downgrade(self)));
        }
    }
}

/// Runs until the client is dropped.
async fn refresh(core: Weak<Core>) {
    loop {
        runtime::sleep(REFRESH_INTERVAL).await;
        let Some(strong) = core.upgrade() else { return };
        let (pd, now) = (strong.router.pd.clone(), runtime::now());
        let mut call = Call::begin(strong.router.options.deadline, &strong.router.jitter);
        drop(strong);
        if let Ok(first) = pd.timestamps_within(&mut call, REFRESH_COUNT).await
            && let Some(core) = core.upgrade()
        {
            core.add_spares(first, REFRESH_COUNT, now);
        }
    }
}
