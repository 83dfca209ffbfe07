//! Divides the sorting of a log into tasks. It is pure, and ignores the number of stores, so that a restore can resume after that
//! has changed. Sizes are [weights](weight).

use backup::sort::{Filter, weight};
use backup::{Location, span};
use proto::ferrite_backup::{DataFile, Piece, Replacement, SortRequest, SortResponse, Span};

/// Even a small log uses three stores. It then gets more tasks of `TASK_BYTES`, up to `TASKS`, and then larger ones.
const TASKS_MIN: u64 = 3;
const TASK_BYTES: u64 = 64 << 20;
const TASKS: u64 = 256;
/// A task must finish within the timeout of a call.
const TASK_BYTES_MAX: u64 = 2 << 30;
const FILES_PER_TASK_MAX: usize = 4096;
/// Two pieces must fit into one request.
const PIECE_BYTES_MAX: u64 = 8 << 20;
/// A piece of a small log spans about this many regions, so that there are enough pieces to restore in parallel.
const REGIONS_PER_PIECE: u64 = 16;

#[derive(Clone, Copy)]
pub struct Sizes {
    task_bytes: u64,
    /// Of a piece of the first step. Each run can put one too many into a range, so a task has at most about twice its share.
    sample_bytes: u64,
    pub piece_bytes: u64,
}

impl Sizes {
    pub fn new(total: u64, base_files: u64) -> Sizes {
        let task_bytes = (total / TASKS_MIN)
            .min(TASK_BYTES)
            .max(total / TASKS)
            .clamp(1, TASK_BYTES_MAX);
        Sizes {
            task_bytes,
            sample_bytes: task_bytes / (total / task_bytes).clamp(1, TASKS),
            piece_bytes: (total / (base_files / REGIONS_PER_PIECE).max(1)).min(PIECE_BYTES_MAX),
        }
    }
}

/// Returns the tasks of the first step. They keep the order of the files.
pub fn by_files(
    location: &Location,
    files: impl Iterator<Item = DataFile>,
    filter: &Filter,
    sizes: Sizes,
) -> impl Iterator<Item = SortRequest> {
    let mut files = files.peekable();
    std::iter::from_fn(move || {
        files.peek()?;
        let (mut task, mut bytes) = (request(filter, filter.span.clone(), sizes.sample_bytes), 0);
        task.storage = location.to_wire();
        while let Some(file) = files.next_if(|_| bytes < sizes.task_bytes && task.files.len() < FILES_PER_TASK_MAX) {
            bytes += weight(&file);
            task.stored_bytes += file.size;
            task.files.push(file);
        }
        Some(task)
    })
}

/// Returns the tasks of the second step in key order, each with the ascending indexes of the `runs` that it must read.
pub fn by_keys(runs: &[SortResponse], filter: &Filter, sizes: Sizes) -> Vec<(SortRequest, Vec<usize>)> {
    let pieces = runs.iter().flat_map(|run| &run.pieces);
    let mut samples = Vec::from_iter(pieces.filter_map(|piece| Some((&piece.span.as_ref()?.start, piece.file.as_ref()?))));
    samples.sort_by_key(|(start, _)| *start);
    let (mut tasks, mut samples) = (Vec::new(), samples.into_iter().peekable());
    while let Some(&(start, _)) = samples.peek() {
        let (mut bytes, mut stored_bytes) = (0, 0);
        while let Some((_, file)) = samples.next_if(|(next, _)| bytes < sizes.task_bytes || *next == start) {
            bytes += weight(file);
            stored_bytes += file.size;
        }
        let end = samples.peek().map_or(&filter.span.end, |(next, _)| *next);
        let range = span::new_span(filter.span.family(), start.clone(), end.clone());
        let has_keys = |index: &usize| !overlapping(&runs[*index].pieces, |piece: &Piece| &piece.span, &range).is_empty();
        let inputs = Vec::from_iter((0..runs.len()).filter(has_keys));
        let replaced = overlapping(&filter.replaced, |each: &Replacement| &each.span, &range).to_vec();
        tasks.push((
            SortRequest {
                replaced,
                stored_bytes,
                ..request(filter, range, sizes.piece_bytes)
            },
            inputs,
        ));
    }
    tasks
}

fn request(filter: &Filter, span: Span, piece_bytes: u64) -> SortRequest {
    SortRequest {
        span: Some(span),
        after_ts: filter.after_ts,
        until_ts: filter.until_ts,
        piece_bytes,
        ..SortRequest::default()
    }
}

/// The spans of `items` are disjoint, and ascend.
fn overlapping<'a, T>(items: &'a [T], span_of: fn(&T) -> &Option<Span>, range: &Span) -> &'a [T] {
    let first = items.partition_point(|item| {
        span_of(item)
            .as_ref()
            .is_some_and(|own| !span::is_before(&range.start, &own.end))
    });
    let rest = &items[first..];
    &rest[..rest.partition_point(|item| {
        span_of(item)
            .as_ref()
            .is_some_and(|own| span::is_before(&own.start, &range.end))
    })]
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::Family;

    use super::*;

    fn range(text: &'static str) -> Option<Span> {
        let (start, end) = text.split_once('-')?;
        Some(span::new_span(Family::Txn, start.into(), end.into()))
    }

    fn file(bytes: u64) -> DataFile {
        DataFile {
            bytes,
            ..DataFile::default()
        }
    }

    #[test]
    fn tasks_first_grow_in_number_and_then_in_size() {
        let location = Location::parse("/log").unwrap();
        for (count, bytes, expected) in [
            (0, 0, 0),
            (9, 100, 3),
            (32, 32 << 20, 16),
            (4096, 32 << 20, 256),
            (32_768, 32 << 20, 512),
            (20_000, 1, 5),
        ] {
            let (mut files, filter) = (super::super::FileList::default(), Filter::default());
            vec![file(bytes); count].chunks(7).for_each(|some| files.append(some));
            let tasks = Vec::from_iter(by_files(&location, files.decode(), &filter, Sizes::new(files.weight, 1)));
            assert_eq!(
                (tasks.len(), tasks.iter().map(|task| task.files.len()).sum::<usize>()),
                (expected, count)
            );
        }
    }

    #[test]
    fn a_range_gets_only_the_runs_and_replacements_that_overlap_it() {
        let piece = |text| Piece {
            span: range(text),
            file: Some(file(10)),
            ..Piece::default()
        };
        let runs = ["-b f-g", "-d", "-a c-f x-y", ""].map(|texts| SortResponse {
            pieces: texts.split_whitespace().map(piece).collect(),
            ..SortResponse::default()
        });
        let replaced = ["a-c", "w-"].map(|text| Replacement {
            span: range(text),
            ..Replacement::default()
        });
        let filter = Filter {
            replaced: replaced.to_vec(),
            ..Filter::default()
        };
        let tasks = by_keys(&runs, &filter, Sizes::new(60, 1)).into_iter();
        let expected = [("-c", vec![0, 1, 2], 0), ("c-x", vec![0, 1, 2], 1), ("x-", vec![2], 1)];
        assert_eq!(
            Vec::from_iter(tasks.map(|(task, inputs)| (task.span, inputs, task.replaced))),
            expected.map(|(text, inputs, index)| (range(text), inputs, vec![replaced[index].clone()]))
        );
    }
}
