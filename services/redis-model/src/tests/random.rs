//! The distribution of random members. Each bound is at least seven standard deviations from its mean.

use std::collections::BTreeSet;

use super::*;

/// Returns the numbers in a reply.
fn numbers(reply: &str) -> Vec<usize> {
    let words = reply.trim_matches(['[', ']']).split(' ');
    words.map(|word| word.parse().expect("is a member")).collect()
}

/// Applies a chi-squared test to the counts of outcomes that should be equally likely.
fn assert_uniform(counts: &[u32], what: &str) {
    let outcomes = counts.len() as f64;
    let mean = f64::from(counts.iter().sum::<u32>()) / outcomes;
    let statistic: f64 = counts.iter().map(|count| (f64::from(*count) - mean).powi(2) / mean).sum();
    assert!(
        statistic < outcomes + 9.0 * (2.0 * outcomes).sqrt(),
        "{what}: {statistic} for {outcomes} outcomes"
    );
}

#[tokio::test]
async fn every_pair_of_cards_is_dealt_equally_often() {
    let proxy = open(&Memory::default());
    proxy.run(&format!("sadd new {}", words(0..52, |n| n.to_string()))).await;
    let replies = proxy.pipeline(&["copy new deck replace", "spop deck 5"].repeat(1500)).await;
    let (mut pairs, mut first) = (vec![0; 52 * 51 / 2], [0; 52]);
    for hand in replies.iter().skip(1).step_by(2).map(|reply| numbers(reply)) {
        first[hand[0]] += 1;
        for high in &hand {
            hand.iter()
                .filter(|low| *low < high)
                .for_each(|low| pairs[high * (high - 1) / 2 + low] += 1);
        }
    }
    assert_uniform(&pairs, "pairs");
    assert_uniform(&first, "first cards");
}

#[tokio::test]
async fn draws_from_large_collections_are_uniform_and_independent() {
    const LEN: usize = 1600;
    let proxy = open(&Memory::default());
    let (singles, pairs) = (words(0..LEN, |n| n.to_string()), words(0..LEN, |n| format!("{n} {n}")));
    proxy
        .pipeline(&[
            format!("sadd s {singles}"),
            format!("hset h {pairs}"),
            format!("zadd z {pairs}"),
        ])
        .await;
    let mut position = vec![0; LEN];
    for (index, member) in numbers(&proxy.run("smembers s").await).into_iter().enumerate() {
        position[member] = index;
    }
    let mut members = vec![0; LEN];
    for (draw, count, times) in [
        ("srandmember s", 2, 2000),
        ("hrandfield h", -2, 2000),
        ("zrandmember z", 2, 2000),
        ("srandmember s", 200, 10),
        ("srandmember s", -200_i32, 10),
    ] {
        // Two members of a reply are in any two eighths of the collection.
        let mut eighths = [0; 64];
        for reply in proxy.pipeline(&vec![format!("{draw} {count}"); times]).await {
            let drawn = numbers(&reply);
            assert_eq!(drawn.len(), count.unsigned_abs() as usize);
            assert!(count < 0 || BTreeSet::from_iter(&drawn).len() == drawn.len(), "{reply}");
            drawn.iter().for_each(|member| members[*member] += 1);
            for pair in drawn.chunks(2) {
                eighths[position[pair[0]] * 8 / LEN * 8 + position[pair[1]] * 8 / LEN] += 1;
            }
        }
        assert_uniform(&eighths, draw);
    }
    assert_uniform(&members, "members");
}
