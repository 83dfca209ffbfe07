//! The trace of a run: a running hash of every handled event, and optionally its text.
//!
//! The determinism test compares the hashes of two runs of the same seed.

use std::fmt;

use base::MonoTime;

/// What a run does with its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tracing {
    /// Ignores them, because formatting them takes a seventh of a run's time. The hash is 0.
    Off,
    Hash,
    /// Also writes them to stderr.
    Print,
}

/// Hashes trace lines, and optionally prints them.
pub struct Trace {
    hash: u64,
    tracing: Tracing,
    line: String,
}

impl Trace {
    pub fn new(tracing: Tracing) -> Trace {
        Trace {
            hash: 0,
            tracing,
            line: String::new(),
        }
    }

    /// Records an event.
    pub fn note(&mut self, now: MonoTime, what: fmt::Arguments<'_>) {
        use fmt::Write as _;
        if self.tracing == Tracing::Off {
            return;
        }
        self.line.clear();
        write!(self.line, "{} {what}", now.0).expect("writing to a String cannot fail");
        self.hash = (self.hash.rotate_left(5) ^ hash_words(self.line.as_bytes())).wrapping_mul(0x0000_0100_0000_01b3);
        self.print_line(now, what);
    }

    /// Prints an informational line, which is not part of the hash.
    pub fn print_line(&self, now: MonoTime, what: fmt::Arguments<'_>) {
        if self.is_printing() {
            eprintln!("{:11.6} {what}", std::time::Duration::from_nanos(now.0).as_secs_f64());
        }
    }

    pub fn is_printing(&self) -> bool {
        self.tracing == Tracing::Print
    }

    /// Returns the hash of all events recorded so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }
}

/// FNV-1a over 8-byte words. Speed matters more than quality, because traces are long and hashes are only compared for equality.
fn hash_words(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let hash = words.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, word| {
        let word = u64::from_le_bytes(*word);
        (hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29)
    });
    hash ^ crate::rng::fnv1a(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash_of(lines: &[&str]) -> u64 {
        let mut trace = Trace::new(Tracing::Hash);
        for (at, line) in lines.iter().enumerate() {
            trace.note(MonoTime(at as u64), format_args!("{line}"));
        }
        trace.hash()
    }

    #[test]
    fn the_hash_depends_on_every_line_and_their_order() {
        let usual = hash_of(&["store1 starts", "client2 asks for a key", "x"]);
        assert_eq!(usual, hash_of(&["store1 starts", "client2 asks for a key", "x"]));
        assert_ne!(usual, hash_of(&["client2 asks for a key", "store1 starts", "x"]));
        assert_ne!(usual, hash_of(&["store1 starts", "client2 asks for a key", "y"]));
        assert_ne!(usual, hash_of(&["store1 starts", "client2 asks for b key", "x"]));
    }
}
