//! A peer's part in closing and reopening its region. [`crate::region::flashback`] describes the rules.

use base::{MonoTime, Ts};
use engine::kv::{Context, Reply};
use proto::metapb::Region;

use super::{Effects, Peer, Transition};
use crate::region::flashback;

impl Peer {
    pub(super) fn on_flashback(&mut self, now: MonoTime, ctx: &Context, start_ts: Ts, reply: Reply<()>, fx: &mut Effects) {
        // Propose earlier writes first, while they still match the version.
        self.flush_writes(now, fx);
        let proposed = self.check_leader(ctx).and_then(|()| {
            flashback::set(&self.region, ctx.epoch, start_ts)?;
            let data = flashback::encode(ctx.epoch, start_ts);
            self.node.propose(Vec::new(), data).map_err(|_| self.dropped_proposal_error())
        });
        match proposed {
            Ok(()) => self.track_proposal(now, vec![reply], None),
            Err(error) => fx.write_results.push((reply, Err(error))),
        }
    }

    pub(super) fn on_flashback_applied(&mut self, now: MonoTime, region: Region, fx: &mut Effects) {
        fx.transitions.push(match region.flashback_start_ts {
            0 => Transition::FlashbackEnded,
            start_ts => Transition::FlashbackStarted { start_ts },
        });
        self.on_range(region);
        if self.is_leader() && !self.is_destroyed() {
            self.report(now, fx);
            self.publish(fx);
        }
    }
}
