//! [`InlinePd`]: the only member of a PD, without threads or a disk, for simulations of PD's callers.

use std::sync::mpsc;
use std::time::Duration;

use base::MonoTime;
use proto::ferrite_pd as record;

use super::{Handle, Task};
use crate::machine::{LogEvent, Machine, Options};
use crate::raft::log::FOUNDING;
use crate::state::State;

/// No other member can be elected.
const LEASE: Duration = Duration::from_secs(3600);

/// A leader whose proposals commit at once. It works only within [`InlinePd::run`].
pub struct InlinePd {
    handle: Handle,
    tasks: mpsc::Receiver<Task>,
    index: u64,
}

impl InlinePd {
    pub fn start(options: Options, state: record::State) -> InlinePd {
        let (handle, index) = (Handle::not_started(options.member), FOUNDING.index);
        // Bounded by `IN_FLIGHT_MAX`.
        let (sender, tasks) = mpsc::channel();
        let machine = Machine::new(options, State::from_record(state), index);
        handle.inbox.start(machine, sender);
        handle.inbox.push_log(vec![LogEvent::Leads]);
        let mut pd = InlinePd { handle, tasks, index };
        pd.tick();
        pd
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns what a restart would find on the disk.
    pub fn state(&self) -> record::State {
        let driver = self.handle.inbox.driver.lock();
        driver.as_ref().expect("the member runs").machine.state().to_record()
    }

    /// Renews the leader's lease, which also runs the machine's timers.
    pub fn tick(&mut self) {
        let until = MonoTime::now() + LEASE;
        self.handle.inbox.push_log(vec![LogEvent::Lease { until }]);
        self.run();
    }

    /// Serves the requests that have been submitted.
    pub fn run(&mut self) {
        let inbox = &self.handle.inbox;
        loop {
            while let Ok(task) = self.tasks.try_recv() {
                let Task::Propose(proposals) = task else { continue };
                let committed = proposals.into_iter().map(|proposal| {
                    self.index += 1;
                    LogEvent::Committed {
                        index: self.index,
                        proposal: Some(proposal.id),
                        command: Some(proposal.command),
                    }
                });
                inbox.push_log(committed.collect());
            }
            if inbox.queue.lock().is_empty() {
                return;
            }
            inbox.turn();
        }
    }
}

impl Drop for InlinePd {
    fn drop(&mut self) {
        self.handle.inbox.close();
        super::run_machine(&self.handle.inbox);
    }
}
