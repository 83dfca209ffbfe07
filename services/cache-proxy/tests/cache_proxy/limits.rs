//! What each limit rejects, and that the client can continue afterwards.

use crate::harness::*;

/// Starts a proxy with one thread, because limits apply per thread.
fn start(server: &Server, options: &str) -> Proxy {
    Proxy::start(&pool(&[server], options).replace("threads = 2", "threads = 1"))
}

const RATE: &str = "[[pools.users]]\nname = \"default\"\nrate = 2";

#[test]
fn a_transaction_begins_and_ends_when_the_rate_is_used_up() {
    let server = redis();
    let proxy = start(&server, RATE);
    let mut client = proxy.client();
    for (end, expected) in [("EXEC", "!EXECABORT"), ("DISCARD", "OK")] {
        assert_eq!(client.ask("MULTI"), "OK");
        eventually("the rate is used up", || client.ask("SET a 1").contains("exceeds its rate"));
        let answer = client.ask(end);
        assert!(answer.starts_with(expected), "{end}: {answer}");
    }
    eventually("nothing is queued, nor was it run", || client.ask("GET a") == "(nil)");
}

#[test]
fn a_request_that_waits_for_earlier_ones_counts_once() {
    let server = redis();
    let proxy = start(&server, RATE);
    let mut client = proxy.client();
    client.send(b"LPUSH queue item\r\nBLPOP queue 0\r\n");
    assert_eq!([client.answer(), client.answer()], ["1", "[queue item]"]);
}

#[test]
fn repeated_arguments_are_limited() {
    let server = redis();
    let proxy = start(&server, "");
    let mut client = proxy.client();
    // A few names can expand to many subcommands.
    for (command, words, count) in [
        ("COMMAND INFO", " get", 1000),
        ("COMMAND INFO", " cluster", 100),
        ("CLIENT KILL", " USER default", 100),
    ] {
        let answer = client.ask(&format!("{command}{}", words.repeat(count)));
        assert!(answer.starts_with('!') && answer.contains("at most"), "{command}{words}");
    }
    // Requesting each command once is allowed.
    let names = client.ask("COMMAND LIST");
    let facts = client.ask(&format!("COMMAND INFO {}", names.trim_matches(['[', ']'])));
    assert_eq!(facts, client.ask("COMMAND"));
    assert_eq!(client.ask("COMMAND INFO none"), "[(nil)]");
}

#[test]
fn clients_beyond_clients_max_are_rejected_until_one_leaves() {
    let server = redis();
    let proxy = start(&server, "clients-max = 2");
    let (mut stays, mut leaves) = (proxy.client(), proxy.client());
    assert_eq!([stays.ask("PING"), leaves.ask("PING")], ["PONG", "PONG"]);
    let mut third = proxy.client();
    assert_eq!(third.answer(), "!ERR max number of clients reached");
    assert!(third.is_closed());
    drop(leaves);
    eventually("it is gone", || stays.ask("INFO clients").contains("connected_clients:1\r"));
    assert_eq!(proxy.client().ask("PING"), "PONG");
}
