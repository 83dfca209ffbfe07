//! Tests the raw client against the fake cluster, including region changes and failures.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::{Api, ClientOptions, Error, Hint, KeyRange, Keyspace, Pair, PdError, RawClient, RequestOutcome, ScanOptions, Swap};
use futures::TryStreamExt;

use crate::fake;
use crate::fake::Fake;

const KEYSPACE: u32 = 5;

/// Returns the options for batched and unary requests in API V1 and V2.
fn setups() -> [ClientOptions; 4] {
    let v2 = Api::V2(Keyspace::Id(KEYSPACE));
    let setup = |api: &Api, batch_commands| ClientOptions {
        api: api.clone(),
        batch_commands,
        ..Default::default()
    };
    [
        setup(&Api::V1, true),
        setup(&Api::V1, false),
        setup(&v2, true),
        setup(&v2, false),
    ]
}

async fn start(options: ClientOptions) -> (Arc<Fake>, RawClient) {
    let fake = Fake::start(options.api != Api::V1).await;
    let client = RawClient::connect(&[fake.endpoint()], options).await.expect("connect");
    (fake, client)
}

#[tokio::test(crate = "crate::virtual_time")]
async fn metrics_count_requests() {
    for options in setups() {
        let (fake, client) = start(options.clone()).await;
        for number in 0..10 {
            client.put(key(number), "v").await.expect("put");
        }
        fake.split(&wire(&options, &key(5)), 2);
        client.get(key(7)).await.expect("get");
        let metrics = client.metrics();
        let of = |name: &str, outcome| metrics.command(name).map_or(0, |one| one.count(outcome));
        assert_eq!(of("raw_put", RequestOutcome::Ok), 10);
        assert_eq!(of("raw_get", RequestOutcome::Ok), 1);
        assert!(of("raw_get", RequestOutcome::Region) > 0, "the region was split: {metrics}");
        assert!(metrics.retries.iter().any(|(_, count)| *count > 0), "{metrics}");
        assert!(
            of("pd", RequestOutcome::Ok) > 0 && metrics.region_misses > 0 && metrics.region_hits >= 9,
            "{metrics}"
        );
        assert_eq!(metrics.in_flight, 0);
        assert!(
            metrics
                .to_string()
                .contains("ferrite_client_request_seconds_count{command=\"raw_put\"} 10\n")
        );
    }
}

/// A key as the stores keep it.
fn wire(options: &ClientOptions, key: &str) -> Vec<u8> {
    match options.api {
        Api::V1 => key.into(),
        Api::V2(_) => [b"r\0\0\x05", key.as_bytes()].concat(),
    }
}

fn key(number: usize) -> String {
    format!("k{number:04}")
}

/// A client on 3000 pairs in 4 regions, led by different stores.
async fn filled(options: ClientOptions) -> (Arc<Fake>, RawClient) {
    let (fake, client) = start(options.clone()).await;
    for (number, store) in [(1000, 2), (1500, 3), (2000, 1)] {
        fake.split(&wire(&options, &key(number)), store);
    }
    client
        .batch_put((0..3000).map(|n| (key(n), format!("v{n}"))))
        .await
        .expect("batch put");
    (fake, client)
}

async fn collect(client: &RawClient, range: impl Into<KeyRange>, options: ScanOptions) -> Vec<Pair> {
    client.scan(range, options).try_collect().await.expect("scan")
}

fn numbers(pairs: &[Pair]) -> Vec<usize> {
    pairs
        .iter()
        .map(|(key, _)| String::from_utf8_lossy(&key[1..]).parse().expect("a number"))
        .collect()
}

