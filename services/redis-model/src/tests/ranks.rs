//! The rank index of large sorted sets, compared with a sorted list, and what it costs.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::layout::Layout;
use crate::value::Head;

/// The expected content of the key `z`: the score of each member.
#[derive(Default)]
struct Expected(BTreeMap<String, usize>);

impl Expected {
    /// Sets the scores of some members, and returns the command that does the same.
    fn add(&mut self, members: std::ops::Range<usize>, mut score: impl FnMut(usize) -> usize) -> String {
        let mut line = "zadd z".to_owned();
        for n in members {
            let score = score(n);
            self.0.insert(format!("m{n}"), score);
            line += &format!(" {score} m{n}");
        }
        line
    }

    fn remove_scores(&mut self, min: usize, max: usize) -> String {
        self.0.retain(|_, score| !(min..=max).contains(&*score));
        format!("zremrangebyscore z {min} {max}")
    }

    /// Returns random queries, each with its reply.
    fn queries(&self, random: &mut SmallRng) -> Vec<(String, String)> {
        let mut sorted: Vec<(usize, &str)> = self.0.iter().map(|(member, score)| (*score, member.as_str())).collect();
        sorted.sort_unstable();
        let page = |members: &[(usize, &str)], is_reversed: bool, offset: usize| {
            let mut names: Vec<&str> = members.iter().map(|(_, member)| *member).collect();
            if is_reversed {
                names.reverse();
            }
            format!("[{}]", names.into_iter().skip(offset).take(3).collect::<Vec<_>>().join(" "))
        };
        let [a, b, offset] = [(); 3].map(|()| random.random_range(0..sorted.len()));
        let (member, min, max) = (sorted[a].1, sorted[a.min(b)].0, sorted[a.max(b)].0);
        let within =
            &sorted[sorted.partition_point(|(score, _)| *score < min)..sorted.partition_point(|(score, _)| *score <= max)];
        let offset = offset / 3;
        vec![
            (format!("zrank z {member}"), a.to_string()),
            (format!("zrevrank z {member}"), (sorted.len() - 1 - a).to_string()),
            (format!("zcount z {min} {max}"), within.len().to_string()),
            (format!("zrange z {b} {}", b + 2), page(&sorted, false, b)),
            (format!("zrevrange z {b} {}", b + 2), page(&sorted, true, b)),
            (
                format!("zrangebyscore z {min} {max} limit {offset} 3"),
                page(within, false, offset),
            ),
            (
                format!("zrevrangebyscore z {max} {min} limit {offset} 3"),
                page(within, true, offset),
            ),
        ]
    }

    /// Runs `write` in one transaction with some queries, and checks their replies.
    async fn check_after(&self, proxy: &Handle, write: &str, random: &mut SmallRng) {
        let (queries, replies): (Vec<String>, Vec<String>) = self.queries(random).into_iter().unzip();
        let found = proxy.pipeline(&[&[write.to_owned()][..], &queries[..]].concat()).await;
        assert_eq!(found[1..], replies[..], "{queries:?} after {write:.60}");
    }

    /// Checks some queries, and returns the most records that one of them passed.
    async fn cost(&self, memory: &Memory, proxy: &Handle, random: &mut SmallRng) -> u64 {
        let mut most: u64 = 0;
        for (query, reply) in (0..3).flat_map(|_| self.queries(random)).collect::<Vec<_>>() {
            let before = memory.state().records_visited;
            assert_eq!(proxy.run(&query).await, reply, "{query}");
            most = most.max(memory.state().records_visited - before);
        }
        most
    }
}

/// Runs a write as release 0.3.0 did, which kept the numbers in the head and the nodes as they were.
async fn write_without_index(memory: &Memory, proxy: &Handle, line: &str) {
    let (layout, before) = (Layout::new(PREFIX.into()), memory.state().records.clone());
    proxy.run(line).await;
    let latest = |versions: &[(u64, Option<Bytes>)]| versions.last().and_then(|(_, record)| Head::decode(record.clone()?));
    for (key, versions) in &mut memory.state().records {
        if *key == layout.head(0, b"z") {
            let mut value = latest(versions).expect("the key exists").value;
            value.numbers = before
                .get(key)
                .and_then(|old| latest(old))
                .map_or([0; 5], |old| old.value.numbers);
            versions.last_mut().expect("has a version").1 = Some(value.encode(b"z", 0));
        } else if layout.collection_of(key).is_some() && layout.parse_element(key).starts_with(b"b") {
            *versions = before.get(key).cloned().unwrap_or_default();
        }
    }
}

