//! [`Liveness`]: the leader's record of the heartbeats of agents and runs. It is in memory only, and ignores the wall clock.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{Backups, Schedule};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Agent(u64),
    Run(u64),
}

#[derive(Default)]
pub struct Liveness {
    /// The first check that found each sender without a newer heartbeat.
    silent_since: BTreeMap<Sender, MonoTime>,
    checked: MonoTime,
}

impl Liveness {
    pub fn on_request(&mut self, change: &Kind) {
        let sender = match change {
            Kind::Claim(agent) => Sender::Agent(agent.id),
            Kind::Report(report) => Sender::Run(report.run_id),
            Kind::Edit(_) | Kind::LoseAgent(_) | Kind::LoseRun(_) => return,
        };
        self.silent_since.remove(&sender);
    }

    /// Returns the changes that give up whatever has been silent for `timeout`. Call it only while heartbeats can be served.
    pub fn take_lost(&mut self, backups: &Backups, now: MonoTime, timeout: Duration) -> Vec<Kind> {
        let pause = now.since(self.checked);
        if pause < CHECK_INTERVAL {
            return Vec::new();
        }
        self.checked = now;
        let mut earlier = std::mem::take(&mut self.silent_since);
        if pause > timeout / 4 {
            // This member was not the leader, or did not run.
            earlier.clear();
        }
        let agents = backups.agents.iter().map(|agent| Sender::Agent(agent.id));
        let runs = backups
            .schedules
            .iter()
            .flat_map(Schedule::runs)
            .map(|run| Sender::Run(run.id));
        let mut lost = Vec::new();
        for sender in agents.chain(runs) {
            let since = earlier.get(&sender).copied().unwrap_or(now);
            match sender {
                _ if now.since(since) < timeout => _ = self.silent_since.insert(sender, since),
                Sender::Agent(id) => lost.push(Kind::LoseAgent(id)),
                Sender::Run(id) => lost.push(Kind::LoseRun(id)),
            }
        }
        lost
    }
}
