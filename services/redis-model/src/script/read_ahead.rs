//! Predicts the keys that a script reads without declaring them, and the members that it looks up in large collections.
//!
//! Each such key costs a round trip. Scripts that use many build their names in a loop, from a counter or from the strings of an
//! earlier reply, as in `'job:' .. id`. When a key is not loaded yet, this module looks for a number or a remembered string in
//! its name, and tests whether the names with the preceding values are loaded. If a run of `n` are, it reads the next `4n` as
//! well. Members are predicted in the same way. If that keeps failing, their collection is read whole.
//!
//! A wrong guess costs only time: a key that is read ahead is not part of the transaction until a command uses it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use crate::commands::{looked_up_members, members};
use crate::context::{Context, Outcome};
use crate::layout::{Direction, Stamp};
use crate::records::RECORD_OVERHEAD;
use crate::value::Value;
use crate::{Command, Reply};

/// The memory for remembered strings, and what each takes in addition to its bytes.
const MEMORY_MAX: usize = 32 << 20;
const WORD_OVERHEAD: usize = 96;
/// Longer strings and names are ignored.
const NAME_BYTES_MAX: usize = 256;
/// Most scripts have only this many commands with unknown keys, and need no prediction.
const MISSES_MIN: usize = 3;
/// A command with more unknown keys reads enough of them together.
const KEYS_MAX: usize = 16;
/// The remembered strings that are tried for one name.
const MATCHES_MAX: usize = 8;
/// The steps of a loop: forwards or backwards, over single strings or pairs such as those of `WITHSCORES`.
const STRIDES: [isize; 4] = [1, -1, 2, -2];
const GROWTH: usize = 4;
const AHEAD_KEYS_MAX: usize = 1024;
/// The size of the heads that are read ahead for one name, if they are like the earlier ones.
const AHEAD_BYTES_MAX: usize = 4 << 20;
/// A collection is read whole after this many misses, or later if that would cost more than the misses have.
const WHOLE_MISSES_MIN: u64 = 32;
/// That read ends here, so that the transaction's cache can keep it.
const WHOLE_BYTES_MAX: usize = 16 << 20;

/// Returns the size of a key or a member, if it is loaded.
type LoadedLen<'a> = &'a dyn Fn(&[u8]) -> Option<usize>;

/// What one run of a script has seen.
#[derive(Default)]
pub struct ReadAhead {
    /// The script's arguments and the strings of its replies, in order.
    words: Vec<Bytes>,
    memory: usize,
    /// The first position of each of the first `indexed` words, and their lengths.
    positions: HashMap<Bytes, usize>,
    lengths: BTreeSet<usize>,
    indexed: usize,
    misses: usize,
    /// The commands that needed a request for a member, by collection.
    member_misses: BTreeMap<Option<Stamp>, u64>,
}

/// The names that a loop may build.
struct Series<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
    /// The strings that go between the two, or `None` for a counter.
    words: Option<&'a [Bytes]>,
    /// The position or the number in the current name.
    current: usize,
    stride: isize,
}

impl ReadAhead {
    pub fn remember(&mut self, word: &[u8]) {
        if (1..=NAME_BYTES_MAX).contains(&word.len()) && self.memory < MEMORY_MAX {
            self.memory += WORD_OVERHEAD + word.len();
            // A slice would keep a whole page of records in memory.
            self.words.push(Bytes::copy_from_slice(word));
        }
    }

    /// Remembers the strings in an array, a set or a map.
    pub fn remember_items(&mut self, reply: &Reply) {
        let mut remember = |item: &Reply| match item {
            Reply::Bulk(word) => self.remember(word),
            nested => self.remember_items(nested),
        };
        match reply {
            Reply::Array(items) | Reply::Set(items) => items.iter().for_each(remember),
            Reply::Map(pairs) => pairs.iter().for_each(|(key, _)| remember(key)),
            _ => {}
        }
    }

    /// Reads the keys and members of `command` together with those that are likely to follow, if any is not loaded yet.
    pub fn prepare(&mut self, cx: &mut Context<'_>, command: &Command) -> Outcome<()> {
        let names = self.names_to_read(command.keys(), &|name| cx.loaded_len(name));
        cx.prefetch(&names)?;
        let Some((value, members)) = looked_up_members(cx, command) else {
            return Ok(());
        };
        let loaded_len = |member: &[u8]| {
            cx.records
                .loaded_len(value.record_keys(cx, [members::subkey(member)]).first()?)
        };
        let members = self.names_to_read(members, &loaded_len);
        if members.is_empty() {
            return Ok(());
        }
        let value = value.clone();
        let misses = self.member_misses.entry(value.external_id()).or_default();
        *misses += 1;
        if *misses == WHOLE_MISSES_MIN.max(value.len / members::SCANNED_PER_REQUEST) {
            read_whole(cx, &value)?;
        }
        value.prefetch_members(cx, &members)
    }

