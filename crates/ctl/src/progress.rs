//! Progress on standard error: one updating line on a terminal, and an occasional line elsewhere.

use std::io::IsTerminal;
use std::time::Duration;

use base::MonoTime;

use super::output::size;

const BAR_WIDTH: usize = 30;
/// The interval between lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Progress {
    label: String,
    done: usize,
    total: usize,
    bytes: u64,
    started: MonoTime,
    printed: MonoTime,
    is_terminal: bool,
}

impl Progress {
    /// `total` is the number of steps, or zero if that is unknown.
    pub fn start(label: String, total: usize) -> Progress {
        let mut progress = Progress {
            label,
            done: 0,
            total,
            bytes: 0,
            started: MonoTime::now(),
            printed: MonoTime::now(),
            is_terminal: std::io::stderr().is_terminal(),
        };
        progress.print();
        progress
    }

    pub fn advance(&mut self) {
        self.set(self.done + 1);
    }

    /// Sets the number of finished steps.
    pub fn set(&mut self, done: usize) {
        self.done = done.min(self.total);
        self.print();
    }

    /// Counts transferred bytes. The next update shows their sum and rate.
    pub fn add_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    fn print(&mut self) {
        let now = MonoTime::now();
        let line = self.line(now.since(self.started));
        if self.is_terminal {
            eprint!("\r{line}\x1b[K");
        } else if now.since(self.printed) >= LINE_INTERVAL {
            self.printed = now;
            eprintln!("{line}");
        }
    }

    fn line(&self, elapsed: Duration) -> String {
        let Progress { label, done, total, .. } = self;
        let (mut parts, seconds) = (Vec::new(), elapsed.as_secs_f64());
        if let Some(percent) = (100 * done).checked_div(*total) {
            let bar = "#".repeat(BAR_WIDTH * done / total);
            parts.push(format!("[{bar:-<BAR_WIDTH$}] {percent}%"));
        }
        if self.bytes > 0 {
            parts.push(format!(
                "{}, {}/s",
                size(self.bytes),
                size((self.bytes as f64 / seconds) as u64)
            ));
        }
        if *done > 0 {
            parts.push(format!("{:.0} s left", seconds * (total - done) as f64 / *done as f64));
        }
        format!("{label} {}", parts.join(", "))
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            eprintln!();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_estimates_the_remaining_time() {
        let mut progress = Progress::start("store 1".into(), 3);
        assert!(progress.line(Duration::ZERO).ends_with("-] 0%"));
        progress.advance();
        let line = progress.line(Duration::from_secs(4));
        assert_eq!(line, "store 1 [##########--------------------] 33%, 8 s left");
    }

    #[test]
    fn line_shows_the_rate_with_or_without_a_total() {
        for (total, end) in [
            (0, "import 6.0GiB, 1.5GiB/s"),
            (24 << 30, "] 25%, 6.0GiB, 1.5GiB/s, 12 s left"),
        ] {
            let mut progress = Progress::start("import".into(), total);
            progress.add_bytes(6 << 30);
            progress.set(6 << 30);
            let line = progress.line(Duration::from_secs(4));
            assert!(line.ends_with(end), "{line}");
        }
    }
}
