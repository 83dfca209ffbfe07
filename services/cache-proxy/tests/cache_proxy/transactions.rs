//! Commands without keys inside `MULTI`.

use crate::harness::*;

fn replies(addr: &str, commands: &str) -> Vec<String> {
    let mut client = Client::connect(addr);
    commands.split(", ").for_each(|command| client.command(command));
    commands.split(", ").map(|_| client.answer()).collect()
}

#[test]
fn ping_echo_and_time_are_queued_as_in_redis() {
    let (servers, direct) = ([redis(), redis(), redis()], redis());
    let proxy = Proxy::start(&pool(&servers.each_ref(), "hash = \"murmur\""));
    // Commands before the first key must not tie the transaction to a server that does not have the key.
    let mut scripts: Vec<_> = (0..12)
        .map(|key| format!("MULTI, PING, ECHO x, INCR k{key}, PING y, EXEC, GET k{key}"))
        .collect();
    let others = [
        "MULTI, PING, ECHO x, EXEC, PING",
        "MULTI, PING, DISCARD, MULTI, EXEC",
        "MULTI, PING, ECHO, EXEC, PING",
        "MULTI, PING a b, INCR n, EXEC",
        "WATCH n, MULTI, PING, INCR n, EXEC",
    ];
    scripts.extend(others.map(String::from));
    for script in scripts {
        assert_eq!(replies(&proxy.addrs[0], &script), replies(&direct.addr, &script), "{script}");
    }
    let timed = replies(&proxy.addrs[0], "MULTI, TIME, INCR t, TIME, EXEC");
    let numbers = timed[4].split(['[', ']', ' ']).filter(|word| word.parse::<u64>().is_ok());
    assert_eq!(numbers.count(), 5, "{timed:?}");
}

#[test]
fn commands_before_the_first_key_are_limited() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "request-max = \"1KiB\""));
    let echo = format!("ECHO {}", "x".repeat(600));
    let replies = replies(&proxy.addrs[0], &format!("MULTI, {echo}, {echo}, SET a 1, EXEC, GET a"));
    assert!(
        replies[2].contains("request-max") && replies[4].starts_with("!EXECABORT"),
        "{replies:?}"
    );
    assert_eq!(replies[5], "(nil)");
}

#[test]
fn watch_and_unwatch_inside_multi_behave_as_in_redis() {
    let (servers, direct) = ([redis(), redis()], redis());
    let proxy = Proxy::start(&pool(&servers.each_ref(), ""));
    for script in [
        "MULTI, WATCH a, INCR a, EXEC",
        "MULTI, INCR a, WATCH a, INCR a, EXEC",
        "MULTI, MULTI, INCR a, EXEC",
        "MULTI, UNWATCH, INCR a, UNWATCH, EXEC",
        "WATCH a, INCR a, MULTI, WATCH a, UNWATCH, INCR a, EXEC, GET a",
    ] {
        assert_eq!(replies(&proxy.addrs[0], script), replies(&direct.addr, script), "{script}");
    }
}

#[test]
fn the_crossslot_error_gives_advice_that_works() {
    let servers = [redis(), redis()];
    let keys: Vec<_> = (0..40).map(|number| format!("{{user}}:{}:friends", number * 7919)).collect();
    let union = format!("SUNION {}", keys.join(" "));
    let transaction = format!("MULTI, GET {}, DISCARD", keys.join(", GET "));
    for (setting, advice) in [
        ("", Some("set hash-tag = \"{}\"")),
        ("hash-tag = \"<>\"", Some("as in <user>:a")),
        ("hash-tag = \"{}\"", None),
    ] {
        let proxy = Proxy::start(&pool(&servers.each_ref(), &format!("hash = \"murmur\"\n{setting}")));
        for script in [&union, &transaction] {
            let error = replies(&proxy.addrs[0], script)
                .into_iter()
                .find(|reply| reply.starts_with('!'));
            match (&error, advice) {
                (Some(error), Some(advice)) => assert!(error.starts_with("!CROSSSLOT") && error.contains(advice), "{error}"),
                _ => assert_eq!(error.as_deref(), advice),
            }
        }
    }
}
