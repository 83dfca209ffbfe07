//! The resource use and the version of the process. The names are the standard ones of Prometheus's client libraries.

use std::sync::Once;

use super::{float_counter, gauge, gauges, on_gather};
use crate::WallTime;
use crate::time::process_time;

/// Exports the process's metrics. Call it at startup. Later calls have no effect.
pub fn export_process(version: &str, commit: &str) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let build = gauges(
            "ferrite_build_info",
            "Always 1. The labels identify the binary.",
            &["version", "commit"],
        );
        build.with_label_values(&[version, commit]).set(1);
        let start = gauge("process_start_time_seconds", "Start time, in seconds since the Unix epoch.");
        start.set(WallTime::now().seconds() as i64);
        let cpu = float_counter("process_cpu_seconds_total", "User and system CPU time.");
        on_gather(move || {
            cpu.inc_by((process_time().as_secs_f64() - cpu.get()).max(0.0));
            true
        });
        if cfg!(target_os = "linux") {
            export_proc_files();
        }
    });
}

fn export_proc_files() {
    let memory = gauge("process_resident_memory_bytes", "Resident memory. Linux only.");
    let threads = gauge("process_threads", "Threads. Linux only.");
    let open = gauge("process_open_fds", "Open files and sockets. Linux only.");
    let limit = gauge("process_max_fds", "The limit on open files and sockets. Linux only.");
    on_gather(move || {
        let [status, limits] = ["/proc/self/status", "/proc/self/limits"].map(|path| std::fs::read_to_string(path).ok());
        for (gauge, value) in [
            (&memory, number_after(status.as_deref(), "VmRSS:").map(|kib| kib << 10)),
            (&threads, number_after(status.as_deref(), "Threads:")),
            (&limit, number_after(limits.as_deref(), "Max open files")),
            (&open, std::fs::read_dir("/proc/self/fd").ok().map(|fds| fds.count() as i64)),
        ] {
            // A process that is out of descriptors cannot read the files, and keeps the previous values.
            if let Some(value) = value {
                gauge.set(value);
            }
        }
        true
    });
}

/// Parses the first word after `label`, which starts a line.
fn number_after(text: Option<&str>, label: &str) -> Option<i64> {
    let rest = text?.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}
