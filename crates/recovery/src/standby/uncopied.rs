//! The keys that a standby still has to copy, as its checkpoint stores them.

use bytes::Bytes;
use client::KeyRange;
use proto::ferrite_backup::{StandbyCheckpoint, StandbyRange};

use crate::transfer::KeySet;

/// Further ranges are forgotten, so an interrupted copy reads them again.
const COPIED_MAX: usize = 64;

/// Schedules a copy of `all` keys of the standby.
pub fn reset(state: &mut StandbyCheckpoint, all: &KeyRange) {
    (state.uncopied, state.copied) = (Some(all.start.clone()), Vec::new());
}

pub fn ranges(state: &StandbyCheckpoint, all: &KeyRange) -> KeySet {
    let mut left = KeySet::default();
    if let Some(start) = &state.uncopied {
        left.insert(&KeyRange::new(start, &all.end));
    }
    state.copied.iter().for_each(|copied| left.remove(&from_wire(copied)));
    left
}

/// Records that `part` is copied below `next`, or all of it without such a key.
pub fn advance(state: &mut StandbyCheckpoint, all: &KeyRange, part: &KeyRange, next: Option<&Bytes>) {
    if next.is_some_and(|next| *next <= part.start) {
        return;
    }
    let mut left = ranges(state, all);
    left.remove(&KeyRange::new(&part.start, next.unwrap_or(&part.end)));
    state.uncopied = left.ranges().first().map(|first| first.start.clone());
    let copied = state
        .uncopied
        .as_ref()
        .map(|start| left.outside(KeyRange::new(start, &all.end)));
    state.copied = copied.into_iter().flatten().take(COPIED_MAX).map(to_wire).collect();
}

pub fn to_wire(KeyRange { start, end }: KeyRange) -> StandbyRange {
    StandbyRange { start, end }
}

pub fn from_wire(range: &StandbyRange) -> KeyRange {
    KeyRange::new(&range.start, &range.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_advance_independently_and_the_released_field_has_the_lowest_key() {
        let (all, mut state) = (KeyRange::default(), StandbyCheckpoint::default());
        let [low, high] = ["".."m", "m"..""].map(KeyRange::from);
        reset(&mut state, &all);
        advance(&mut state, &all, &low, Some(&Bytes::new()));
        assert_eq!(ranges(&state, &all).ranges(), std::slice::from_ref(&all));
        for (part, next) in [(&high, "t"), (&low, "c"), (&high, "p")] {
            advance(&mut state, &all, part, Some(&next.into()));
        }
        assert_eq!(ranges(&state, &all).ranges(), ["c".."m", "t"..""].map(KeyRange::from));
        assert_eq!(state.uncopied, Some("c".into()));
        advance(&mut state, &all, &high, None);
        assert_eq!(ranges(&state, &all).ranges(), [KeyRange::from("c".."m")]);
        advance(&mut state, &all, &low, None);
        assert_eq!(state, StandbyCheckpoint::default());
    }
}
