//! Arithmetic on [`Span`]s: half-open ranges of region keys, in which an empty end is unbounded.

use base::{KeyRange, codec};
use bytes::Bytes;
use proto::ferrite_backup::{Family, Piece, Span};
use storage::ApiVersion;
use storage::txn::keys::encode_boundary;

pub const KEYSPACE_ID_MAX: u32 = 0xFF_FFFF;

/// Returns true if `key` is below the end of a range.
#[inline]
pub fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

#[inline]
pub fn contains(span: &Span, key: &[u8]) -> bool {
    key >= span.start && is_before(key, &span.end)
}

pub fn of(piece: &Piece) -> Span {
    piece.span.clone().unwrap_or_default()
}

/// The part of `span` within `[start, end)`, if there is one.
pub fn clip(span: &Span, start: &Bytes, end: &Bytes) -> Option<Span> {
    let start = start.max(&span.start).clone();
    let end = if !end.is_empty() && is_before(end, &span.end) {
        end
    } else {
        &span.end
    }
    .clone();
    is_before(&start, &end).then_some(Span {
        family: span.family,
        start,
        end,
    })
}

/// The part of `span` within `selection`, which has at most one span per family.
pub fn select(span: &Span, selection: &[Span]) -> Option<Span> {
    let selected = selection.iter().find(|selected| selected.family == span.family)?;
    clip(span, &selected.start, &selected.end)
}

/// Returns true if some key is in both lists of spans.
pub fn overlap(spans: &[Span], others: &[Span]) -> bool {
    let meets = |span: &Span, other: &Span| span.family == other.family && clip(span, &other.start, &other.end).is_some();
    spans.iter().any(|span| others.iter().any(|other| meets(span, other)))
}

/// Returns true if one of `spans` has all keys of `span`.
pub fn is_within(span: &Span, spans: &[Span]) -> bool {
    let covers = |outer: &Span| outer.family == span.family && clip(span, &outer.start, &outer.end).as_ref() == Some(span);
    spans.iter().any(covers)
}

/// Returns true if `selected` has keys in the family of `span`, and `span` has all of those.
pub fn has_all(span: &Span, selected: &[Span]) -> bool {
    let mut of_family = selected.iter().filter(|own| own.family == span.family).peekable();
    of_family.peek().is_some() && of_family.all(|own| is_within(own, std::slice::from_ref(span)))
}

pub fn is_unbounded(span: &Span) -> bool {
    span.start.is_empty() && span.end.is_empty()
}

/// The parts of `span` that are in none of `others`.
pub fn outside(span: &Span, others: &[Span]) -> Vec<Span> {
    let subtract = |rest: Vec<Span>, other: &Span| Vec::from_iter(rest.iter().flat_map(|part| without(part, other)));
    others
        .iter()
        .filter(|other| other.family == span.family)
        .fold(vec![span.clone()], subtract)
}

/// Returns true if the region keys of `family` are the memcomparable encoding of user keys.
pub fn is_encoded(api: ApiVersion, family: Family) -> bool {
    family == Family::Txn || api == ApiVersion::V2
}

/// The start and end of `span` as user keys, with their keyspace prefix.
pub fn user_bounds(api: ApiVersion, span: &Span) -> [Bytes; 2] {
    [&span.start, &span.end].map(|bound| {
        if is_encoded(api, span.family()) {
            codec::first_key_from(bound).into()
        } else {
            bound.clone()
        }
    })
}

/// What is left of `span` after a part that ends at `end`.
pub fn after(span: &Span, end: &Bytes) -> Option<Span> {
    clip(span, end, &span.end).filter(|_| !end.is_empty())
}

/// The parts of `span` outside the range of `other`, whatever its family.
pub fn without(span: &Span, other: &Span) -> Vec<Span> {
    let before = clip(span, &span.start, &other.start).filter(|_| !other.start.is_empty());
    before.into_iter().chain(after(span, &other.end)).collect()
}

