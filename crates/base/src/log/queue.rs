//! A bounded queue between the threads that log and the one that writes, so that a blocked pipe or disk stops no other work.
//!
//! A line that does not fit is dropped and counted. Audit records have their own capacity, and are never dropped: their threads
//! wait until they are written. Once the output has stalled, those threads wait only if that capacity is used up too.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus::IntCounterVec;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// The output has stalled if a flush takes longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) static DROPPED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let dropped = crate::metrics::counters(
        "ferrite_server_log_dropped_lines_total",
        "Log lines that were dropped, because the output was blocked or failed, or because a message was repeated too often.",
        &["reason"],
    );
    for reason in ["output", "repeated"] {
        dropped.with_label_values(&[reason]);
    }
    dropped
});

pub(super) struct Queue {
    /// The capacity for each kind of line.
    bytes_max: usize,
    state: Mutex<State>,
    has_work: Condvar,
    has_written: Condvar,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Ordinary,
    Audit,
}

/// What the writing thread reports in the log itself.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Notice {
    Dropped { lines: u64 },
    Repeated { source: &'static str },
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Kind, Vec<u8>)>,
    /// By kind. Includes the line that is being written.
    bytes: [usize; 2],
    queued_count: u64,
    written_count: u64,
    /// A flush has timed out, and no line was written since.
    is_stalled: bool,
    unreported_drops: u64,
    /// The sources of the messages that have reached their limit. Each is listed once.
    unreported_repeats: Vec<&'static str>,
}

/// Takes each write as one line.
pub(super) struct LineWriter(&'static Queue, Kind);

impl Kind {
    pub fn of(metadata: &Metadata<'_>) -> Kind {
        if metadata.target() == "audit" {
            Kind::Audit
        } else {
            Kind::Ordinary
        }
    }
}

impl Queue {
    pub fn new(bytes_max: usize) -> Queue {
        LazyLock::force(&DROPPED);
        Queue {
            bytes_max,
            state: Mutex::default(),
            has_work: Condvar::new(),
            has_written: Condvar::new(),
        }
    }

    pub fn push(&self, kind: Kind, line: Vec<u8>) {
        let is_full = |state: &mut State| state.bytes[kind as usize] >= self.bytes_max;
        let mut state = self.lock();
        if kind == Kind::Ordinary && is_full(&mut state) {
            return state.count_drop();
        }
        state = self
            .has_written
            .wait_while(state, is_full)
            .unwrap_or_else(PoisonError::into_inner);
        state.bytes[kind as usize] += line.len();
        state.queued_count += 1;
        state.lines.push_back((kind, line));
        drop(state);
        self.has_work.notify_one();
        if kind == Kind::Audit {
            self.flush();
        }
    }

    /// Reports that further lines of `source` are omitted.
    pub fn note_repeats(&self, source: &'static str) {
        let repeats = &mut self.lock().unreported_repeats;
        if !repeats.contains(&source) {
            repeats.push(source);
            self.has_work.notify_one();
        }
    }

    /// Waits until the lines queued so far are written. Returns false if the output has stalled.
    pub fn flush(&self) -> bool {
        let state = self.lock();
        let target = state.queued_count;
        let is_pending = |state: &mut State| state.written_count < target && !state.is_stalled;
        let waited = self.has_written.wait_timeout_while(state, FLUSH_TIMEOUT, is_pending);
        let (mut state, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        state.is_stalled |= timeout.timed_out();
        state.written_count >= target
    }

    /// Writes lines to `output` until there is something to report, and there is room in the queue for that.
    pub fn write_until_notice(&self, output: &mut impl Write) -> Notice {
        let mut state = self.lock();
        loop {
            if let Some(source) = state.unreported_repeats.pop() {
                return Notice::Repeated { source };
            }
            let Some((kind, line)) = state.lines.pop_front() else {
                state = self.has_work.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            drop(state);
            // One write for each line keeps it whole on a pipe that other processes share.
            let written = output.write_all(&line);
            state = self.lock();
            state.bytes[kind as usize] -= line.len();
            state.written_count += 1;
            state.is_stalled = false;
            self.has_written.notify_all();
            if written.is_err() {
                state.count_drop();
            } else if state.unreported_drops > 0 && state.bytes[Kind::Ordinary as usize] <= self.bytes_max / 2 {
                let lines = std::mem::take(&mut state.unreported_drops);
                return Notice::Dropped { lines };
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn count_drop(&mut self) {
        self.unreported_drops += 1;
        DROPPED.with_label_values(&["output"]).inc();
    }
}

impl MakeWriter<'_> for &'static Queue {
    type Writer = LineWriter;

    fn make_writer(&self) -> LineWriter {
        LineWriter(self, Kind::Ordinary)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> LineWriter {
        LineWriter(self, Kind::of(metadata))
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(self.1, line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_output_loses_only_ordinary_lines_and_counts_them() {
        let (queue, mut output) = (Queue::new(2), Vec::new());
        let push = |kind, lines: &str| lines.bytes().for_each(|line| queue.push(kind, vec![line]));
        push(Kind::Ordinary, "abcde");
        push(Kind::Audit, "AB");
        assert!(!queue.flush());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                push(Kind::Audit, "C");
                while !queue.flush() {}
                queue.note_repeats("source");
            });
            assert_eq!(queue.write_until_notice(&mut output), Notice::Dropped { lines: 3 });
            assert_eq!(queue.write_until_notice(&mut output), Notice::Repeated { source: "source" });
        });
        assert_eq!(output, b"abABC");
    }
}
