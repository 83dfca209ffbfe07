//! Differential tests: a Ferrite pool and a real server get the same commands, and must give the same replies.

use std::collections::BTreeSet;

use base::WallTime;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::generated;
use super::rig::{Rig, combinations, concurrently, pipeline_raw};
use crate::harness::*;
use crate::items::text;

const CONNECTIONS: usize = 8;
const MAX: &str = "9223372036854775807";
const MIN: &str = "-9223372036854775808";
const BAD_INTEGERS: &[&str] = &["", "x", "+5", "05", "-0", "1.5", "9223372036854775808"];

/// Returns pairs of a command that prepares the key `@` and a command to compare.
fn redis_cases() -> Vec<(String, String)> {
    let mut cases = Vec::new();
    let mut add = |setups: &[&str], lists: &[&[&str]]| {
        for command in combinations(lists) {
            cases.extend(setups.iter().map(|setup| ((*setup).to_owned(), command.clone())));
        }
    };
    let states = &["PING", "SET @ 10", "SET @ Hello PXAT 4000000000600"];
    let present = &states[1..2];

    let on_key = [
        "GET", "GETDEL", "GETEX", "STRLEN", "TYPE", "PERSIST", "INCR", "DECR", "DEL", "UNLINK", "EXISTS", "TOUCH", "MGET",
    ];
    add(states, &[&on_key, &["_", "@", "@ @", "@ none @"]]);
    add(states, &[&["EXPIRETIME", "PEXPIRETIME"], &["@", "@ x"]]);
    add(&states[..2], &[&["TTL", "PTTL"], &["@"]]);
    add(
        states,
        &[
            &["SETNX", "GETSET", "APPEND", "MSET"],
            &["@"],
            &["_", "", "v", "v @", "v @ w"],
        ],
    );

    let options = [
        "_",
        "NX",
        "xx",
        "GET",
        "KEEPTTL",
        "PERSIST",
        "EX 90000",
        "ex 80000",
        "PXAT 5000000000000",
        "EXAT 1",
        "EX 0",
        "PX x",
        "EX",
    ];
    add(states, &[&["SET @ v", "GETEX @"], &options, &options]);
    let times = [
        &["0", "-1", "9000000", MAX, MIN, "9223372036854775", "9223372036854776"],
        BAD_INTEGERS,
    ]
    .concat();
    add(
        &states[..2],
        &[&["SET @ v", "GETEX @"], &["EX", "PX", "EXAT", "PXAT"], &times],
    );
    add(present, &[&["SETEX @", "PSETEX @"], &times, &["v"]]);
    add(
        &states[..2],
        &[&["EXPIRE @", "PEXPIRE @", "EXPIREAT @", "PEXPIREAT @"], &times[..3]],
    );
    add(
        present,
        &[&["EXPIRE @", "PEXPIRE @", "EXPIREAT @", "PEXPIREAT @"], &times[3..]],
    );
    let conditions = ["_", "NX", "XX", "gt", "LT", "other"];
    let moments = ["-1", "4000000000600", "5000000000000", "x"];
    add(states, &[&["PEXPIREAT @"], &moments, &conditions, &conditions]);

    let steps = [&["0", "7", "-7", MAX, MIN], BAD_INTEGERS].concat();
    add(states, &[&["INCRBY @", "DECRBY @"], &steps]);
    for setup in combinations(&[&["SET @"], &steps]) {
        add(&[&setup], &[&["INCR @", "DECR @", "INCRBYFLOAT @ x"]]);
    }
    let floats = ["0.5", "-10", "1e3", "+2.25", ".5", "5.", "", "x", "1e", "nan", "inf", "-inf"];
    add(states, &[&["INCRBYFLOAT @"], &floats]);

    let offsets = ["0", "2", "-1", "-3", "-100", "100", MAX, "+1"];
    add(&[states[0], states[2]], &[&["GETRANGE @"], &offsets, &offsets]);
    add(states, &[&["SUBSTR @ 1 -2"]]);
    add(states, &[&["SETRANGE @"], &["0", "1", "9", "-1", "x", "01"], &["", "ab"]]);

    add(present, &[&["FLUSHALL", "FLUSHDB"], &["now", "SYNC ASYNC"]]);
    add(
        &states[..1],
        &[&[
            "SCAN x",
            "SCAN 0 COUNT",
            "SCAN 0 COUNT 0",
            "SCAN 0 COUNT +1",
            "SCAN 0 other 1",
        ]],
    );
    cases
}

