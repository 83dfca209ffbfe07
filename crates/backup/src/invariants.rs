//! The invariants of what a job writes and computes. They are checked in release builds too: a job that stops can be repeated,
//! while a wrong backup is noticed only when it is needed.
//!
//! Each is checked where the value is built, and holds for any input. A defect in a stored file is an [`Error`](crate::Error).

use base::Ts;
use proto::ferrite_backup::{LogSegment, Piece, Span};

use crate::log::name::{SegmentKind, SegmentName};
use crate::span;

/// Panics unless the pieces of a manifest cover its spans in order, each key exactly once.
pub fn check_manifest(spans: &[Span], pieces: &[Piece]) {
    let mut parts = pieces.iter().map(span::of);
    for whole in spans {
        let mut uncovered = Some(whole.clone());
        while let Some(rest) = uncovered {
            let part = parts
                .next()
                .filter(|part| (part.family, &part.start) == (rest.family, &rest.start));
            let part = part.expect("every gap was exported");
            assert!(
                span::clip(&rest, &part.start, &part.end).as_ref() == Some(&part),
                "a piece is empty, or exceeds the keys of the backup"
            );
            uncovered = span::after(&rest, &part.end);
        }
    }
    assert!(parts.next().is_none(), "a piece is outside the keys of the backup");
}

/// Panics unless `name` describes `segment`, and continues a track that has reached `written` and `confirmed`. `replaced` is the
/// segment that is deleted afterwards.
pub fn check_segment(name: &SegmentName, segment: &LogSegment, [written, confirmed]: [Ts; 2], replaced: Option<&SegmentName>) {
    assert!(
        name.from <= written && written <= name.to,
        "segment {name} does not continue its track at {written}"
    );
    assert!(
        confirmed <= name.confirmed && name.confirmed <= name.to,
        "segment {name} must confirm a time from {confirmed} to its end"
    );
    // The restorable times are computed from the names alone.
    assert!(
        (name.kind == SegmentKind::Gaps) != segment.gaps.is_empty()
            && (name.kind != SegmentKind::Idle || *segment == LogSegment::default())
            && name.files as usize == segment.changes.len(),
        "the name of segment {name} does not describe its contents"
    );
    // A restore reads only the segments that start before its time.
    assert!(
        segment.replacements.iter().all(|replacement| replacement.ts <= name.to.0),
        "segment {name} must not end before one of its replacements"
    );
    assert!(
        replaced.is_none_or(|old| old.kind == SegmentKind::Idle && name.from <= old.from && old.to <= name.to),
        "segment {name} may replace only an idle one that it covers"
    );
}

/// Panics unless a restore ingests its layers in ascending order. Otherwise an older version could override a newer one.
pub fn check_layers(layers: impl Iterator<Item = usize>) {
    assert!(layers.is_sorted(), "the parts of a restore must ascend by layer");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid_manifest(whole: &'static str, pieces: &'static str) -> bool {
        let span = |text: &'static str| {
            let (start, end) = text.split_once('-').unwrap();
            let (start, end) = (start.into(), end.into());
            Span { family: 0, start, end }
        };
        let piece = |text| Piece {
            span: Some(span(text)),
            ..Piece::default()
        };
        std::panic::catch_unwind(|| check_manifest(&[span(whole)], &Vec::from_iter(pieces.split(' ').map(piece)))).is_ok()
    }

    #[test]
    fn a_manifest_covers_each_key_once() {
        assert!(is_valid_manifest("-", "-c c-") && is_valid_manifest("b-f", "b-f"));
        for pieces in ["b-c", "b-c d-f", "b-d c-f", "b-g", "b-b b-f", "b-f f-g"] {
            assert!(!is_valid_manifest("b-f", pieces), "{pieces}");
        }
    }
}
