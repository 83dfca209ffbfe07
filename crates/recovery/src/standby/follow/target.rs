//! Protects the standby in the target: its fence, its GC barrier, and the search for [damage](crate::transfer::damage).

use std::time::Duration;

use base::{Ts, runtime};

use super::Session;
use crate::breaks::{self, Break};
use crate::migrate::checked_ts;
use crate::standby::fence::{self, Fence};
use crate::standby::{invalidate, target_hold};
use crate::transfer::damage::find_damage;
use crate::transfer::{Error, Notice, Result, Unready};

/// The recovery point must outlast any outage. Promoting or forgetting the job releases it.
const TARGET_HISTORY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// A check wakes every region, so the pause after it is this multiple of its duration, within the following limits.
const CHECK_PAUSE_FACTOR: u32 = 100;
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(5);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(300);

impl Session<'_> {
    /// Runs before each attempt, while nothing else changes the state.
    pub(super) async fn prepare_target(&self) -> Result<()> {
        self.take_fence().await?;
        if let Some(found) = self.inspect_target().await? {
            self.notify(Notice::Damaged { cause: found.cause() });
            self.update(|state| {
                state.checked_ts = checked_ts(state).max(found.times().end).0;
                invalidate(state, &self.route.range);
            });
        }
        match self.hold_target(true).await {
            // The barrier was released by hand. Following leads to a new point.
            Err(backup::Error::Collected(_)) => self.notify(Notice::PointCollected),
            held => held?,
        }
        Ok(())
    }

    /// Returns only if a new attempt is needed.
    pub(super) async fn keep_checking_target(&self) -> Error {
        let mut pause = CHECK_PAUSE_MIN;
        loop {
            runtime::sleep(pause).await;
            let started = runtime::now();
            if let Err(error) = self.check_target().await {
                return error;
            }
            pause = (runtime::now().since(started) * CHECK_PAUSE_FACTOR).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
        }
    }

    /// Fails if the standby is damaged. The next attempt repairs it.
    pub(super) async fn check_target(&self) -> Result<()> {
        match self.inspect_target().await? {
            Some(found) => Err(Unready(format!("{} in the target has damaged the standby", found.cause())).into()),
            None => Ok(()),
        }
    }

    /// Holds GC at the recovery point that PD has stored, and before the breaks that were not checked.
    pub(super) async fn hold_target(&self, is_new_attempt: bool) -> backup::Result<()> {
        let state = self.state.borrow().clone();
        self.lease.save().await?;
        let ts = match state.target_ts {
            // The barrier must stay below the points that await their confirmation.
            0 if self.route.to.is_txn() && !is_new_attempt => return Ok(()),
            0 => checked_ts(&state),
            point => checked_ts(&state).min(Ts(point)),
        };
        target_hold(self.connections, &self.route.span, &state)
            .set(ts, TARGET_HISTORY)
            .await
    }

    /// Returns the damage, or records that there is none.
    async fn inspect_target(&self) -> Result<Option<Break>> {
        let now = self.route.to.pd().timestamp().await?;
        let history = breaks::list(self.connections, std::slice::from_ref(&self.route.span)).await?;
        let found = find_damage(&history, &self.state.borrow(), self.route.to.is_txn()).cloned();
        if found.is_none() {
            self.update(|state| state.checked_ts = state.checked_ts.max(now.0));
        }
        Ok(found)
    }

    /// Each call has a new owner, so the writes of an abandoned attempt are rejected too.
    async fn take_fence(&self) -> Result<()> {
        let fence = fence::take_or_share(self.connections, &self.route.to, &self.route.span, self.lease).await?;
        if fence == Fence::Denied && !self.group.options.allow_unprotected {
            return Err(Error::NoAdminRole { cluster: "target" });
        }
        let remedy = match (self.fence.replace(Some(fence)), fence) {
            (Some(earlier), _) if earlier == fence => return Ok(()),
            (None, Fence::Held) => return Ok(()),
            (Some(_), Fence::Held) => {
                self.notify(Notice::Fenced);
                return Ok(());
            }
            (_, Fence::Unsupported) => "use a Ferrite cluster as the target",
            (_, Fence::Denied) => "run this command once with the admin role in the target",
        };
        self.notify(Notice::Unfenced { remedy });
        Ok(())
    }
}
