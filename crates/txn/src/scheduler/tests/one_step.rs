//! One-step commits, and the checks of a prewrite for breaks in history.

use base::apply::Condition;
use base::expiry::Expiry;
use engine::kv::{FeedState, Range, breaks};
use proto::ferrite_raft::Cause;

use super::*;
use crate::apply::Check;
use crate::read_set::ReadSet;
use crate::write::{Write, WriteKind};

#[derive(Debug, PartialEq)]
enum Ending {
    Committed(u64),
    /// It has written the locks of 2PC.
    Declined,
    BlockedBy(u64),
    Stale,
    Broken,
}

fn range(start: &str, end: &str) -> Range {
    Range::new(key(start).encoded(), key(end).encoded())
}

/// Returns a get of `user` at 10, and a scan of the keys that start with it.
fn reads_of(user: &str) -> [ReadSet; 2] {
    let empty = ReadSet {
        read_ts: Ts(10),
        ..ReadSet::default()
    };
    let (keys, ranges) = (vec![key(user)], vec![range(user, &format!("{user}~"))]);
    [ReadSet { keys, ..empty.clone() }, ReadSet { ranges, ..empty }]
}

fn one_step(start_ts: u64, reads: &ReadSet, written: &str) -> Command {
    Command::Prewrite(Prewrite {
        one_phase: true,
        reads: Some(Box::new(reads.clone())),
        ..prewrite(start_ts, &[written])
    })
}

fn ending(driver: &mut Driver, call: Call) -> Ending {
    match driver.response(call).expect("a response") {
        Ok(Output::Prewritten(done)) if !done.locked.is_empty() => Ending::BlockedBy(done.locked[0].lock.start_ts.0),
        Ok(Output::Prewritten(done)) if done.one_phase_commit_ts.is_some() => Ending::Committed(done.one_phase_commit_ts.0),
        Ok(Output::Prewritten(_)) => Ending::Declined,
        Err(Error::WriteConflict {
            conflict_start_ts: Ts(0),
            ..
        }) => Ending::Stale,
        Err(Error::BrokenHistory { .. }) => Ending::Broken,
        other => panic!("{other:?}"),
    }
}

fn attempt(driver: &mut Driver, command: Command, commit_ts: u64) -> Ending {
    let call = driver.submit(command);
    driver.issue(commit_ts);
    ending(driver, call)
}

/// An empty value is a delete.
fn version(user: &str, ts: u64, value: &'static str, expires_at: Expiry) -> Modify {
    let write = match value {
        "" => Write::new(WriteKind::Delete, Ts(ts - 1), None),
        _ => Write {
            expires_at,
            ..Write::new(WriteKind::Put, Ts(ts - 1), Some(value.into()))
        },
    };
    Modify::Put {
        cf: engine::Cf::Write,
        key: key(user).at(Ts(ts)),
        value: write.encode(),
    }
}

#[test]
fn it_takes_one_timestamp_and_one_write_and_does_not_delay_the_writers_of_its_reads() {
    let (mut driver, [reads, _]) = (driver(), reads_of("r"));
    driver.hold_writes = true;
    let call = driver.submit(one_step(10, &reads, "w"));
    driver.issue(20);
    assert!(matches!(driver.read("w", 19), Err(Error::Locked(_))));
    let writer = driver.submit(Command::Prewrite(Prewrite {
        one_phase: true,
        ..prewrite(11, &["r"])
    }));
    assert_eq!(driver.held.len(), 2);
    driver.release_write();
    assert_eq!(ending(&mut driver, call), Ending::Committed(20));
    driver.release_writes();
    assert_eq!(ending(&mut driver, writer), Ending::Committed(21));
    assert_eq!(driver.read("w", 20).unwrap(), Some("v10".into()));
    assert_eq!(
        attempt(&mut driver, one_step(10, &reads, "w"), 30),
        Ending::Committed(20),
        "a duplicate"
    );
}

