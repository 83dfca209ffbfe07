//! Cuts a point into pieces that fit a disk, and chooses a sample of them. It is pure.

use backup::span;
use bytes::Bytes;
use proto::ferrite_backup::{DataFile, Span};

/// A node also needs space for staged files, compactions and the log since the base.
const DISK_FACTOR: u64 = 3;
/// The space that a pair takes in addition, for timestamps and indexes.
const PAIR_OVERHEAD_BYTES: u64 = 16;
/// This many samples cover all keys. With one each week, that is half a year.
const SAMPLES_MAX: u64 = 26;

/// A position among the keys, which are ordered by their family first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    pub family: i32,
    pub key: Bytes,
}

pub struct File {
    span: Span,
    bytes: u64,
    disk_bytes: u64,
}

/// Consecutive keys, with at most one span per family.
#[derive(Debug, Default)]
pub struct Piece {
    pub spans: Vec<Span>,
    /// The keys and values in the files that start in it.
    pub bytes: u64,
    disk_bytes: u64,
}

impl File {
    pub fn new(span: Span, file: &DataFile) -> File {
        File {
            span,
            bytes: file.bytes,
            disk_bytes: file.bytes + file.pairs * PAIR_OVERHEAD_BYTES,
        }
    }
}

impl Piece {
    fn start(&self) -> Cursor {
        let Span { family, start, .. } = self.spans[0].clone();
        Cursor { family, key: start }
    }
}

/// Returns pieces that cover `keys`, in ascending order. A piece exceeds the disk only if one file does.
pub fn cut(keys: &[Span], mut files: Vec<File>, disk_bytes: u64) -> Vec<Piece> {
    let mut keys = keys.to_vec();
    keys.sort_by_key(|span| span.family);
    files.sort_by(|a, b| a.span.start.cmp(&b.span.start));
    let (mut pieces, mut current) = (Vec::new(), Piece::default());
    for mut rest in keys {
        let whole = [rest.clone()];
        for (file, own) in files
            .iter()
            .filter_map(|file| Some((file, span::select(&file.span, &whole)?)))
        {
            let has_keys = rest.start < own.start;
            let is_full = current.disk_bytes > 0 && (current.disk_bytes + file.disk_bytes) * DISK_FACTOR > disk_bytes;
            if is_full && (has_keys || !current.spans.is_empty()) {
                current
                    .spans
                    .extend(has_keys.then(|| span::new_span(rest.family(), rest.start.clone(), own.start.clone())));
                pieces.push(std::mem::take(&mut current));
                rest.start = own.start;
            }
            (current.bytes, current.disk_bytes) = (current.bytes + file.bytes, current.disk_bytes + file.disk_bytes);
        }
        current.spans.push(rest);
    }
    pieces.push(current);
    pieces
}

/// Returns all pieces, or the sample that starts at a cursor, and the cursor of the next one.
pub fn choose(mut pieces: Vec<Piece>, sample: Option<&Cursor>) -> (Vec<Piece>, Cursor) {
    let Some(cursor) = sample else {
        return (pieces, Cursor::default());
    };
    let first = pieces.partition_point(|piece| piece.start() <= *cursor).saturating_sub(1);
    // The pieces move as the data grows, so the first one may mostly repeat the previous sample.
    let count = pieces.len().div_ceil(SAMPLES_MAX as usize) + usize::from(pieces[first].start() < *cursor);
    let next = pieces.get(first + count).map(Piece::start).unwrap_or_default();
    pieces.truncate(first + count);
    (pieces.split_off(first), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(family: i32, start: &str, end: &str) -> Span {
        let [start, end] = [start, end].map(|key| Bytes::from(key.to_owned()));
        Span { family, start, end }
    }

    /// Each family has `count` files of one byte.
    fn pieces(count: usize, files_per_piece: u64) -> Vec<Piece> {
        let file = |family, number: usize| File {
            span: span(family, &format!("{number:03}"), &format!("{:03}", number + 1)),
            bytes: 1,
            disk_bytes: 1,
        };
        let files = (0..count).flat_map(|number| [file(1, number), file(0, number)]);
        cut(
            &[span(1, "", ""), span(0, "", "")],
            files.collect(),
            files_per_piece * DISK_FACTOR,
        )
    }

    #[test]
    fn pieces_cover_all_keys_and_fit_the_disk() {
        let found = Vec::from_iter(pieces(3, 2).into_iter().map(|piece| (piece.spans, piece.bytes)));
        let expected = [
            vec![span(0, "", "002")],
            vec![span(0, "002", ""), span(1, "", "001")],
            vec![span(1, "001", "")],
        ];
        assert_eq!(found, expected.map(|spans| (spans, 2)));
        assert_eq!(pieces(0, 1)[0].spans, [span(0, "", ""), span(1, "", "")]);
    }

    #[test]
    fn samples_reach_every_key_although_the_pieces_move() {
        let (mut cursor, mut covered, mut samples) = (Cursor::default(), Vec::new(), 0);
        while samples == 0 || cursor != Cursor::default() {
            let sample;
            (sample, cursor) = choose(pieces(300, 3 + samples % 3), Some(&cursor));
            covered.extend(sample.into_iter().flat_map(|piece| piece.spans));
            samples += 1;
        }
        assert!((2..=SAMPLES_MAX).contains(&samples), "{samples}");
        assert!(
            [0, 1]
                .iter()
                .all(|family| span::outside(&span(*family, "", ""), &covered).is_empty())
        );
    }
}