/// Sorts `pieces`, drops those that overlap an earlier one or exceed `spans`, and returns the gaps that the others leave.
pub fn arrange(spans: &[Span], pieces: &mut Vec<Piece>) -> Vec<Span> {
    let mut candidates = std::mem::take(pieces);
    candidates.sort_by_cached_key(|piece| of(piece).start);
    let mut gaps = Vec::new();
    for span in spans {
        let mut uncovered = Some(span.clone());
        for piece in candidates.extract_if(.., |piece| of(piece).family == span.family) {
            let part = of(&piece);
            let Some(rest) = uncovered.take_if(|rest| clip(rest, &part.start, &part.end).as_ref() == Some(&part)) else {
                continue;
            };
            uncovered = after(&rest, &part.end);
            if rest.start < part.start {
                gaps.push(Span { end: part.start, ..rest });
            }
            pieces.push(piece);
        }
        gaps.extend(uncovered);
    }
    gaps
}

/// The transactional or the raw keys that a client of this keyspace, or of none, reaches in `range`.
pub fn of_client(keyspace_id: Option<u32>, range: &KeyRange, is_txn: bool) -> Span {
    let [txn, raw] = match keyspace_id {
        Some(id) => keyspace_spans(id, range),
        None => [
            new_span(Family::Txn, encode_boundary(&range.start), encode_boundary(&range.end)),
            new_span(Family::RawDefault, range.start.clone(), range.end.clone()),
        ],
    };
    if is_txn { txn } else { raw }
}

pub fn keyspace_spans(id: u32, range: &KeyRange) -> [Span; 2] {
    [(Family::Txn, b'x'), (Family::RawDefault, b'r')].map(|(family, mode)| {
        let prefix = u32::from(mode) << 24 | id & KEYSPACE_ID_MAX;
        let key = |prefix: u32, key: &[u8]| encode_boundary(&[&prefix.to_be_bytes(), key].concat());
        new_span(
            family,
            key(prefix, &range.start),
            key(prefix + u32::from(range.end.is_empty()), &range.end),
        )
    })
}

pub fn of_keyspace(id: u32) -> [Span; 2] {
    keyspace_spans(id, &KeyRange::default())
}

/// The parts of `spans` outside these keyspaces. The families of API V2 share their regions, so each loses both ranges of a keyspace.
pub fn without_keyspaces(spans: &[Span], ids: &[u32]) -> Vec<Span> {
    let subtract = |rest: Vec<Span>, other: Span| Vec::from_iter(rest.iter().flat_map(|part| without(part, &other)));
    ids.iter().flat_map(|id| of_keyspace(*id)).fold(spans.to_vec(), subtract)
}

/// The keyspace that has all keys of these spans of API V2, if there is one.
pub fn keyspace_of(spans: &[Span]) -> Option<u32> {
    let [_, a, b, c] = *spans.first()?.start.first_chunk()?;
    Some(u32::from_be_bytes([0, a, b, c])).filter(|id| spans.iter().all(|span| is_within(span, &of_keyspace(*id))))
}

pub fn new_span(family: Family, start: Bytes, end: Bytes) -> Span {
    Span {
        family: family.into(),
        start,
        end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(text: &'static str) -> Vec<Span> {
        let ranges = text.split_whitespace().map(|range| range.split_once('-').unwrap());
        ranges
            .map(|(start, end)| Span {
                family: 0,
                start: start.into(),
                end: end.into(),
            })
            .collect()
    }

    #[test]
    fn kept_pieces_and_gaps_cover_the_span_exactly_once() {
        for (whole, written, kept, gaps) in [
            ("-", "", "", "-"),
            ("-", "c- -c", "-c c-", ""),
            ("-", "b-d c-f g-h", "b-d g-h", "-b d-g h-"),
            ("-", "- - a-b", "-", ""),
            ("b-f", "a-c c-d e- e-e", "c-d", "b-c d-f"),
        ] {
            let piece = |span| Piece {
                span: Some(span),
                ..Piece::default()
            };
            let mut pieces = spans(written).into_iter().map(piece).collect();
            assert_eq!(arrange(&spans(whole), &mut pieces), spans(gaps), "{written}");
            assert_eq!(pieces.iter().map(of).collect::<Vec<_>>(), spans(kept), "{written}");
        }
    }
}
