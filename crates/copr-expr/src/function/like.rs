//! `LIKE`.
//!
//! A pattern is split at `%` into segments. The first must match at the start and the last at the end. Each other segment takes
//! its leftmost match, which never needs to be revised.

use memchr::memmem;

use crate::expression::{Prepared, Row};
use crate::{Collation, Context, Error, Result, Value, limits};

pub fn like(ctx: &mut Context, row: &Row) -> Result<Value> {
    let pattern = row.prepared(ctx, &[1, 2], |_| Pattern::new(row))?;
    let is_match = match &pattern.literals {
        Some(literals) => match_literals(literals, row.bytes(0)),
        None => pattern.matches(ctx, &units(row, 0), row.call.result.collation)?,
    };
    Ok(is_match.into())
}

/// Returns what `_` counts in an argument: its bytes or its characters.
fn units(row: &Row, index: usize) -> Vec<char> {
    if counts_bytes(row) {
        row.bytes(index).iter().copied().map(char::from).collect()
    } else {
        row.text(index).chars().collect()
    }
}

fn counts_bytes(row: &Row) -> bool {
    matches!(
        row.call.result.collation,
        Collation::Binary | Collation::Utf8BinNoPad | Collation::Gb18030Bin
    )
}

#[derive(Clone)]
struct Pattern {
    /// `None` stands for `_`.
    segments: Vec<Vec<Option<char>>>,
    /// The segments as bytes, if a byte search finds them.
    literals: Option<Vec<Vec<u8>>>,
}

impl Pattern {
    fn new(row: &Row) -> Result<Pattern> {
        if row.bytes(1).len() > limits::LIKE_PATTERN_BYTES {
            return Err(Error::limit("a LIKE pattern", limits::LIKE_PATTERN_BYTES, "bytes"));
        }
        let escape = char::from(row.int(2) as u8);
        let (mut segments, mut segment) = (Vec::new(), Vec::new());
        let mut units = units(row, 1).into_iter();
        while let Some(unit) = units.next() {
            match unit {
                _ if unit == escape => segment.push(units.next().or(Some(escape))),
                '%' if segment.is_empty() && !segments.is_empty() => {}
                '%' => segments.push(std::mem::take(&mut segment)),
                _ => segment.push((unit != '_').then_some(unit)),
            }
        }
        segments.push(segment);
        let literal = |segment: &Vec<Option<char>>| {
            // The replacement character also matches invalid bytes.
            let text: String = segment
                .iter()
                .map(|unit| unit.filter(|&c| c != char::REPLACEMENT_CHARACTER))
                .collect::<Option<_>>()?;
            Some(if counts_bytes(row) {
                text.chars().map(|c| c as u8).collect()
            } else {
                text.into_bytes()
            })
        };
        let literals = if row.call.result.collation.ignores_case() {
            None
        } else {
            segments.iter().map(literal).collect()
        };
        Ok(Pattern { segments, literals })
    }

    fn matches(&self, ctx: &mut Context, text: &[char], collation: Collation) -> Result<bool> {
        let mut start = 0;
        for (index, segment) in self.segments.iter().enumerate() {
            let Some(at_end) = text.len().checked_sub(segment.len()) else {
                return Ok(false);
            };
            let latest = if index == 0 { 0 } else { at_end };
            if index + 1 == self.segments.len() {
                start = start.max(at_end);
            }
            loop {
                if start > latest {
                    return Ok(false);
                }
                let differs = |(unit, &c): (&Option<char>, &char)| unit.is_some_and(|unit| !collation.chars_match(unit, c));
                let Some(compared) = segment.iter().zip(&text[start..]).position(differs) else {
                    break;
                };
                ctx.spend(2 * (compared + 1))?;
                start += 1;
            }
            start += segment.len();
        }
        Ok(true)
    }
}

impl Prepared for Pattern {
    fn heap_bytes(&self) -> usize {
        fn nested<T>(lists: &[Vec<T>]) -> usize {
            size_of_val(lists) + lists.iter().map(|list| list.capacity() * size_of::<T>()).sum::<usize>()
        }
        nested(&self.segments) + self.literals.as_deref().map_or(0, nested)
    }
}

fn match_literals(literals: &[Vec<u8>], text: &[u8]) -> bool {
    let [first, middle @ .., last] = literals else {
        return text == literals[0];
    };
    let Some(inner) = text.strip_prefix(&first[..]).and_then(|rest| rest.strip_suffix(&last[..])) else {
        return false;
    };
    middle
        .iter()
        .try_fold(inner, |rest, literal| {
            Some(&rest[memmem::find(rest, literal)? + literal.len()..])
        })
        .is_some()
}
