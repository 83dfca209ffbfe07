//! Finds and signals all processes below this one, including those that have left their parent, process group or session.
//!
//! Linux hands orphans to this process. The POSIX path finds only those that are in the supervisor's process group, or that an
//! earlier listing has shown.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;
use std::{io, thread};

use platform::Process;
use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group};

/// SIGKILL is repeated at this interval, because a process may have forked just before it.
pub const KILL_INTERVAL: Duration = Duration::from_millis(50);

/// The processes that this one starts from now on, and all that they start.
pub struct Descendants {
    /// The earlier children, such as the `tee` of a shell that has run `exec`.
    inherited: Vec<i32>,
    /// On the POSIX path, the process group whose members count too.
    group: Option<i32>,
    /// On the POSIX path, the result of the last listing.
    known: Mutex<Vec<Process>>,
}

impl Descendants {
    /// Makes this process the parent of every descendant whose own parent exits, where the system allows that.
    pub fn adopt() -> io::Result<Descendants> {
        platform::process::adopt_orphans()?;
        let all = platform::process::list()?;
        let children = all.iter().filter(|process| process.parent == getpid().as_raw_nonzero().get());
        Ok(Descendants {
            inherited: children.map(|child| child.id).collect(),
            group: None,
            known: Mutex::default(),
        })
    }

    /// Includes the orphans in the process group that `supervisor` leads, if it leads one.
    pub fn follow_group(&mut self, supervisor: Pid) {
        self.group = (!platform::IS_LINUX).then_some(supervisor.as_raw_nonzero().get());
    }

    /// Returns the IDs of those that have not exited.
    pub fn running(&self) -> Vec<i32> {
        let running = self.list().into_iter().filter(|process| process.state != 'Z');
        running.map(|process| process.id).collect()
    }

    /// Signals all of them. Parents come first, so that a shell does not go on to its next command.
    pub fn signal(&self, signal: Signal) {
        let mut led_groups = BTreeSet::new();
        for process in self.list() {
            let Some(id) = Pid::from_raw(process.id) else { continue };
            if process.id == process.group {
                // This also reaches a child that was forked since the listing.
                let _may_have_exited = kill_process_group(id, signal);
                led_groups.insert(process.group);
            } else if !led_groups.contains(&process.group) {
                let _may_have_exited = kill_process(id, signal);
            }
        }
    }

    fn list(&self) -> Vec<Process> {
        let (own_id, mut others, mut known) = (getpid().as_raw_nonzero().get(), processes(), self.known.lock().unwrap());
        others.retain(|process| process.id != own_id && !self.inherited.contains(&process.id));
        let is_ours = |process: &Process| {
            Some(process.group) == self.group || known.iter().any(|old| old.id == process.id && old.started == process.started)
        };
        // The others are found below their parents, which keeps the order.
        let ours = BTreeSet::from_iter(others.iter().filter(|process| is_ours(process)).map(|process| process.id));
        let is_root = |process: &mut Process| ours.contains(&process.id) && !ours.contains(&process.parent);
        let mut found = Vec::from_iter(others.extract_if(.., is_root));
        let mut parents = Vec::from_iter(found.iter().map(|root| root.id).chain([own_id]));
        while let Some(parent) = parents.pop() {
            for child in others.extract_if(.., |process| process.parent == parent) {
                parents.push(child.id);
                found.push(child);
            }
        }
        if !platform::IS_LINUX {
            known.clone_from(&found);
        }
        found
    }
}

/// Waits until the listing succeeds, because an empty one would mean that all workers have ended.
#[allow(clippy::disallowed_methods)] // nothing reports that a descriptor or a process has become free
fn processes() -> Vec<Process> {
    loop {
        match platform::process::list() {
            Ok(processes) => return processes,
            Err(_) => thread::sleep(KILL_INTERVAL),
        }
    }
}
