//! The limits and the scheduling of this process, and its relation to others.

use std::ffi::c_ulong;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
use rustix::io::Errno;
use rustix::process::{self, DumpableBehavior, Pid, Resource, Signal, getpid, getppid};

use crate::Process;

/// Raises the soft limit on open files to the hard one.
pub fn raise_descriptor_limit() -> io::Result<()> {
    let mut raised = process::getrlimit(Resource::Nofile);
    raised.current = raised.maximum;
    Ok(process::setrlimit(Resource::Nofile, raised)?)
}

/// Lowers the priority of the calling thread, if possible.
pub fn lower_thread_priority(niceness: i32) {
    let _best_effort = process::nice(niceness);
}

/// Sets `SCHED_BATCH` for this thread and all threads that it spawns, unless it has a special policy already.
#[allow(unsafe_code)] // neither the standard library nor rustix has the call
pub fn schedule_in_batches() -> io::Result<()> {
    // SAFETY: both calls affect only the calling thread. All zeros is a valid `sched_param`, and the kernel keeps no pointer to
    // it.
    let has_failed = unsafe {
        let param: libc::sched_param = std::mem::zeroed();
        libc::sched_getscheduler(0) == libc::SCHED_OTHER && libc::sched_setscheduler(0, libc::SCHED_BATCH, &param) != 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Stops unprivileged debuggers, and the core dumps that the kernel pipes to a program regardless of the limit on their size.
pub fn forbid_inspection() -> io::Result<()> {
    Ok(process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Makes `fsync` and `fdatasync` succeed without any effect, in this thread and in the threads that it starts afterwards.
/// Only where [`IS_LINUX`](crate::IS_LINUX).
#[allow(unsafe_code)] // rustix cannot install a filter
pub fn skip_syncs() -> io::Result<()> {
    let instruction = |code: u32, k: u32, skipped_if_true: u8| libc::sock_filter {
        code: code as u16,
        jt: skipped_if_true,
        jf: 0,
        k,
    };
    let mut instructions = [
        // Loads the number of the system call.
        instruction(BPF_LD | BPF_ABS, 0, 0),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_fsync as u32, 2),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_fdatasync as u32, 1),
        instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        // The error number 0 means success.
        instruction(BPF_RET, libc::SECCOMP_RET_ERRNO, 0),
    ];
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    let [zero, one, mode]: [c_ulong; 3] = [0, 1, libc::SECCOMP_MODE_FILTER.into()];
    // SAFETY: the program and its instructions outlive the calls.
    let is_installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, one, zero, zero, zero) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) == 0
    };
    if is_installed {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns a path that runs this program. It still works after an upgrade has replaced the file.
pub fn own_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Makes this process the parent of every descendant whose own parent exits.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(process::set_child_subreaper(Some(getpid()))?)
}

/// Arranges that the child gets `signal` when the thread that starts it ends. On the POSIX path, the child must call
/// [`watch_parent`] for that.
#[allow(unsafe_code)] // only the child itself can ask for that signal
pub fn signal_at_parent_death(command: &mut Command, signal: Signal) {
    let parent = getpid();
    let request = move || -> io::Result<()> {
        process::set_parent_process_death_signal(Some(signal))?;
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(Errno::SRCH.into())
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(request) };
}

/// The child's part of [`signal_at_parent_death`].
pub fn watch_parent(_parent: Pid, _signal: Signal) -> io::Result<()> {
    Ok(())
}

/// Lists the machine's processes.
pub fn list() -> io::Result<Vec<Process>> {
    let read = |entry: fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        parse_stat(id, &String::from_utf8_lossy(&fs::read(entry.path().join("stat")).ok()?))
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
}

/// Parses `ID (NAME) STATE PARENT GROUP ...`, whose field 22 is the start time.
fn parse_stat(id: i32, stat: &str) -> Option<Process> {
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some(Process {
        id,
        state: fields.next()?.chars().next()?,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        started: fields.nth(16)?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::thread;

    use super::*;

    #[test]
    fn a_name_may_look_like_fields() {
        let process = parse_stat(9, "9 (a) Z 1 1 ) S 7 8 8 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 555 0").unwrap();
        assert_eq!(
            (process.parent, process.group, process.state, &*process.started),
            (7, 8, 'S', "555")
        );
    }

    #[test]
    fn syncs_are_skipped_in_later_threads() {
        // The kernel rejects a sync of this device, so a success shows that the call was skipped.
        let device = File::open("/dev/null").unwrap();
        let successes = || [device.sync_all().is_ok(), device.sync_data().is_ok()];
        let filtered = || {
            skip_syncs().unwrap();
            thread::scope(|scope| scope.spawn(successes).join().unwrap())
        };
        assert_eq!(thread::scope(|scope| scope.spawn(filtered).join().unwrap()), [true, true]);
        assert_eq!(successes(), [false, false]);
    }
}
