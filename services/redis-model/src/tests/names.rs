//! A range of names has exactly the members whose names are in it, also where Redis leaves the result open.

use super::*;
use crate::layout::FOLD_BYTES;

#[tokio::test]
async fn a_range_of_names_ignores_the_scores() {
    let scores: [fn(usize) -> usize; 4] = [|_| 7, |n| n, |n| 1000 - n, |n| n * 37 % 11];
    // The members of the larger set have their own records.
    for (score, len) in scores.into_iter().flat_map(|score| [(score, 30), (score, 200)]) {
        let proxy = open_quiet(&Memory::default());
        proxy
            .run(&format!("zadd z {}", words(0..len, |n| format!("{} m{n:03}", score(n)))))
            .await;
        let mut within = Vec::from_iter(11..=20);
        within.sort_by_key(|n| (score(*n), *n));
        let list = |numbers: &[usize]| format!("[{}]", words(0..numbers.len(), |at| format!("m{:03}", numbers[at])));
        let replies = proxy.pipeline(&[
            "zrangebylex z (m010 [m020",
            "zrevrangebylex z (m021 [m011 limit 1 2",
            "zlexcount z (m010 [m020",
            "zremrangebylex z (m010 [m020",
            "zlexcount z - [m020",
            "zlexcount z (m010 +",
        ]);
        let counts = [10, 10, 11, len - 21].map(|count| count.to_string());
        assert_eq!(
            replies.await,
            [&[list(&within), list(&[within[8], within[7]])][..], &counts].concat()
        );
    }
}

#[tokio::test]
async fn a_range_of_names_compares_long_names_whole() {
    let (proxy, start) = (open_quiet(&Memory::default()), "m".repeat(FOLD_BYTES));
    proxy
        .run(&format!("zadd z {}", words(10..30, |n| format!("0 {start}{n}"))))
        .await;
    assert_eq!(proxy.run(&format!("zremrangebylex z [{start}20 +")).await, "10");
    let scores = proxy
        .run(&format!("zmscore z {}", words(10..20, |n| format!("{start}{n}"))))
        .await;
    assert_eq!(scores, format!("[{}]", ["0"; 10].join(" ")));
}
