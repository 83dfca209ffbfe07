//! `get`s of one key each that go to a server as one command, and their replies, cut from its one.
//!
//! memcached answers each `get` with a packet of its own, also in a pipeline, and packets are most of what it and the proxy spend on them.

use std::rc::Rc;

use super::scan::item;

/// Keys of one command at most: none has its reply before all have.
const KEYS_MAX: u16 = 32;
const END: &[u8] = b"END\r\n";

/// Keys that are yet to be asked for.
#[derive(Debug, Default)]
pub struct Gets {
    line: Vec<u8>,
    count: u16,
}

impl Gets {
    /// One more. True if that was the last for which there is room.
    pub fn add(&mut self, key: &[u8]) -> bool {
        self.line.extend_from_slice(if self.count == 0 { b"get " } else { b" " });
        self.line.extend_from_slice(key);
        self.count += 1;
        self.count == KEYS_MAX
    }

    /// Whether it has no key.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The command for all, and how many they are. It is empty then.
    pub fn take(&mut self) -> (Rc<[u8]>, u16) {
        self.line.extend_from_slice(b"\r\n");
        let line = Rc::from(self.line.as_slice());
        self.line.clear();
        (line, std::mem::take(&mut self.count))
    }
}

/// Gives `each`, for the keys of `command` in their order, what the server would have said to that key alone. `reply` is whole.
///
/// Items may come in any order, and once for a key that stands there twice. An error in place of the end is the answer to all that have no item.
pub fn split(command: &[u8], reply: &[u8], mut each: impl FnMut(&[u8])) {
    let mut items = Vec::with_capacity(KEYS_MAX.into());
    let mut rest = reply;
    while let Some((key, whole)) = item(rest) {
        items.push((key, whole));
        rest = rest.get(whole.len()..).unwrap_or_default();
    }
    let (mut next, mut answer) = (0, Vec::new());
    for key in command.trim_ascii_end().split(|byte| *byte == b' ').skip(1) {
        // Nearly always it is the next one, if it is there at all.
        let is_it = |(known, _): &&(&[u8], &[u8])| *known == key;
        next += usize::from(items.get(next).filter(is_it).is_some());
        // Of a key that changed meanwhile nobody gets an older item than who asked before him.
        let (given, later) = items.split_at(next);
        let Some((_, whole)) = given.iter().rfind(is_it).or_else(|| later.iter().find(is_it)) else {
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
        // The value of one looks like an item of the other.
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
