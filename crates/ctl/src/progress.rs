//! Progress on standard error: one updating line on a terminal, and an occasional line elsewhere.

use std::io::IsTerminal;
use std::time::Duration;

use base::MonoTime;

const BAR_WIDTH: usize = 30;
/// The interval between lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Progress {
    label: String,
    done: usize,
    total: usize,
    started: MonoTime,
    printed: MonoTime,
    is_terminal: bool,
}

impl Progress {
    /// `total` must not be zero.
    pub fn start(label: String, total: usize) -> Progress {
        let mut progress = Progress {
            label,
            done: 0,
            total,
            started: MonoTime::now(),
            printed: MonoTime::now(),
            is_terminal: std::io::stderr().is_terminal(),
        };
        progress.print();
        progress
    }

    pub fn advance(&mut self) {
        self.done += 1;
        self.print();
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
        let bar = "#".repeat(BAR_WIDTH * done / total);
        let remaining = (elapsed * (total - done) as u32).checked_div(*done as u32);
        let remaining = remaining.map_or(String::new(), |time| format!(", {} s left", time.as_secs()));
        format!("{label} [{bar:-<BAR_WIDTH$}] {}%{remaining}", 100 * done / total)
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
}
