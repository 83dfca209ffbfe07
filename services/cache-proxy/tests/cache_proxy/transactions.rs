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
