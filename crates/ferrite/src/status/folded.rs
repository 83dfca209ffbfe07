//! Profiles as folded stacks: one line per stack, with its frames from the root, separated by `;`, and then its weight.

use std::collections::BTreeMap;

/// The weights are samples.
pub fn cpu(report: &pprof::Report) -> String {
    let stacks = report.data.iter().map(|(stack, samples)| {
        let names = stack.frames.iter().flatten().map(|symbol| symbol.name());
        line(names.chain([stack.thread_name_or_id()]).collect(), *samples as f64)
    });
    stacks.collect()
}

/// Converts a jemalloc dump of this process. The weights are bytes.
pub fn heap(dump: &str) -> String {
    let mut known = BTreeMap::new();
    let stacks = heap_stacks(dump).into_iter().map(|(addresses, bytes)| {
        let names = addresses
            .into_iter()
            .flat_map(|address| known.entry(address).or_insert_with(|| resolve(address)).clone());
        let mut names: Vec<String> = names.collect();
        // Every stack ends in the allocator's sampling code.
        names.drain(..names.iter().rposition(|name| name.starts_with("_rjem_")).unwrap_or(0));
        line(names, bytes)
    });
    stacks.collect()
}

/// `names` start at the leaf.
fn line(names: Vec<String>, weight: f64) -> String {
    // Array types contain the separator.
    let names: Vec<_> = names.iter().rev().map(|name| name.replace(';', ",")).collect();
    format!("{} {weight:.0}\n", names.join(";"))
}

/// The functions at an address, with inlined ones first.
fn resolve(address: usize) -> Vec<String> {
    let mut names = Vec::new();
    backtrace::resolve(address as *mut _, |symbol| {
        names.extend(symbol.name().map(|name| format!("{name:#}")))
    });
    names
}

/// Parses the `heap_v2` format into stacks of addresses and their estimated bytes.
fn heap_stacks(dump: &str) -> Vec<(Vec<usize>, f64)> {
    let interval = dump
        .lines()
        .next()
        .and_then(|line| line.strip_prefix("heap_v2/")?.parse::<f64>().ok());
    let stack = |(frames, totals): (&str, &str)| {
        let addresses = frames.strip_prefix("@ ")?.split(' ');
        let addresses = addresses.filter_map(|address| usize::from_str_radix(address.strip_prefix("0x")?, 16).ok());
        let mut numbers = totals.split([' ', ':']).filter_map(|word| word.parse::<f64>().ok());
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
        let dump = "heap_v2/1000\n  t*: 2: 90002 [0: 0]\n@ 0x1 0xa\n  t*: 1: 2 [0: 0]\n  t3: 1: 2 [0: 0]\n\
            @ 0x2\n  t*: 0: 0 [0: 0]\n@ 0x3\n  t*: 1: 90000 [0: 0]\n\nMAPPED_LIBRARIES:\n";
        let stacks: Vec<_> = heap_stacks(dump)
            .into_iter()
            .map(|(stack, bytes)| (stack, bytes.round()))
            .collect();
        assert_eq!(stacks, [(vec![1, 10], 1001.0), (vec![3], 90_000.0)]);
    }
}
