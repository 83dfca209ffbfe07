//! The lookup table of the fast path. It holds the commands whose only key is the first argument and that are forwarded
//! unchanged. Names are packed into integers.

use super::{Command, Handling};
use crate::resp::word;

/// What the fast path needs to know to forward a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain {
    /// The packed name, or 0 for an empty slot.
    name: u64,
    /// The index in the command table.
    pub index: u16,
    arity: i16,
    pub is_readonly: bool,
}

impl Plain {
    /// Returns true if `count` arguments, including the name, match the arity.
    pub fn accepts_arg_count(&self, count: usize) -> bool {
        accepts_arg_count(i64::from(self.arity), count)
    }
}

/// Returns true if `count` equals `arity`, or is at least `-arity` for a negative arity.
pub(super) fn accepts_arg_count(arity: i64, count: usize) -> bool {
    let count = count as i64;
    if arity < 0 { count >= -arity } else { count == arity }
}

/// An open-addressing hash table. It holds each name in upper case and in lower case, as clients write it.
#[derive(Clone, Debug)]
pub struct PlainCommands {
    /// The length is a power of two, and at most half of the slots are used.
    slots: Vec<Plain>,
}

/// The longest name that fits into a `u64`. The last byte holds the length.
const NAME_MAX: usize = 7;

impl PlainCommands {
    /// Builds the table from those `commands` that qualify.
    pub fn of(commands: &[Command]) -> PlainCommands {
        let is_plain =
            |command: &Command| command.is_first_key && command.handling == Handling::Key && command.indirect.is_none();
        let plain = commands.iter().enumerate().filter(|(_, command)| is_plain(command));
        let named: Vec<Plain> = plain
            .flat_map(|(index, command)| {
                let spelled = [command.name.to_ascii_lowercase(), command.name.to_ascii_uppercase()];
                spelled.map(|name| {
                    Some(Plain {
                        name: pack_name(name.as_bytes())?,
                        index: index as u16,
                        arity: i16::try_from(command.arity).ok()?,
                        is_readonly: command.is_readonly(),
                    })
                })
            })
            .flatten()
            .collect();
        let mut table = PlainCommands {
            slots: vec![Plain::default(); (2 * named.len()).next_power_of_two()],
        };
        for plain in named {
            let at = table.probe(plain.name);
            if let Some(slot) = table.slots.get_mut(at) {
                *slot = plain;
            }
        }
        table
    }

    /// Returns the slot that holds `name`, or the empty slot where it belongs.
    fn probe(&self, name: u64) -> usize {
        let mask = self.slots.len() - 1;
        let mut at = (name.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize & mask;
        while self.slots.get(at).is_some_and(|slot| slot.name != name && slot.name != 0) {
            at = (at + 1) & mask;
        }
        at
    }

    /// Looks up the command named by `bytes[start..end]`. On `None`, the caller must use the full table.
    pub fn find(&self, bytes: &[u8], start: usize, end: usize) -> Option<&Plain> {
        let length = end - start;
        if !(1..=NAME_MAX).contains(&length) {
            return None;
        }
        // A request with a key continues after the name, so eight bytes are available.
        let read = u64::from_le_bytes(*bytes.get(start..)?.first_chunk()?);
        let name = read & ((1 << (8 * length)) - 1) | (length as u64) << 56;
        self.slots.get(self.probe(name)).filter(|plain| plain.name == name)
    }
}

fn pack_name(name: &[u8]) -> Option<u64> {
    (name.len() <= NAME_MAX).then(|| word(name) | (name.len() as u64) << 56)
}

#[cfg(test)]
mod tests {
    use super::super::Table;
    use super::*;

    #[test]
    fn lookups_agree_with_the_full_table() {
        let table = Table::redis();
        let find = |name: &str| {
            let bytes = format!("$0\r\n{name}\r\n$1\r\nk\r\n");
            table.plain().find(bytes.as_bytes(), 4, 4 + name.len()).copied()
        };
        let mut count = 0;
        for (index, command) in table.commands().iter().enumerate() {
            for name in [command.name.clone(), command.name.to_ascii_uppercase()] {
                let Some(plain) = find(&name) else { continue };
                count += 1;
                assert_eq!(usize::from(plain.index), index, "{name}");
                assert_eq!(plain.is_readonly, command.is_readonly(), "{name}");
                assert!(
                    (0..9).all(|args| plain.accepts_arg_count(args) == command.accepts_arg_count(args)),
                    "{name}"
                );
                assert!(command.is_first_key && command.handling == Handling::Key, "{name}");
            }
        }
        assert!(count > 100, "{count}");
        for name in ["get", "GET", "set", "HGETALL", "expire"] {
            assert!(find(name).is_some(), "{name}");
        }
        for name in ["Get", "get\0", "", "mget", "multi", "blpop", "object", "getrange", "sort_ro"] {
            assert!(find(name).is_none(), "{name}");
        }
    }
}