#[tokio::test]
async fn ranks_stay_exact_while_a_set_grows_changes_and_shrinks() {
    let (memory, mut expected, mut random) = (Memory::default(), Expected::default(), SmallRng::seed_from_u64(1));
    let proxy = open_quiet(&memory);
    for first in (0..12_000).step_by(1500) {
        let write = expected.add(first..first + 1500, |_| random.random_range(0..5000));
        expected.check_after(&proxy, &write, &mut random).await;
    }
    assert!(expected.cost(&memory, &proxy, &mut random).await < 1000);
    for round in 0..20 {
        let first = random.random_range(0..12_000);
        let write = match round % 4 {
            0 => expected.add(first..first + 400, |_| 7),
            1 => expected.add(first..first + 40, |_| random.random_range(0..6000)),
            2 => expected.remove_scores(first / 3, first / 3 + 200),
            _ => "expire z 100000".to_owned(),
        };
        expected.check_after(&proxy, &write, &mut random).await;
    }
    proxy.pipeline(&["copy z copy", "rename copy z"]).await;
    assert!(expected.cost(&memory, &proxy, &mut random).await < 1000);
    for max in (500..5000).step_by(500) {
        let write = expected.remove_scores(0, max);
        expected.check_after(&proxy, &write, &mut random).await;
    }
    expected.cost(&memory, &proxy, &mut random).await;
}

#[tokio::test]
async fn a_set_with_a_stale_index_has_exact_ranks_and_gets_a_new_one() {
    let (memory, mut expected, mut random) = (Memory::default(), Expected::default(), SmallRng::seed_from_u64(2));
    let proxy = open_quiet(&memory);
    for members in [0..6000, 6000..6100] {
        write_without_index(&memory, &proxy, &expected.add(members, |n| n % 1000)).await;
        expected.cost(&memory, &proxy, &mut random).await;
        for _ in 0..5 {
            expected.check_after(&proxy, "expire z 100000", &mut random).await;
        }
        proxy.run("persist z").await;
        assert!(expected.cost(&memory, &proxy, &mut random).await < 1000);
    }
}

#[tokio::test]
async fn score_changes_do_not_slow_down_a_leaderboard() {
    let (memory, mut expected) = (Memory::default(), Expected::default());
    let proxy = open_quiet(&memory);
    proxy.run(&expected.add(0..5000, |n| 1000 * n)).await;
    for round in 1..=60 {
        proxy.run(&expected.add(4900..5000, |n| 1000 * n + round)).await;
    }
    let before = memory.state().records_visited;
    let best = format!("[{}]", words(0..100, |n| format!("m{}", 4999 - n)));
    assert_eq!(proxy.run("zrevrange z 0 99").await, best);
    assert_eq!(proxy.run("zrevrank z m4909").await, "90");
    let visited = memory.state().records_visited - before;
    assert!(visited < 200, "passed {visited} records");
}

#[tokio::test]
async fn pages_stay_exact_while_they_split_merge_and_are_displaced() {
    let (memory, mut expected, mut random) = (Memory::default(), Expected::default(), SmallRng::seed_from_u64(3));
    let proxy = open_quiet(&memory);
    proxy.run(&expected.add(0..3000, |n| n)).await;
    for round in 0..40 {
        let (first, score) = (random.random_range(0..2500), random.random_range(0..3000));
        let write = match round % 8 {
            0 => expected.remove_scores(score, score + 600),
            1 => expected.add(first..first + 40 * round, |_| score),
            2 => {
                let long = "m".repeat(150 * round);
                expected.0.insert(long.clone(), score);
                format!("zadd z {score} {long}")
            }
            _ => expected.add(first..first + 400, |_| random.random_range(0..3000)),
        };
        expected.check_after(&proxy, &write, &mut random).await;
    }
    let layout = Layout::new(PREFIX.into());
    let is_last_slot = |key: &Bytes| layout.collection_of(key).is_some() && layout.parse_element(key) == "a\x07";
    assert!(
        memory.state().records.keys().any(is_last_slot),
        "the directory was never full"
    );
    let mut sorted: Vec<_> = expected.0.iter().map(|(member, score)| (score, member)).collect();
    sorted.sort_unstable();
    let all = words(0..sorted.len(), |rank| format!("{} {}", sorted[rank].1, sorted[rank].0));
    assert!(proxy.run("zrange z 0 -1 withscores").await == format!("[{all}]"));
}

