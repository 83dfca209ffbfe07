//! `LCS`: the longest common subsequence of two strings.

use bytes::Bytes;

use super::args::{SYNTAX, integer, is};
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::value::Kind;

/// The cells of the table of lengths, which has one for each pair of positions.
const CELLS_MAX: u64 = 16 << 20;

pub fn lcs(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let values = [cx.get(&args[1])?, cx.get(&args[2])?];
    if values.iter().flatten().any(|value| value.kind != Kind::String) {
        return Err("ERR The specified keys must contain string values".into());
    }
    let (mut only_len, mut with_indexes, mut with_lens, mut len_min) = (false, false, false, 0);
    let mut options = args[3..].iter();
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "len") => only_len = true,
            _ if is(word, "idx") => with_indexes = true,
            _ if is(word, "withmatchlen") => with_lens = true,
            _ if is(word, "minmatchlen") => len_min = integer(options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX.into()),
        }
    }
    if only_len && with_indexes {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    if values.iter().flatten().map(|value| value.len + 1).product::<u64>() > CELLS_MAX {
        return Err(format!("ERR the strings are too long for LCS: the product of their lengths exceeds {CELLS_MAX}").into());
    }
    let [a, b] = values.map(|value| value.map_or(Ok(Bytes::new()), |value| value.string(cx)));
    let (a, b) = (a?, b?);
    let matches = matching_positions(&a, &b);
    if only_len {
        return Ok(Reply::count(matches.len()));
    }
    if !with_indexes {
        return Ok(Reply::Bulk(matches.iter().rev().map(|(at, _)| a[*at]).collect()));
    }
    let runs = matches.chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1));
    let describe = |run: &[(usize, usize)]| {
        let range = |last: usize| Reply::Array(vec![Reply::count(last + 1 - run.len()), Reply::count(last)]);
        let parts = [range(run[0].0), range(run[0].1)].into_iter();
        Reply::Array(parts.chain(with_lens.then(|| Reply::count(run.len()))).collect())
    };
    let runs = runs.filter(|run| run.len() as i64 >= len_min).map(describe).collect();
    Ok(Reply::Map(vec![
        (Reply::bulk("matches"), Reply::Array(runs)),
        (Reply::bulk("len"), Reply::count(matches.len())),
    ]))
}

/// Returns the positions in `a` and `b` of each byte of the subsequence, from last to first.
fn matching_positions(a: &[u8], b: &[u8]) -> Vec<(usize, usize)> {
    let cell = |i: usize, j: usize| i * (b.len() + 1) + j;
    let mut lens = vec![0u32; cell(a.len(), b.len()) + 1];
    for (i, a_byte) in a.iter().enumerate() {
        for (j, b_byte) in b.iter().enumerate() {
            let without = lens[cell(i, j + 1)].max(lens[cell(i + 1, j)]);
            lens[cell(i + 1, j + 1)] = if a_byte == b_byte { lens[cell(i, j)] + 1 } else { without };
        }
    }
    let (mut i, mut j, mut matches) = (a.len(), b.len(), Vec::new());
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            (i, j) = (i - 1, j - 1);
            matches.push((i, j));
        } else if lens[cell(i - 1, j)] > lens[cell(i, j - 1)] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    matches
}
