//! The samples of a CPU or heap profile as weighted stacks of symbols, and their folded form.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frame {
    pub function: String,
    /// Empty if the binary has no line tables.
    pub file: String,
    pub line: u32,
}

pub struct Stack {
    /// From the leaf to the root.
    pub frames: Vec<Frame>,
    pub weight: f64,
}

/// Which allocations of a heap profile count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Allocations {
    Live,
    All,
}

/// The weights are samples. The root of each stack is the name of its thread.
pub fn cpu(report: &pprof::Report) -> Vec<Stack> {
    let frame = |symbol: &pprof::Symbol| Frame {
        function: symbol.name(),
        file: symbol
            .filename
            .as_deref()
            .map_or_else(String::new, |file| file.display().to_string()),
        line: symbol.lineno(),
    };
    let stacks = report.data.iter().map(|(stack, samples)| {
        let thread = Frame {
            function: stack.thread_name_or_id(),
            ..Frame::default()
        };
        Stack {
            frames: stack.frames.iter().flatten().map(frame).chain([thread]).collect(),
            weight: *samples as f64,
        }
    });
    stacks.collect()
}

/// Converts a jemalloc dump of this process. The weights are bytes.
pub fn heap(dump: &[u8], allocations: Allocations) -> Vec<Stack> {
    let mut known = BTreeMap::new();
    let stack = |(addresses, weight): (Vec<usize>, f64)| {
        let frames = addresses
            .into_iter()
            .flat_map(|address| known.entry(address).or_insert_with(|| resolve(address)).clone());
        let mut frames: Vec<Frame> = frames.collect();
        // Every stack ends in the allocator's sampling code.
        let allocator = frames.iter().rposition(|frame| frame.function.starts_with("_rjem_"));
        frames.drain(..allocator.unwrap_or(0));
        Stack { frames, weight }
    };
    let samples = heap_samples(&String::from_utf8_lossy(dump), allocations);
    samples.into_iter().map(stack).collect()
}

/// Returns one line per stack, with its frames from the root, separated by `;`, and then its weight.
pub fn folded(stacks: &[Stack]) -> String {
    let line = |Stack { frames, weight }: &Stack| {
        // Array types contain the separator.
        let names: Vec<_> = frames.iter().rev().map(|frame| frame.function.replace(';', ",")).collect();
        format!("{} {weight:.0}\n", names.join(";"))
    };
    stacks.iter().map(line).collect()
}

/// The functions at an address, with inlined ones first.
fn resolve(address: usize) -> Vec<Frame> {
    let mut frames = Vec::new();
    backtrace::resolve(address as *mut _, |symbol| {
        frames.extend(symbol.name().map(|name| Frame {
            function: format!("{name:#}"),
            file: symbol.filename().map_or_else(String::new, |file| file.display().to_string()),
            line: symbol.lineno().unwrap_or(0),
        }))
    });
    frames
}

/// Parses the `heap_v2` format into stacks of addresses and their estimated bytes. The line after a stack has the number and the
/// size of its live objects, and then those of all its objects.
fn heap_samples(dump: &str, allocations: Allocations) -> Vec<(Vec<usize>, f64)> {
    let interval = dump
        .lines()
        .next()
        .and_then(|line| line.strip_prefix("heap_v2/")?.parse::<f64>().ok());
    let skipped = if allocations == Allocations::All { 2 } else { 0 };
    let stack = |(frames, totals): (&str, &str)| {
        let addresses = frames.strip_prefix("@ ")?.split(' ');
        let addresses = addresses.filter_map(|address| usize::from_str_radix(address.strip_prefix("0x")?, 16).ok());
        let numbers = totals.split([' ', ':', '[', ']']).filter_map(|word| word.parse::<f64>().ok());
        let mut numbers = numbers.skip(skipped);
        let (objects, bytes) = (numbers.next()?, numbers.next().filter(|bytes| *bytes > 0.0)?);
        let sampling_probability = 1.0 - (-bytes / objects / interval?).exp();
        Some((addresses.collect(), bytes / sampling_probability))
    };
    dump.lines().zip(dump.lines().skip(1)).filter_map(stack).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heap_samples_are_scaled_by_their_probability() {
        let dump = "heap_v2/1000\n  t*: 2: 90002 [0: 0]\n@ 0x1 0xa\n  t*: 1: 2 [2: 4]\n  t3: 1: 2 [2: 4]\n\
            @ 0x2\n  t*: 0: 0 [1: 50000]\n@ 0x3\n  t*: 1: 90000 [1: 90000]\n\nMAPPED_LIBRARIES:\n";
        let samples = |allocations| -> Vec<_> {
            let samples = heap_samples(dump, allocations).into_iter();
            samples.map(|(stack, bytes)| (stack, bytes.round())).collect()
        };
        assert_eq!(samples(Allocations::Live), [(vec![1, 10], 1001.0), (vec![3], 90_000.0)]);
        assert_eq!(
            samples(Allocations::All),
            [(vec![1, 10], 2002.0), (vec![2], 50_000.0), (vec![3], 90_000.0)]
        );
    }
}
