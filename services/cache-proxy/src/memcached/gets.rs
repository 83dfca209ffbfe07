//! Batches single-key `get`s into one command, and splits its reply.
//!
//! memcached sends a separate TCP packet for each `get`, even in a pipeline, and packets are the main cost of a `get` for both
//! the server and the proxy.

use std::rc::Rc;

use super::scan::item;

/// The most keys in one command. No key gets its reply until the whole reply has arrived.
const KEYS_MAX: u16 = 32;
const END: &[u8] = b"END\r\n";

/// The keys that have not been sent yet.
#[derive(Debug, Default)]
pub struct Gets {
    line: Vec<u8>,
    count: u16,
}

impl Gets {
    /// Adds a key. Returns true if the batch is now full.
    pub fn add(&mut self, key: &[u8]) -> bool {
        self.line.extend_from_slice(if self.count == 0 { b"get " } else { b" " });
        self.line.extend_from_slice(key);
        self.count += 1;
        self.count == KEYS_MAX
    }

    /// Returns true if the batch has no keys.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Empties the batch, and returns the command and its number of keys.
    pub fn take(&mut self) -> (Rc<[u8]>, u16) {
        self.line.extend_from_slice(b"\r\n");
        let line = Rc::from(self.line.as_slice());
        self.line.clear();
        (line, std::mem::take(&mut self.count))
    }
}

/// Calls `each` for the keys of `command` in order, with the reply that a `get` of that key alone would have had. `reply` must be
/// complete.
///
/// Items may come in any order, and a repeated key may have only one item. If the reply ends with an error, every key without an
/// item gets that error.
pub fn split(command: &[u8], reply: &[u8], mut each: impl FnMut(&[u8])) {
    let mut items = Vec::with_capacity(KEYS_MAX.into());
    let mut rest = reply;
    while let Some((key, whole)) = item(rest) {
        items.push((key, whole));
        rest = rest.get(whole.len()..).unwrap_or_default();
    }
    let (mut next, mut answer) = (0, Vec::new());
    for key in command.trim_ascii_end().split(|byte| *byte == b' ').skip(1) {
        // If the key has an item, it is almost always the next one.
        let has_key = |(known, _): &&(&[u8], &[u8])| *known == key;
        next += usize::from(items.get(next).filter(has_key).is_some());
        // If a repeated key changed during the command, a later request must not get an older item than an earlier one.
        let (given, later) = items.split_at(next);
        let Some((_, whole)) = given.iter().rfind(has_key).or_else(|| later.iter().find(has_key)) else {
            each(rest);
            continue;
        };
        answer.clear();
        answer.extend_from_slice(whole);
        answer.extend_from_slice(END);
        each(&answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(keys: &str, reply: &str) -> Vec<String> {
        let mut gets = Gets::default();
        keys.split(' ').for_each(|key| assert!(!gets.add(key.as_bytes())));
        let (command, count) = gets.take();
        assert!(gets.is_empty() && *command == *format!("get {keys}\r\n").as_bytes());
        let mut answers = Vec::new();
        split(&command, reply.as_bytes(), |answer| {
            answers.push(String::from_utf8_lossy(answer).into_owned());
        });
        assert_eq!(answers.len(), usize::from(count));
        answers
    }

    #[test]
    fn each_key_gets_its_own_item_or_none() {
        // The value of one key looks like an item of the other.
        let (a, ab, end) = ("VALUE a 7 17\r\nVALUE ab 0 1\r\nx\r\n\r\n", "VALUE ab 0 0\r\n\r\n", "END\r\n");
        let (found_a, found_ab) = (&format!("{a}{end}"), &format!("{ab}{end}"));
        assert_eq!(answers("a ab", end), [end, end]);
        assert_eq!(answers("ab a b", found_a), [end, found_a, end]);
        for reply in [[a, ab, a, end].concat(), [ab, a, end].concat()] {
            assert_eq!(answers("a c ab a", &reply), [found_a, end, found_ab, found_a]);
        }
        let newer = "VALUE a 7 1\r\nx\r\n";
        let found_newer = &format!("{newer}{end}");
        assert_eq!(
            answers("a a a", &[a, newer, end].concat()),
            [found_a.as_str(), found_newer, found_newer]
        );
        let error = "SERVER_ERROR out of memory\r\n";
        assert_eq!(answers("ab a b", &[a, error].concat()), [error, found_a, error]);
    }
}