/// Returns true if two `PEXPIRETIME` replies are equal, or differ only because a relative time started at different moments.
fn is_same_expiry(command: &str, ours: &[u8], theirs: &[u8], start: u64) -> bool {
    let relative = ["EX", "PX", "SETEX", "PSETEX", "EXPIRE", "PEXPIRE"];
    let is_relative = command.to_uppercase().split(' ').any(|word| relative.contains(&word));
    let elapsed = WallTime::now().0.abs_diff(start);
    match [ours, theirs].map(|reply| short(reply).parse::<u64>()) {
        [Ok(ours), Ok(theirs)] if is_relative => ours.abs_diff(theirs) <= elapsed + 1,
        _ => ours == theirs,
    }
}

#[test]
fn every_command_on_raw_records_matches_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy_with(super::rig::RAW);
    let cases = redis_cases();
    let mismatches = concurrently(CONNECTIONS, |first| {
        let mut pair = [proxy.client(), Client::connect(&server.addr)];
        let mut mismatches = Vec::new();
        for (index, (setup, command)) in cases.iter().enumerate().skip(first).step_by(CONNECTIONS) {
            let commands = [setup, command, "GET @", "PEXPIRETIME @"].map(|words| words.replace('@', &format!("k{index}")));
            let start = WallTime::now().0;
            let [ours, theirs] = pair.each_mut().map(|client| pipeline_raw(client, &commands));
            if ours[..3] != theirs[..3] || !is_same_expiry(command, &ours[3], &theirs[3], start) {
                let [ours, theirs] = [ours, theirs].map(|replies| replies.concat().escape_ascii().to_string());
                mismatches.push(format!("{setup}; {command}\n  pool:  {ours}\n  Redis: {theirs}"));
            }
        }
        mismatches
    });
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));

    // `TTL` and `PTTL` of expiring keys, and successful scans and flushes, are checked in the other tests.
    let compared: BTreeSet<_> = cases.iter().filter_map(|(_, command)| command.split(' ').next()).collect();
    for command in cache_proxy::command::Table::redis().commands() {
        let name = command.name.to_uppercase();
        assert_eq!(
            compared.contains(name.as_str()),
            cache_proxy::ferrite::serves_raw(&command.name),
            "{name}"
        );
    }
}