#[tokio::test(crate = "crate::virtual_time")]
async fn single_keys() {
    for options in setups() {
        let (fake, client) = start(options.clone()).await;
        assert_eq!(client.get("a").await.expect("get"), None);
        client.put("a", "1").await.expect("put");
        client.put("a", "2").await.expect("put");
        client.put("empty", "").await.expect("put");
        assert_eq!(client.get("a").await.expect("get"), Some("2".into()));
        assert_eq!(
            client.get("empty").await.expect("get"),
            Some(Bytes::new()),
            "an empty value is a value"
        );
        assert!(fake.pairs().contains_key(&wire(&options, "a")[..]));
        client.delete("a").await.expect("delete");
        client.delete("a").await.expect("delete what is not there");
        assert_eq!(client.get("a").await.expect("get"), None);
        assert_eq!(fake.batches.load(Ordering::SeqCst) > 0, options.batch_commands);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn batches_over_regions() {
    for options in setups() {
        let (fake, client) = filled(options).await;
        assert_eq!(fake.pairs().len(), 3000);
        let expected: Vec<String> = [2999, 5, 1500, 1499, 5].map(key).to_vec();
        let found = client
            .batch_get(expected.into_iter().chain(["missing".to_string()]))
            .await
            .expect("batch get");
        assert_eq!(numbers(&found), [5, 1499, 1500, 2999]);
        assert_eq!(found[3].1, "v2999");
        client.batch_delete((0..2990).map(key)).await.expect("batch delete");
        assert_eq!(fake.pairs().len(), 10);
    }
}

/// The batch is split into concurrent requests, and the fake serves the last one first.
#[tokio::test(crate = "crate::virtual_time")]
async fn last_value_of_a_duplicate_key_wins() {
    for options in setups() {
        let (_fake, client) = start(options).await;
        let older = (0..1024).map(|n| (key(n), "older"));
        client.batch_put(older.chain([(key(1023), "last")])).await.expect("batch put");
        assert_eq!(client.get(key(1023)).await.expect("get"), Some("last".into()));
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_reverse_scan_ends_with_the_empty_key() {
    for options in setups() {
        let (_fake, client) = start(options).await;
        // Exactly one full first page.
        let keys = (1..256).map(key).chain([String::new()]);
        client.batch_put(keys.map(|key| (key, "v"))).await.expect("batch put");
        let reverse = ScanOptions {
            reverse: true,
            limit: 1000,
            ..Default::default()
        };
        let pairs = collect(&client, .., reverse).await;
        assert_eq!((pairs.len(), pairs[255].0.len()), (256, 0));
    }
}

/// This test uses real sockets and tasks. It depends on no timer.
#[tokio::test]
async fn scans_over_regions_both_ways() {
    for options in setups() {
        let (_fake, client) = filled(options).await;
        let all = ScanOptions::default();
        let reverse = ScanOptions { reverse: true, ..all };
        let forward: Vec<usize> = (0..3000).collect();
        let backward: Vec<usize> = (0..3000).rev().collect();
        assert_eq!(numbers(&collect(&client, .., all).await), forward);
        assert_eq!(numbers(&collect(&client, .., reverse).await), backward);
        let part = || KeyRange::from(key(990)..key(2010));
        assert_eq!(numbers(&collect(&client, part(), all).await), forward[990..2010]);
        assert_eq!(numbers(&collect(&client, part(), reverse).await), backward[990..2010]);
        assert_eq!(
            numbers(&collect(&client, key(1500).., ScanOptions { limit: 700, ..all }).await),
            forward[1500..2200]
        );
        assert_eq!(
            numbers(&collect(&client, ..key(1500), ScanOptions { limit: 700, ..reverse }).await),
            backward[1500..2200]
        );
        assert_eq!(
            numbers(&collect(&client, KeyRange::prefix("k29"), all).await),
            forward[2900..]
        );
        let keys = collect(
            &client,
            part(),
            ScanOptions {
                keys_only: true,
                limit: 1,
                ..all
            },
        )
        .await;
        assert_eq!(keys, [(Bytes::from(key(990)), Bytes::new())]);
        for empty in [key(5)..key(5), key(6)..key(5), "x".into().."y".into()] {
            assert_eq!(collect(&client, empty.clone(), all).await, []);
            assert_eq!(collect(&client, empty, reverse).await, []);
        }
        assert_eq!(collect(&client, .., ScanOptions { limit: 0, ..all }).await, []);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_reverse_scan_sees_what_was_merged_into_the_region_after_it() {
    for options in setups() {
        let (fake, _) = filled(options.clone()).await;
        let reverse = ScanOptions {
            reverse: true,
            ..Default::default()
        };
        // The first round leaves earlier regions, and the second leaves none.
        for merges in [1, 3] {
            let client = RawClient::connect(&[fake.endpoint()], options.clone())
                .await
                .expect("connect");
            client.get(key(2000)).await.expect("get");
            let boundary = wire(&options, &key(2000));
            (0..merges).for_each(|_| fake.merge_into(&boundary));
            let backward: Vec<usize> = (0..2000).rev().collect();
            assert_eq!(numbers(&collect(&client, ..key(2000), reverse).await), backward);
            fake.split(&boundary, 1);
        }
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_client_that_was_warmed_up_looks_for_no_region() {
    for options in setups() {
        let (fake, _) = filled(options.clone()).await;
        let client = RawClient::connect(&[fake.endpoint()], options).await.expect("connect");
        let range = || key(1000)..key(2000);
        assert_eq!(client.warm_up(range(), 1).await.expect("regions"), 1);
        assert_eq!(client.warm_up(range(), 10).await.expect("regions"), 2);
        client.batch_get([1000, 1499, 1500, 1999].map(key)).await.expect("get");
        assert_eq!(client.metrics().region_misses, 0);

        fake.pd_follows.store(true, Ordering::SeqCst);
        let hurry = Duration::from_millis(50);
        let late = client
            .with_deadline(hurry)
            .warm_up(.., 10)
            .await
            .expect_err("there is no leader");
        assert!(
            matches!(late, Error::DeadlineExceeded { deadline, .. } if deadline == hurry),
            "{late:?}"
        );
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn ranges_are_removed_and_summed_over_regions() {
    for options in setups() {
        let (fake, client) = filled(options.clone()).await;
        let sum = client.checksum(key(900)..key(2100)).await.expect("checksum");
        let bytes = (900..2100)
            .map(|n| wire(&options, &key(n)).len() + format!("v{n}").len())
            .sum::<usize>();
        assert_eq!((sum.pairs, sum.bytes), (1200, bytes as u64));
        client.delete_range(key(900)..key(2100)).await.expect("delete range");
        assert_eq!(fake.pairs().len(), 1800);
        client.delete_range(..).await.expect("delete range");
        assert_eq!(fake.pairs().len(), 0);
        assert_eq!(client.checksum(..).await.expect("checksum").pairs, 0);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn compare_and_swap_returns_the_previous_value() {
    let (_fake, client) = start(ClientOptions::default()).await;
    let cases = [
        (None, Some("1"), true, None),
        (None, Some("2"), false, Some("1")),
        (Some("1"), Some("2"), true, Some("1")),
        (Some("2"), None, true, Some("2")),
    ];
    for (expected, new, done, previous) in cases {
        let swap = client.compare_and_swap("swap", expected.map(Bytes::from), new.map(Bytes::from));
        let previous = previous.map(Bytes::from);
        assert_eq!(swap.await.expect("swap"), Swap { done, previous });
    }
    assert_eq!(client.get("swap").await.expect("get"), None);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn compare_and_swap_ignores_the_response_size_limit() {
    let options = ClientOptions {
        answer_bytes_max: 1024,
        ..Default::default()
    };
    let (_fake, client) = start(options).await;
    let large = Some(Bytes::from(vec![b'v'; 4096]));
    client.put("k", large.clone().expect("some")).await.expect("put");
    let swap = client.compare_and_swap("k", large.clone(), Some("new".into())).await;
    let expected = Swap {
        done: true,
        previous: large,
    };
    assert_eq!(swap.expect("swap"), expected);
}

/// The scan must retry a rejected page, not skip the rest of its region.
#[tokio::test(crate = "crate::virtual_time")]
async fn a_scan_of_large_values_misses_none() {
    for options in setups() {
        let (_fake, client) = start(options).await;
        for at in 0..10 {
            client.put(key(at), vec![b'v'; 300_000]).await.expect("put");
        }
        for reverse in [false, true] {
            let options = ScanOptions {
                reverse,
                ..Default::default()
            };
            let pairs: Vec<_> = client.scan(.., options).try_collect().await.expect("scan");
            assert_eq!(pairs.len(), 10);
        }
    }
}

/// TiKV would store an empty value and report success.
#[tokio::test(crate = "crate::virtual_time")]
async fn compare_and_delete_is_not_sent_to_tikv() {
    let fake = Fake::start(false).await;
    fake.become_tikv();
    let client = RawClient::connect(&[fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    let none: Option<Bytes> = None;
    client
        .compare_and_swap("k", none.clone(), Some("v".into()))
        .await
        .expect("swap");
    let error = client
        .compare_and_swap("k", Some("v".into()), none)
        .await
        .expect_err("rejected");
    assert_eq!(error.hint(), Hint::Refused, "{error:?}");
    assert_eq!(client.get("k").await.expect("get"), Some("v".into()));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn partial_range_deletion_is_undetermined() {
    let (fake, _) = filled(ClientOptions::default()).await;
    let client = RawClient::connect(&[fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    client.get(key(0)).await.expect("get");
    // The other regions cannot be looked up.
    fake.pd_follows.store(true, Ordering::SeqCst);
    let hurried = client.with_deadline(Duration::from_millis(500));
    let error = hurried.checksum(..).await.expect_err("regions are unknown");
    assert_eq!(error.hint(), Hint::Retry, "{error:?}");
    let error = hurried.delete_range(..).await.expect_err("regions are unknown");
    assert_eq!(fake.pairs().len(), 2000);
    assert_eq!(error.hint(), Hint::Undetermined, "{error:?}");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn leaders_move_and_regions_split_while_clients_write() {
    for options in setups() {
        let (fake, client) = start(options.clone()).await;
        for round in 0..30 {
            client.put(key(round), "v").await.expect("put");
            match round % 3 {
                0 => fake.lead(&wire(&options, &key(round + 1)), round as u64 % 3 + 1),
                1 => fake.split(&wire(&options, &key(round + 1)), round as u64 % 2 + 1),
                _ => client.batch_put((0..round).map(|n| (key(n), "w"))).await.expect("batch put"),
            }
        }
        assert_eq!(
            numbers(&collect(&client, .., ScanOptions::default()).await),
            (0..30).collect::<Vec<_>>()
        );
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn hung_store_fails_at_the_deadline() {
    for options in setups() {
        let (fake, client) = start(options).await;
        client.put("k", "v").await.expect("put");
        let client = client.with_deadline(Duration::from_millis(300));
        fake.hung_store.store(1, Ordering::SeqCst);
        let began = MonoTime::now();
        let read = client.get("k").await.expect_err("no store responds");
        assert!(matches!(read, Error::DeadlineExceeded { .. }), "{read:?}");
        assert_eq!(read.hint(), Hint::Retry);
        fake.lead(&[], 1);
        let write = client.put("k", "w").await.expect_err("no store responds");
        assert_eq!(write.hint(), Hint::Undetermined, "{write:?}");
        assert_eq!(MonoTime::now().since(began), Duration::from_millis(600));
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn stores_stay_cached_while_pd_is_down() {
    for options in setups() {
        let options = ClientOptions {
            retry_undetermined: true,
            ..options
        };
        let (fake, client) = filled(options.clone()).await;
        fake.pd_follows.store(true, Ordering::SeqCst);
        // A batch stream of the fake never recovers from hanging.
        if !options.batch_commands {
            fake.hung_store.store(1, Ordering::SeqCst);
            let hurried = client.with_deadline(Duration::from_millis(50));
            hurried.get(key(0)).await.expect_err("it is late");
            fake.hung_store.store(0, Ordering::SeqCst);
            client.get(key(0)).await.expect("get");
        }
        fake.break_after_write.store(1, Ordering::SeqCst);
        client.put(key(0), "v").await.expect("put");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn requests_move_from_a_hung_store_to_the_new_leader() {
    for options in setups() {
        let options = ClientOptions {
            retry_undetermined: true,
            ..options
        };
        let (fake, client) = start(options).await;
        client.put("k", "v").await.expect("put");
        fake.hung_store.store(1, Ordering::SeqCst);
        let began = MonoTime::now();
        let elect = async {
            base::runtime::sleep(Duration::from_millis(100)).await;
            fake.lead(&[], 2);
        };
        let (read, written, ()) = tokio::join!(client.get("k"), client.put("k", "w"), elect);
        assert!(read.expect("get").is_some());
        written.expect("put");
        let took = MonoTime::now().since(began);
        assert!(took < ClientOptions::default().deadline / 2, "{took:?}");
        assert_eq!(client.get("k").await.expect("get"), Some("w".into()));
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn requests_move_from_a_hung_pd_to_the_new_leader() {
    let (fake, client) = start(ClientOptions::default()).await;
    let pd = client.pd();
    pd.timestamp().await.expect("a timestamp");
    fake.pd_leads.store(1, Ordering::SeqCst);
    let began = MonoTime::now();
    let (timestamp, region) = tokio::join!(pd.timestamp(), pd.region(Bytes::new()));
    timestamp.expect("a timestamp");
    region.expect("a region");
    let took = MonoTime::now().since(began);
    assert!(took < ClientOptions::default().deadline / 2, "{took:?}");
    assert_eq!(pd.leader_url(), fake.pd_urls()[1]);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn expired_request_is_not_sent() {
    for options in setups() {
        let (fake, client) = start(options).await;
        client.put("k", "v").await.expect("put");
        let (before, hurried) = (fake.pairs(), client.with_deadline(Duration::ZERO));
        for _ in 0..20 {
            let read = hurried.get("k").await.expect_err("there is no time");
            assert!(matches!(read, Error::DeadlineExceeded { .. }), "{read:?}");
            let write = hurried.put("k", "w").await.expect_err("there is no time");
            assert!(
                matches!(write, Error::DeadlineExceeded { .. }),
                "nothing is unknown of it: {write:?}"
            );
        }
        assert_eq!(fake.pairs(), before);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn interrupted_write_is_retried_or_undetermined() {
    for options in setups() {
        let (fake, client) = start(ClientOptions {
            retry_undetermined: true,
            ..options.clone()
        })
        .await;
        client.put("warm", "up").await.expect("put");
        fake.writes.store(0, Ordering::SeqCst);

        fake.break_after_write.store(1, Ordering::SeqCst);
        client.put("k", "v").await.expect("repeated");
        assert_eq!(fake.writes.load(Ordering::SeqCst), 2);

        fake.break_after_write.store(1, Ordering::SeqCst);
        let swapped = client
            .compare_and_swap("k", Some("v".into()), Some("w".into()))
            .await
            .expect_err("broken");
        assert_eq!(swapped.hint(), Hint::Undetermined, "{swapped:?}");
        assert_eq!(fake.writes.load(Ordering::SeqCst), 3, "a swap is not repeated");

        let client = RawClient::connect(&[fake.endpoint()], options).await.expect("connect");
        fake.break_after_write.store(1, Ordering::SeqCst);
        let put = client.put("k", "x").await.expect_err("broken");
        assert_eq!(put.hint(), Hint::Undetermined, "{put:?}");
        assert_eq!(fake.writes.load(Ordering::SeqCst), 4);
    }
}

/// TiKV returns `StaleCommand` for writes applied through a Raft snapshot. Ferrite returns it only for writes that were not
/// applied.
#[tokio::test(crate = "crate::virtual_time")]
async fn stale_command_from_tikv_is_undetermined() {
    for options in setups() {
        for (is_tikv, writes) in [(true, 2), (false, 4)] {
            let fake = Fake::start(options.api != Api::V1).await;
            if is_tikv {
                fake.become_tikv();
            }
            let client = RawClient::connect(&[fake.endpoint()], options.clone())
                .await
                .expect("connect");
            fake.stale_after_write.store(true, Ordering::SeqCst);
            let put = client.put("k", "v").await.err();
            fake.stale_after_write.store(true, Ordering::SeqCst);
            let swapped = client.compare_and_swap("k", Some("v".into()), Some("w".into())).await.err();
            let hint = is_tikv.then_some(Hint::Undetermined);
            assert_eq!([put, swapped].map(|error| error.map(|error| error.hint())), [hint; 2]);
            assert_eq!(fake.writes.load(Ordering::SeqCst), writes, "of TiKV: {is_tikv}");
        }
    }
}

/// A rejection applies only to the last attempt. An earlier one may have succeeded.
#[tokio::test(crate = "crate::virtual_time")]
async fn rejection_after_a_lost_response_is_undetermined() {
    for options in setups() {
        let (fake, client) = start(options).await;
        fake.break_after_write.store(1, Ordering::SeqCst);
        let error = client.put("refused", "v").await.expect_err("rejected");
        assert_eq!(error.hint(), Hint::Undetermined, "{error:?}");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn undetermined_swap_is_reported() {
    for options in setups() {
        let (_fake, client) = start(options).await;
        let swapped = client.compare_and_swap("unsure", None, Some("v".into())).await;
        let error = swapped.expect_err("unknown");
        assert_eq!(error.hint(), Hint::Undetermined, "{error:?}");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn rejections_are_not_retried() {
    for options in setups() {
        let (fake, client) = start(options).await;
        let error = client.put("refused", "v").await.expect_err("rejected");
        assert!(
            matches!(&error, Error::Refused { message, .. } if message == "key refused"),
            "{error:?}"
        );
        assert_eq!(error.hint(), Hint::Refused);
        assert_eq!(fake.requests.load(Ordering::SeqCst), 1);
        let error = client.ttl("k").await.expect_err("the fake has no TTL");
        assert_eq!(error.hint(), Hint::Refused, "{error:?}");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn many_callers_share_a_stream() {
    let (fake, client) = start(ClientOptions::default()).await;
    let calls = (0..2000).map(|n| {
        // Each call waits for all the others, which takes seconds on a busy machine.
        let client = client.with_deadline(Duration::from_secs(60));
        async move {
            client.put(key(n), format!("v{n}")).await?;
            client.get(key(n)).await
        }
    });
    let values = futures::future::try_join_all(calls).await.expect("all served");
    assert!(
        values
            .iter()
            .enumerate()
            .all(|(n, value)| *value == Some(format!("v{n}").into())),
        "a response went to the wrong caller"
    );
    let batches = fake.batches.load(Ordering::SeqCst);
    assert!(batches < 2000, "{batches} messages for 4000 requests");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn timestamps_are_unique_and_grow() {
    let (_fake, client) = start(ClientOptions::default()).await;
    let calls = (0..500).map(|_| client.pd().timestamp());
    let mut together = futures::future::try_join_all(calls).await.expect("timestamps");
    together.sort();
    together.dedup();
    assert_eq!(together.len(), 500);
    let later = client.pd().timestamp().await.expect("timestamp");
    assert!(together.iter().all(|earlier| *earlier < later));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_placement_driver_that_does_not_lead_is_waited_for() {
    let given = Duration::from_secs(2);
    let options = ClientOptions {
        deadline: given,
        ..Default::default()
    };
    let (fake, client) = start(options).await;
    fake.pd_follows.store(true, Ordering::SeqCst);
    let error = client.get("k").await.expect_err("no region known");
    assert!(
        matches!(error, Error::DeadlineExceeded { attempts: 2.., deadline, .. } if deadline == given),
        "{error:?}"
    );
    fake.pd_follows.store(false, Ordering::SeqCst);
    assert_eq!(client.get("k").await.expect("get"), None);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn address_errors_are_distinguished() {
    let options = || ClientOptions {
        deadline: Duration::from_millis(200),
        ..Default::default()
    };
    let fake = Fake::start(false).await;
    let connect = async |endpoints: &[String]| RawClient::connect(endpoints, options()).await.err().expect("cannot connect");
    let bad = connect(&["nowhere".into()]).await;
    assert_eq!(bad.hint(), Hint::Configuration, "{bad:?}");
    let unreachable = connect(&["127.0.0.1:1".into()]).await;
    assert!(matches!(unreachable, Error::PdUnreachable { .. }), "{unreachable:?}");
    // One unreachable endpoint among working ones is harmless.
    RawClient::connect(&["127.0.0.1:1".into(), fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    let other = Fake::start(false).await;
    other.cluster.store(fake::CLUSTER + 1, Ordering::SeqCst);
    let both = [fake.endpoint(), other.endpoint()];
    let mixed = RawClient::connect(&both, ClientOptions::default()).await;
    let mixed = mixed.err().expect("they are of two clusters");
    assert!(matches!(mixed, Error::WrongCluster { .. }), "{mixed:?}");
    let v2 = ClientOptions {
        api: Api::V2(Keyspace::Id(1 << 24)),
        ..Default::default()
    };
    let error = RawClient::connect(&[fake.endpoint()], v2).await.err().expect("out of range");
    assert!(matches!(error, Error::BadKeyspace { .. }), "{error:?}");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn errors_of_the_placement_driver_have_kinds() {
    let (_fake, client) = start(ClientOptions::default()).await;
    // The fake does not implement lookups by ID. `UNIMPLEMENTED` must not be retried.
    let error = client.pd().region_by_id(base::RegionId(7)).await.expect_err("unimplemented");
    assert_eq!(error.hint(), Hint::Refused, "{error:?}");
    assert_ne!(
        Error::Pd {
            kind: PdError::NotFound,
            message: String::new()
        }
        .hint(),
        Hint::Retry
    );
}

#[tokio::test(crate = "crate::virtual_time")]
async fn multi_region_call_backs_off_exponentially() {
    let (fake, client) = start(ClientOptions::default()).await;
    fake.split(b"m", 2);
    fake.busy.store(2, Ordering::SeqCst);
    let hurried = client.with_deadline(Duration::from_secs(1));
    let error = hurried.batch_get(["a", "z"]).await.expect_err("one is busy");
    // Waits of 25, 50, 100, 200 and 400 ms at least.
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error:?}");
    let requests = fake.requests.load(Ordering::SeqCst);
    assert!(requests <= 1 + 6, "{requests} requests");
}
