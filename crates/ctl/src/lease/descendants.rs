//! Finds and signals all processes below this one, including those that have left their parent, process group or session.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group, set_child_subreaper};

/// SIGKILL is repeated at this interval, because a process may have forked just before it.
pub const KILL_INTERVAL: Duration = Duration::from_millis(50);

/// The processes that this one starts from now on, and all that they start.
pub struct Descendants {
    /// The earlier children, such as the `tee` of a shell that has run `exec`.
    inherited: Vec<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Process {
    id: i32,
    parent: i32,
    group: i32,
    is_zombie: bool,
}

impl Descendants {
    /// Makes this process the parent of every descendant whose own parent exits.
    pub fn adopt() -> io::Result<Descendants> {
        set_child_subreaper(Some(getpid()))?;
        let children = processes().filter(|process| process.parent == getpid().as_raw_nonzero().get());
        let inherited = children.map(|child| child.id).collect();
        Ok(Descendants { inherited })
    }

    /// Returns the IDs of those that have not exited.
    pub fn running(&self) -> Vec<i32> {
        let running = self.list().into_iter().filter(|process| !process.is_zombie);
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
        let mut others = Vec::from_iter(processes().filter(|process| !self.inherited.contains(&process.id)));
        let (mut found, mut parents) = (Vec::new(), vec![getpid().as_raw_nonzero().get()]);
        while let Some(parent) = parents.pop() {
            for child in others.extract_if(.., |process| process.parent == parent) {
                parents.push(child.id);
                found.push(child);
            }
        }
        found
    }
}

fn processes() -> impl Iterator<Item = Process> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        parse_stat(id, &String::from_utf8_lossy(&fs::read(entry.path().join("stat")).ok()?))
    })
}

/// Parses `ID (NAME) STATE PARENT GROUP ...`.
fn parse_stat(id: i32, stat: &str) -> Option<Process> {
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some(Process {
        id,
        is_zombie: fields.next()? == "Z",
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_look_like_fields() {
        let process = parse_stat(9, "9 (a) Z 1 1 ) S 7 8 8 0").unwrap();
        assert_eq!((process.parent, process.group, process.is_zombie), (7, 8, false));
    }
}