#[tokio::test]
async fn removing_every_member_frees_the_nodes() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    proxy.run(&Expected::default().add(0..2000, |n| n)).await;
    proxy.run("zpopmin z 2000").await;
    proxy.sweep().await;
    assert_eq!(memory.tags(), "");
}

#[tokio::test]
async fn the_index_has_the_bytes_of_release_0_4_0() {
    // Eight buckets of 128 members, each with its lower bound, its count and no node.
    const ROOT: &[u8] = b"\x01s\x80\x01\0\x03s\xc0\x60\x80\x01\0\x03s\xc0\x70\x80\x01\0\x03s\xc0\x78\x80\x01\0\
        \x03s\xc0\x80\x80\x01\0\x03s\xc0\x84\x80\x01\0\x03s\xc0\x88\x80\x01\0\x03s\xc0\x8c\x80\x01\0";
    let (memory, layout) = (Memory::default(), Layout::new(PREFIX.into()));
    let proxy = open_quiet(&memory);
    proxy.run(&Expected::default().add(0..1024, |n| n)).await;
    assert_eq!(proxy.run("zrank z m700").await, "700");

    let records = memory.state().records.clone();
    let latest = |key: &Bytes| records[key].last().and_then(|(_, record)| record.clone()).expect("exists");
    let is_root = |key: &&Bytes| layout.collection_of(key).is_some() && layout.parse_element(key)[..] == *b"b\0\0\0\0\0\0\0\0";
    assert_eq!(latest(records.keys().find(is_root).expect("the set has an index")), ROOT);
    let value = Head::decode(latest(&layout.head(0, b"z"))).expect("a head").value;
    let [time, counter, rest @ ..] = value.numbers;
    assert_eq!([&time.to_be_bytes()[..], &counter.to_be_bytes()[4..]].concat(), value.stamp.0);
    assert_eq!(rest, [1, 0, 0]);
}

#[tokio::test]
async fn pages_have_the_bytes_of_release_0_5_0() {
    // One page, from after m55 up to m185, in slot 0 and with the weight 1.
    const DIRECTORY: &[u8] = b"\x0ds\xc0\x4b\x80\0\0\0\0\0m55\0\x0ds\xc0\x67\x20\0\0\0\0\0m185\0\x01";
    let (memory, layout) = (Memory::default(), Layout::new(PREFIX.into()));
    let proxy = open_quiet(&memory);
    proxy.run(&Expected::default().add(0..2048, |n| n)).await;
    // The hash of this entry makes its tombstone a sample.
    assert_eq!(proxy.run("zrem z m120").await, "1");

    let records = memory.state().records.clone();
    let latest = |key: &Bytes| records[key].last().and_then(|(_, record)| record.clone()).expect("exists");
    let element = |subkey: &str| {
        let has_subkey = |key: &&Bytes| layout.collection_of(key).is_some() && layout.parse_element(key) == subkey;
        latest(records.keys().find(has_subkey).expect("the set has a page"))
    };
    assert_eq!(element("a"), DIRECTORY);
    let page = element("a\0");
    assert!(page.starts_with(b"\x0cs\xc0\x4c\0\0\0\0\0\0m56\x0cs") && page.ends_with(b"\x0ds\xc0\x67\0\0\0\0\0\0m184"));
    let value = Head::decode(latest(&layout.head(0, b"z"))).expect("a head").value;
    assert_eq!(value.numbers[4], 1);
}