/// `SEEDS=FIRST..END` runs other seeds, or more of them.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn random_commands_of_all_types_match_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy();
    let (_host, port) = proxy.addrs[0].rsplit_once(':').expect("has a port");
    for seed in generated::seeds(0..4) {
        let [mut theirs, mut ours] = [server.port, port.parse().expect("is a number")].map(generated::Connection::open);
        generated::run(seed, 1500, &mut theirs, &mut ours);
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn random_pipelines_on_raw_records_match_redis() {
    // Each `@` becomes a random key. All times are absolute, so the replies do not depend on the clock.
    const READS: &[&str] = &[
        "GET @",
        "MGET @ @ @",
        "EXISTS @ @",
        "STRLEN @",
        "PEXPIRETIME @",
        "GETRANGE @ 1 x",
        "TYPE @",
    ];
    const WRITES: &[&str] = &[
        "SET @ 5",
        "SET @ x NX GET",
        "SET @ 7 XX KEEPTTL",
        "SET @ 1 PXAT 1",
        "MSET @ 1 @ 2 @ 3",
        "INCR @",
        "APPEND @ 0",
        "GETDEL @",
        "DEL @",
        "DEL @ @ @",
        "PEXPIREAT @ 4000000000000",
        "GETEX @ PERSIST",
        "FLUSHDB",
    ];
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy_with(super::rig::RAW);
    let mut rng = SmallRng::seed_from_u64(1);
    for version in [2, 3] {
        let mut pair = [proxy.client(), Client::connect(&server.addr)];
        for client in &mut pair {
            pipeline_raw(client, &[format!("HELLO {version}")]);
        }
        for _ in 0..10 {
            let mut commands = Vec::new();
            for _ in 0..60 {
                let list = if rng.random_bool(0.6) { READS } else { WRITES };
                let mut command = (*list.choose(&mut rng).expect("is not empty")).to_owned();
                while command.contains('@') {
                    command = command.replacen('@', ["a", "b", "y", "z"].choose(&mut rng).expect("is not empty"), 1);
                }
                commands.push(command);
            }
            let [ours, theirs] = pair.each_mut().map(|client| pipeline_raw(client, &commands));
            for (at, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
                let [ours, theirs] = [ours, theirs].map(|reply| reply.escape_ascii().to_string());
                assert_eq!(ours, theirs, "RESP{version}: {:?}", &commands[..=at]);
            }
        }
    }
}

/// Returns memcached commands on the key `@`, with valid, invalid and conflicting arguments.
///
/// Two known differences from memcached 1.6.18 are left out: the proxy also suppresses `NF` for a quiet `md` or `ma`, and `N`
/// makes an appending `ms` create the item, as in later versions.
fn memcached_commands() -> Vec<String> {
    let numbers = [
        "0",
        "7",
        "+7",
        "07",
        "-1",
        "x",
        "18446744073709551615",
        "18446744073709551616",
    ];
    let times = ["0", "9000", "-1", "2592001", "x"];
    let mut commands = [
        combinations(&[&["incr @", "decr @"], &numbers, &["_", "noreply"]]),
        combinations(&[&["touch @"], &times, &["_", "noreply"]]),
        combinations(&[&["gat"], &times, &["@", "@ none @"]]),
        combinations(&[&["delete @"], &["_", "0", "1", "noreply", "0 noreply"]]),
        combinations(&[
            &["mg @"],
            &["_", "T9000", "T-1", "Tx"],
            &["_", "v", "s f", "k O1", "q v", "u", "P1 L1"],
        ]),
        combinations(&[&["mg @", "md @", "ma @"], &["k k"]]),
        combinations(&[&["mg @", "md @"], &[&format!("O{}", "x".repeat(32))]]),
        combinations(&[&["md @"], &["_", "C0", "C99999999", "Cx"], &["_", "k O1"]]),
        combinations(&[
            &["ma @"],
            &["_", "N0", "N9000 J5", "Nx", "J5", "Jx"],
            &["_", "MD D3", "Dx", "MX", "MII", "T18000", "C0", "C99999999"],
            &["v", "k t"],
        ]),
    ]
    .concat();
    let stores = [
        combinations(&[
            &["set @", "add @", "replace @", "append @", "prepend @"],
            &["3"],
            &times[..4],
            &["1"],
        ]),
        combinations(&[&["cas @ 3 0 1"], &["0", "99999999"], &["_", "noreply"]]),
        combinations(&[
            &["ms @ 1"],
            &["_", "MS", "ME", "MR", "MA", "MP", "MX", "Ms"],
            &["_", "T9000 F3", "T-1", "Tx", "Fx", "C0", "C99999999", "q k O1"],
        ]),
        combinations(&[&["ms @ 1"], &["MSS", "N9000", "ME N9000", "Nx"]]),
    ];
    commands.extend(stores.concat().into_iter().map(|line| line + "\r\n4"));
    commands
}

/// Rounds times to live to 1000 s, and removes the spaces with which memcached pads a counter that got shorter.
fn normalize(lines: Vec<String>) -> Vec<String> {
    let round = |word: &str| match word.strip_prefix('t').and_then(|left| left.parse::<u64>().ok()) {
        Some(left) => format!("t{}", (left + 500) / 1000 * 1000),
        None => word.to_owned(),
    };
    let normalize = |line: &String| line.split_whitespace().map(round).collect::<Vec<_>>().join(" ");
    lines.iter().map(normalize).collect()
}

#[test]
fn every_command_matches_memcached() {
    let (rig, server) = (Rig::start(), memcached());
    let proxy = rig.proxy();
    let setups = ["version", "set @ 5 0 2\r\n50", "set @ 5 27000 3\r\nabc"];
    let commands = memcached_commands();
    let mismatches = concurrently(CONNECTIONS, |first| {
        let mut pair = [Client::connect(&proxy.addrs[1]), Client::connect(&server.addr)];
        let mut mismatches = Vec::new();
        for (index, command) in commands.iter().enumerate().skip(first).step_by(CONNECTIONS) {
            for (state, setup) in setups.into_iter().enumerate() {
                let [ours, theirs] = pair.each_mut().map(|client| {
                    let mut send = |request: &str| text(client, &request.replace('@', &format!("k{index}-{state}")));
                    send(setup);
                    let reply = send(command);
                    // The length would include the padding.
                    let value = send("mg @ v").into_iter().skip(1).collect();
                    normalize([reply, value, send("mg @ f t")].concat())
                });
                if ours != theirs {
                    mismatches.push(format!("{setup:?}; {command:?}: pool {ours:?}, memcached {theirs:?}"));
                }
            }
        }
        mismatches
    });
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
