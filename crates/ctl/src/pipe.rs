//! What a command does when the reader of its output leaves, as `head` does.
//!
//! Exit code 0 must be true. A command that only streams data may stop there and succeed. Any other command may have a change to
//! finish or a verdict to reach, so it continues without output, and its exit code means what it always does.

use std::io::{self, Write};
use std::{error, fmt};

/// Replaces the standard macro in this crate, because that one panics if standard error is a closed pipe.
macro_rules! eprintln {
    ($($argument:tt)*) => {{
        use std::io::Write as _;
        let _may_be_closed = writeln!(std::io::stderr(), $($argument)*);
    }};
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfClosed {
    /// Writes fail with an error that [`has_reader_left`] recognizes.
    Stop,
    /// Writes are discarded.
    Continue,
}

/// A command's standard output.
pub struct Pipe<W>(pub W, pub IfClosed);

impl<W> Pipe<W> {
    fn settle<T>(&self, outcome: io::Result<T>, discarded: T) -> io::Result<T> {
        match outcome.map_err(of_output) {
            Err(error) if has_reader_left(&error) && self.1 == IfClosed::Continue => Ok(discarded),
            outcome => outcome,
        }
    }
}

impl<W: Write> Write for Pipe<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let outcome = self.0.write(data);
        self.settle(outcome, data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let outcome = self.0.flush();
        self.settle(outcome, ())
    }
}

/// Distinguishes a closed output from a broken connection or a child's closed input, whose errors have the same kind.
#[derive(Debug)]
struct ReaderLeft;

impl fmt::Display for ReaderLeft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the output was closed")
    }
}

impl error::Error for ReaderLeft {}

/// Marks the error of a write to standard output, in a command that may stop if that is closed.
pub fn of_output(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::BrokenPipe => io::Error::new(error.kind(), ReaderLeft),
        _ => error,
    }
}

pub fn has_reader_left(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<ReaderLeft>())
}