    /// Returns those of `names` that are not loaded, and their likely successors. Returns nothing if no prediction is needed.
    fn names_to_read<'a>(&mut self, names: impl Iterator<Item = &'a Bytes>, loaded_len: LoadedLen<'_>) -> Vec<Bytes> {
        let unknown = names.filter(|name| loaded_len(name).is_none());
        let unknown: Vec<Bytes> = unknown.take(KEYS_MAX + 1).cloned().collect();
        self.misses += usize::from(!unknown.is_empty());
        if self.misses <= MISSES_MIN || !(1..=KEYS_MAX).contains(&unknown.len()) {
            return Vec::new();
        }
        for (position, word) in self.words.iter().enumerate().skip(self.indexed) {
            self.positions.entry(word.clone()).or_insert(position);
            self.lengths.insert(word.len());
        }
        self.indexed = self.words.len();
        let mut names = unknown.clone();
        for name in unknown.iter().filter(|name| name.len() <= NAME_BYTES_MAX) {
            names.extend(self.predict(name, loaded_len));
        }
        names
    }

    /// Returns the names that follow `name` in the series that the script has followed longest.
    fn predict(&self, name: &[u8], loaded_len: LoadedLen<'_>) -> Vec<Bytes> {
        let mut best: Option<(usize, Series<'_>)> = None;
        for series in self.candidates(name) {
            let count = series.count_ahead(loaded_len);
            if best.as_ref().is_none_or(|(most, _)| count > *most) {
                best = Some((count, series));
            }
        }
        let Some((count, series)) = best else { return Vec::new() };
        (1..=count as isize).map_while(|step| series.name(step)).collect()
    }

    /// Returns the series that contain `name`: those of the longest remembered strings in it, and that of its last number.
    fn candidates<'a>(&'a self, name: &'a [u8]) -> Vec<Series<'a>> {
        let mut places = Vec::new();
        for &len in self.lengths.range(..=name.len()).rev() {
            for (start, part) in name.windows(len).enumerate() {
                if let Some(position) = self.positions.get(part) {
                    places.push((start..start + len, Some(&self.words[..]), *position));
                }
            }
        }
        places.truncate(MATCHES_MAX);
        let end = name.iter().rposition(u8::is_ascii_digit).map_or(0, |last| last + 1);
        let start = end - name[..end].iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        if let Ok(number) = String::from_utf8_lossy(&name[start..end]).parse::<usize>() {
            places.push((start..end, None, number));
        }
        let mut candidates = Vec::new();
        for (place, words, current) in places {
            candidates.extend(STRIDES.map(|stride| Series {
                prefix: &name[..place.start],
                suffix: &name[place.end..],
                words,
                current,
                stride,
            }));
        }
        candidates
    }
}

impl Series<'_> {
    /// Returns the name that comes `step` rounds of the loop after the current one.
    fn name(&self, step: isize) -> Option<Bytes> {
        let index = self.current.checked_add_signed(step * self.stride)?;
        let word = match self.words {
            Some(words) => words.get(index)?.clone(),
            None => index.to_string().into(),
        };
        Some([self.prefix, &word[..], self.suffix].concat().into())
    }

    /// Returns how many names are worth reading, given the run of earlier ones that are loaded.
    fn count_ahead(&self, loaded_len: LoadedLen<'_>) -> usize {
        let steps = 1..=(AHEAD_KEYS_MAX / GROWTH) as isize;
        let sizes: Vec<usize> = steps.map_while(|step| loaded_len(&self.name(-step)?)).collect();
        let largest = sizes.iter().copied().max().unwrap_or(0);
        (GROWTH * sizes.len()).min(AHEAD_BYTES_MAX / largest.max(1))
    }
}

fn read_whole(cx: &mut Context<'_>, value: &Value) -> Outcome<()> {
    let mut bytes = 0;
    value.visit(cx, &members::span(), Direction::Forward, usize::MAX, |_, (subkey, data)| {
        bytes += RECORD_OVERHEAD + subkey.len() + data.len();
        Ok(bytes < WHOLE_BYTES_MAX)
    })
}
