//! Protects the standby in the target: its fence, its GC barrier, and the search for [damage](crate::transfer::standby::damage).

use std::time::Duration;

use anyhow::Result;
use base::{MonoTime, Ts};
use recovery::breaks::{self, Break};
use recovery::gc_hold::{GcHold, Scope};

use super::Follower;
use crate::transfer::origin::Unready;
use crate::transfer::standby::damage::{checked_ts, find_damage};
use crate::transfer::standby::fence::{self, Fence};
use crate::transfer::standby::{invalidate, safe_point_name};

/// The recovery point must outlast any outage. Promoting or forgetting the job releases it.
const TARGET_HISTORY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// A check wakes every region, so the pause after it is this multiple of its duration, within the following limits.
const CHECK_PAUSE_FACTOR: u32 = 100;
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(5);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(300);

impl Follower<'_> {
    /// Runs before each attempt, while nothing else changes the state.
    pub(super) async fn prepare_target(&self) -> Result<()> {
        self.take_fence().await?;
        if let Some(found) = self.inspect_target().await? {
            eprintln!(
                "warning: {} in the target has destroyed the recovery point; copying the differences",
                found.cause()
            );
            self.update(|state| {
                state.checked_ts = checked_ts(state).max(found.times().end).0;
                invalidate(state, self.route.range);
            });
        }
        match self.hold_target(true).await {
            // The barrier was released by hand. Following leads to a new point.
            Err(backup::Error::Collected(_)) => eprintln!(
                "warning: GC in the target has passed the recovery point; do not promote before the follower has caught up"
            ),
            held => held?,
        }
        Ok(())
    }

    /// Returns only if a new attempt is needed.
    pub(super) async fn keep_checking_target(&self) -> anyhow::Error {
        let mut pause = CHECK_PAUSE_MIN;
        loop {
            tokio::time::sleep(pause).await;
            let started = MonoTime::now();
            if let Err(error) = self.check_target().await {
                return error;
            }
            // The upgrade may have been finished.
            if self.fence.get() == Some(Fence::Unsupported)
                && let Err(error) = self.take_fence().await
            {
                return error;
            }
            pause = (MonoTime::now().since(started) * CHECK_PAUSE_FACTOR).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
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
        GcHold::new(self.connections, Scope::Cluster, safe_point_name(&state))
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
        let fence = fence::take_or_share(self.connections, self.route.to, &self.route.span, self.lease).await?;
        let remedy = match (self.fence.replace(Some(fence)), fence) {
            (Some(earlier), _) if earlier == fence => return Ok(()),
            (None, Fence::Held) => return Ok(()),
            (Some(_), Fence::Held) => {
                eprintln!("the standby now rejects the writes of other clients");
                return Ok(());
            }
            (_, Fence::Unsupported) => "upgrade the target, and run `ferrite ctl upgrade finish` there",
            (_, Fence::Denied) => "run this command once with the admin role in the target",
        };
        eprintln!("warning: the standby accepts the writes of other clients, and may lose them; to reject them, {remedy}");
        Ok(())
    }
}