#[test]
fn a_read_holds_if_its_result_is_the_same_or_a_lease_was_renewed() {
    let (never, soon, late, commit_ts) = (
        Expiry::NEVER,
        Expiry::from_ms(50),
        Expiry::from_ms(500),
        Ts::compose(100, 0).0,
    );
    for (versions, holds) in [
        (vec![], true),
        (vec![(5, "a", late)], true),
        (vec![(5, "a", soon)], false),
        (vec![(15, "a", never)], false),
        (vec![(15, "a", never), (17, "", never)], true),
        (vec![(5, "a", never), (15, "", never)], false),
        (vec![(5, "a", late), (15, "a", late)], false),
        (vec![(5, "a", never), (commit_ts + 1, "b", never)], true),
        (vec![(5, "lease:1:a", soon), (15, "lease:1:a", late)], true),
        (vec![(5, "lease:1:a", soon), (15, "lease:2:a", late)], false),
    ] {
        for reads in reads_of("r") {
            let mut driver = driver();
            versions
                .iter()
                .for_each(|&(ts, value, expiry)| driver.store(vec![version("r", ts, value, expiry)]));
            let expected = if holds { Ending::Committed(commit_ts) } else { Ending::Stale };
            assert_eq!(
                attempt(&mut driver, one_step(10, &reads, "w"), commit_ts),
                expected,
                "{versions:?}, {reads:?}"
            );
            assert_eq!(driver.read("w", commit_ts).unwrap().is_some(), holds);
        }
    }
}

#[test]
fn only_one_side_of_a_write_skew_commits() {
    for (of_a, of_b) in reads_of("a").iter().zip(&reads_of("b")) {
        let mut driver = driver();
        let calls = [one_step(10, of_b, "a"), one_step(11, of_a, "b")].map(|command| driver.submit(command));
        driver.issue(20);
        driver.issue(21);
        assert_eq!(
            calls.map(|call| ending(&mut driver, call)),
            [Ending::BlockedBy(11), Ending::Committed(21)]
        );
        assert_eq!(attempt(&mut driver, one_step(10, of_b, "a"), 22), Ending::Stale);
    }
}

#[test]
fn a_lock_that_is_written_before_the_timestamp_blocks_the_validation() {
    for reads in reads_of("r") {
        let mut driver = driver();
        let call = driver.submit(one_step(10, &reads, "w"));
        driver.must(Command::Prewrite(prewrite(11, &["r"])));
        driver.issue(20);
        assert_eq!(ending(&mut driver, call), Ending::BlockedBy(11));
    }
}

#[test]
fn a_timestamp_from_an_earlier_term_is_not_used() {
    let mut driver = driver();
    let call = driver.submit(one_step(10, &reads_of("r")[0], "w"));
    driver.term += 2;
    driver.issue(20);
    driver.issue(30);
    assert_eq!(ending(&mut driver, call), Ending::Committed(30));
}

#[test]
fn what_the_store_cannot_validate_becomes_a_two_phase_commit() {
    for obstacle in ["guard", "size", "split", "read ahead"] {
        let (mut driver, [_, mut reads]) = (driver(), reads_of("r"));
        match obstacle {
            "guard" => reads.guards.push(Check {
                key: key("g"),
                condition: Condition::Exists,
            }),
            "size" => driver.store(
                (0..9000)
                    .map(|at| version(&format!("r{at}"), 5, "a", Expiry::NEVER))
                    .collect(),
            ),
            "split" => {
                let regions = vec![kv::memory::region(1, b"", key("r5").encoded())];
                driver.kv = Arc::new(kv::MemKv::new(driver.kv.engine().clone(), base::StoreId(1), regions));
            }
            _ => driver.concurrency.raise_max_ts(Ts(25)),
        }
        // The client may have rejected the transaction since, so a duplicate must not commit it either.
        for commit_ts in [20, 30] {
            assert_eq!(
                attempt(&mut driver, one_step(10, &reads, "a"), commit_ts),
                Ending::Declined,
                "{obstacle}"
            );
            assert!(lock_of(&driver, "a").is_some_and(|lock| !lock.use_async_commit));
        }
    }
}

#[test]
fn a_break_fails_the_transactions_that_read_or_write_its_keys_across_it() {
    let mut driver = driver();
    driver.must(Command::Prewrite(prewrite(9, &["r9"])));
    let (mut state, mut changes) = (FeedState::default(), engine::Batch::new());
    state.record(breaks::new(Cause::Restore, false, &range("r", "s"), Ts(15)));
    state.write(RegionId(1), &mut changes);
    driver.kv.engine().write(changes).expect("memory accepts it");
    for reads in reads_of("r") {
        assert_eq!(
            attempt(&mut driver, one_step(16, &reads, "w"), 20 + reads.ranges.len() as u64),
            Ending::Broken
        );
    }
    for (start_ts, user, is_rejected) in [(10, "r", true), (10, "s", false), (16, "r", false), (9, "r9", false)] {
        let call = driver.submit(Command::Prewrite(prewrite(start_ts, &[user])));
        assert_eq!(
            ending(&mut driver, call) == Ending::Broken,
            is_rejected,
            "{user} at {start_ts}"
        );
    }
}
