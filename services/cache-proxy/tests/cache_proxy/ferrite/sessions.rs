//! Transactions, scripts, blocking commands and pub/sub, with clients on different proxies.

use rustix::process::Signal;

use super::rig::{Rig, pipeline, pipeline_raw};
use crate::harness::*;

/// Sends a command whose arguments may contain spaces, and returns its raw reply with escapes.
fn call(client: &mut Client, args: &[&str]) -> String {
    let mut request = Vec::new();
    cache_proxy::resp::write::request(&mut request, &Vec::from_iter(args.iter().map(|arg| arg.as_bytes())));
    client.send(&request);
    client.reply().expect("a reply").escape_ascii().to_string()
}

fn metric(proxy: &Proxy, name: &str) -> u64 {
    let page = http(proxy.addrs.last().expect("has an admin address"), "/metrics");
    let name = format!("ferrite_cache_proxy_{name}{{pool=\"redis\"}} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&name));
    value.map_or(0, |value| value.parse().expect("is a number"))
}

fn wait_until_blocked(proxy: &Proxy, clients: u64) {
    eventually("the clients block", || metric(proxy, "blocked_commands") == clients);
}

#[test]
fn scripts_match_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy();
    let mut pair = [proxy.client(), Client::connect(&server.addr)];
    let mut mismatches = Vec::new();
    let mut compare = |args: &[&str]| {
        let [ours, theirs] = pair.each_mut().map(|client| call(client, args));
        if ours != theirs && args[0] != "HELLO" {
            mismatches.push(format!("{args:?}\n  pool:  {ours}\n  Redis: {theirs}"));
        }
    };
    let lines = include_str!("scripts.txt").lines();
    let scripts: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    for version in ["2", "3"] {
        compare(&["HELLO", version]);
        scripts
            .iter()
            .for_each(|script| compare(&["EVAL", script, "2", "s", "h", "1", "two"]));
    }
    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let commands: &[&[&str]] = &[
        &["EVALSHA", sha, "0"],
        &["SCRIPT", "LOAD", "return 1"],
        &["EVALSHA_RO", &sha.to_uppercase(), "0"],
        &["SCRIPT", "EXISTS", sha, "short"],
        &["SCRIPT", "FLUSH", "async"],
        &["EVALSHA", sha, "0"],
        &["EVALSHA", "short", "x"],
        &["SCRIPT", "LOAD", "return +"],
        &["SCRIPT", "FLUSH", "x"],
        &["SCRIPT", "KILL"],
        &["SCRIPT", "other"],
        &["EVAL", "return 1", "x"],
        &["EVAL", "return 1", "-1"],
        &["EVAL", "return 1", "2", "a"],
        &["EVAL", "local a = 1\n\nreturn a + nil", "0"],
        &["EVAL_RO", "return redis.call('get', 's')", "0"],
        &["EVAL_RO", "return redis.call('del', 's')", "0"],
        &["EVAL", "#!lua flags=no-writes\nreturn redis.call('del', 's')", "0"],
        &["EVAL", "#!lua flags=allow-oom,no-cluster\nreturn 1", "0"],
        &["EVAL_RO", "#!lua\nreturn 1", "0"],
        &["EVAL", "#!lua flags=other\nreturn 1", "0"],
        &["EVAL", "#!js\nreturn 1", "0"],
    ];
    commands.iter().for_each(|args| compare(args));
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn transaction_states_match_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy();
    let mut pair = [proxy.client(), Client::connect(&server.addr)];
    let pipelines = [
        "SET a 1; MULTI; INCR a; LPUSH a x; RPUSH z 1 2; PING; ECHO e; UNWATCH; BLPOP none 0; EXEC; GET a",
        "MULTI; EXEC; EXEC; DISCARD; MULTI; MULTI; WATCH a; INCR a; DISCARD; GET a",
        "MULTI; INCR a; GET; INCR a; EXEC; MULTI; NONSENSE x y; EXEC; MULTI; LMPOP 0 a LEFT; EXEC; GET a",
        "WATCH a z; INCR a; MULTI; INCR a; EXEC; MULTI; INCR a; EXEC",
        "WATCH a; INCR a; UNWATCH; WATCH z; MULTI; INCR a; EXEC",
        "WATCH none; SET none 1; DEL none; MULTI; DISCARD; MULTI; GET a; EXEC",
        "WATCH z; LSET z 0 x; MULTI; EXEC",
        "SELECT 3; SET a three; WATCH a; SELECT 0; INCR a; MULTI; SELECT 3; GET a; SELECT 16; EXEC; GET a; SELECT 16",
        "WATCH a; SET a changed; MULTI; SELECT 0; EXEC; GET a; SELECT 0",
        "MULTI; INCR a; RESET; EXEC; GET a",
        "MULTI; EVAL return(redis.call('incr','a')) 0; PUBLISH news x; FLUSHDB; SET b 1; EXEC; MGET a b",
        "RPUSH z 1 2; BLPOP none z 0; BLMOVE z y LEFT LEFT 0; BLPOP z 0.01; BLPOP z x; LLEN y",
        "CONFIG GET maxmemory-policy; CONFIG GET DATABASES; WAIT 0 0",
    ];
    for version in ["HELLO 2", "HELLO 3"] {
        for commands in pipelines {
            let commands: Vec<&str> = [version].into_iter().chain(commands.split("; ")).collect();
            let [ours, theirs] = pair.each_mut().map(|client| pipeline_raw(client, &commands)[1..].concat());
            let [ours, theirs] = [ours, theirs].map(|replies| replies.escape_ascii().to_string().to_lowercase());
            assert_eq!(ours, theirs, "{commands:?}");
        }
    }
}

#[test]
fn watches_and_scripts_work_across_proxies() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy()];
    let [mut first, mut second] = proxies.each_ref().map(Proxy::client);
    assert_eq!(first.ask("WATCH h"), "OK");
    assert_eq!(second.ask("HSET h f 1"), "1");
    assert_eq!(pipeline(&mut first, &["MULTI", "DEL h", "EXEC"]), ["OK", "QUEUED", "(nil)"]);
    let sha = first.ask("SCRIPT LOAD return(redis.call('hincrby','h','f',1))");
    assert_eq!(second.ask(&format!("EVALSHA {sha} 0")), "2");
}

#[test]
fn limits_and_permissions_fail_a_transaction() {
    let rig = Rig::start();
    let proxy = Proxy::start(&rig.pool("request-max = \"4KiB\"\nscript-time-max = \"50ms\""));
    let mut client = proxy.client();
    let large = format!("SET large {}", "x".repeat(3000));
    for (rejected, error) in [
        (&large[..], "larger than request-max"),
        ("FLUSHALL", "set admin = true"),
        ("FCALL f 0", "no functions"),
        ("SUBSCRIBE news", "not allowed"),
    ] {
        let replies = pipeline(&mut client, &["MULTI", &large, rejected, "EXEC", "EXISTS large"]);
        assert!(
            replies[2].contains(error) && replies[3].starts_with("!EXECABORT"),
            "{replies:?}"
        );
        assert_eq!(replies[4], "0");
    }
    let watch = format!("WATCH {}", "k".repeat(3000));
    let replies = pipeline(&mut client, &[&watch, &watch, "MULTI", "SET a 1", "EXEC"]);
    assert!(
        replies[1].contains("larger than request-max") && replies[4] == "(nil)",
        "{replies:?}"
    );
    let endless = "EVAL redis.call('incr','a')repeat\tuntil\tfalse 0";
    let replies = pipeline(&mut client, &["INCR a", endless, "INCR a"]);
    assert!(
        replies[1].starts_with("!ERR the script ran for more than 50ms"),
        "{replies:?}"
    );
    assert_eq!([&replies[0], &replies[2]], ["1", "2"]);

    let proxy = Proxy::start(&(rig.pool("") + "[[pools.users]]\nname = \"default\"\nkeys = [\"own:\"]\n"));
    let mut client = proxy.client();
    for denied in [
        "RENAME a own:a",
        "BLPOP own:l a 0",
        "EVAL return 1 own:a",
        "KEYS *",
        "PUBLISH news x",
    ] {
        let replies = pipeline(&mut client, &["MULTI", "INCR own:n", denied, "EXEC"]);
        assert!(
            replies[2].starts_with("!NOPERM") && replies[3].starts_with("!EXECABORT"),
            "{replies:?}"
        );
    }
    assert_eq!(client.ask("INCR own:n"), "1");
}

#[test]
fn blocked_clients_are_served_across_proxies_and_lose_nothing() {
    let rig = Rig::start();
    let mut proxies = [rig.proxy(), rig.proxy()];
    let [mut consumer, mut producer] = proxies.each_ref().map(Proxy::client);
    consumer.send(b"BLPOP jobs 0\r\nLLEN jobs\r\n");
    wait_until_blocked(&proxies[0], 1);
    assert_eq!(producer.ask("RPUSH jobs a b"), "2");
    assert_eq!([consumer.answer(), consumer.answer()], ["[jobs a]", "1"]);

    // A client that disconnects takes nothing.
    consumer.command("BLPOP empty 0");
    wait_until_blocked(&proxies[0], 1);
    drop(consumer);
    wait_until_blocked(&proxies[0], 0);
    assert_eq!(
        pipeline(&mut proxies[0].client(), &["RPUSH empty a", "LLEN empty"]),
        ["1", "1"]
    );

    // During a shutdown, each element either reaches a client or stays in the list.
    let mut consumers: Vec<Client> = (0..8).map(|_| proxies[0].client()).collect();
    consumers.iter_mut().for_each(|consumer| consumer.command("BLPOP last 0"));
    wait_until_blocked(&proxies[0], 8);
    assert_eq!(producer.ask("RPUSH last 1 2 3 4"), "4");
    proxies[0].process.signal(Signal::TERM);
    let served = consumers
        .iter_mut()
        .map(Client::answer)
        .filter(|reply| reply != "(nil)")
        .count();
    assert!(proxies[0].process.0.wait().expect("ends").success());
    assert_eq!(producer.ask("LLEN last"), (4 - served).to_string());
}

#[test]
fn subscription_replies_match_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy();
    for version in ["HELLO 2", "HELLO 3"] {
        let [ours, theirs] = [&proxy.addrs[0], &server.addr].map(|addr| {
            let mut client = Client::connect(addr);
            client.ask(version);
            let commands = "UNSUBSCRIBE;SUBSCRIBE a b a;PSUBSCRIBE a*;SSUBSCRIBE s;GET a;PING;UNSUBSCRIBE none a;UNSUBSCRIBE;\
                            SUNSUBSCRIBE;PUNSUBSCRIBE;PING;PING x;GET a;SUBSCRIBE c;PING x;SUBSCRIBE c;PING;RESET;ECHO end;";
            client.send(commands.replace(';', "\r\n").as_bytes());
            let replies = std::iter::from_fn(|| client.reply()).take_while(|reply| short(reply) != "end");
            replies.map(|reply| reply.escape_ascii().to_string()).collect::<Vec<_>>()
        });
        assert_eq!(ours, theirs);
    }
}

#[test]
fn a_message_does_not_overtake_an_unconfirmed_subscription() {
    let rig = Rig::start();
    let proxy = rig.proxy();
    let mut publisher = proxy.client();
    let publishes = [
        "PUBLISH __keyspace@0__:k set",
        "EVAL redis.call('publish','__keyspace@0__:k','set') 0",
        "SET k v",
    ];
    for publish in publishes {
        if publish.starts_with("SET") {
            assert_eq!(publisher.ask("CONFIG SET notify-keyspace-events K$"), "OK");
        }
        for _ in 0..5 {
            let mut subscriber = proxy.client();
            // The proxy has now accepted the connection. Every other one is on the publisher's thread.
            assert_eq!(subscriber.ask("PING"), "PONG");
            subscriber.send(b"SUBSCRIBE a\r\nPING\r\nUNSUBSCRIBE a\r\nSUBSCRIBE __keyspace@0__:k\r\n");
            publisher.ask(publish);
            subscriber.command("UNSUBSCRIBE");
            let replies = [(); 5].map(|()| subscriber.answer());
            assert_eq!(replies[4], "[message __keyspace@0__:k set]", "{publish}: {replies:?}");
        }
    }
    // A message does not wait for a subscription that is queued behind it.
    assert_eq!(
        pipeline(&mut publisher, &["PUBLISH b x", "SUBSCRIBE b"]),
        ["0", "[subscribe b 1]"]
    );
}

#[test]
fn messages_reach_the_subscribers_of_every_proxy_in_order() {
    let rig = Rig::start();
    let mut proxies = [rig.proxy(), rig.proxy()];
    let [mut near, mut far, mut publisher] = [0, 1, 0].map(|at| proxies[at].client());
    assert_eq!(near.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(far.ask("PSUBSCRIBE n[aeiou]*"), "[psubscribe n[aeiou]* 1]");
    assert_eq!(far.ask("SSUBSCRIBE news"), "[ssubscribe news 1]");
    let queries = [
        "PUBSUB NUMSUB news",
        "PUBSUB CHANNELS",
        "PUBSUB NUMPAT",
        "PUBSUB SHARDCHANNELS n*",
        "PUBLISH other x",
    ];
    assert_eq!(pipeline(&mut publisher, &queries), ["[news 1]", "[news]", "1", "[news]", "0"]);
    let publishes = Vec::from_iter((0..600).map(|number| format!("PUBLISH news {number}")));
    assert_eq!(pipeline(&mut publisher, &publishes), ["2"; 600]);
    for number in 0..600 {
        assert_eq!(near.answer(), format!("[message news {number}]"));
        assert_eq!(far.answer(), format!("[pmessage n[aeiou]* news {number}]"));
    }
    // A transaction that fails publishes nothing.
    let replies = pipeline(
        &mut publisher,
        &[
            "WATCH k",
            "SET k 1",
            "MULTI",
            "SPUBLISH news lost",
            "EXEC",
            "SPUBLISH news sent",
        ],
    );
    assert_eq!(replies[4..], ["(nil)", "1"]);
    assert_eq!(far.answer(), "[smessage news sent]");
    assert!(
        far.ask(&format!("PSUBSCRIBE {}", "*".repeat(1025)))
            .starts_with("!ERR a client can have at most")
    );

    // A proxy that shuts down takes its subscribers with it.
    proxies[1].process.signal(Signal::TERM);
    assert!(far.is_closed());
    proxies[1].process.0.wait().expect("ends");
    eventually("only one subscriber is left", || publisher.ask("PUBLISH news x") == "1");
}

#[test]
fn a_subscriber_that_does_not_read_is_disconnected() {
    let rig = Rig::start();
    let proxy = rig.proxy();
    let (mut subscriber, mut publisher) = (proxy.client(), proxy.client());
    // Each message arrives once for each pattern.
    let patterns = Vec::from_iter((1..=100).map(|stars| "*".repeat(stars))).join(" ");
    subscriber.command(&format!("PSUBSCRIBE {patterns}"));
    (0..100).for_each(|_| drop(subscriber.answer()));
    let publish = format!("PUBLISH news {}", "x".repeat(100_000));
    eventually("the subscriber is gone", || publisher.ask(&publish) == "0");
}

#[test]
fn a_reload_to_other_data_ends_waits_and_fails_watches() {
    let rig = Rig::start();
    let proxy = Proxy::start(&rig.pool(""));
    let [mut blocked, mut subscribed, mut watching, mut other] = [(); 4].map(|()| proxy.client());
    blocked.command("BLPOP jobs 0");
    wait_until_blocked(&proxy, 1);
    assert_eq!(subscribed.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(pipeline(&mut watching, &["SET k 1", "WATCH none"]), ["OK", "OK"]);

    // Options that do not concern the cluster disturb no client.
    proxy.reload(&rig.pool("databases = 2"));
    eventually("the proxy reloads", || other.ask("CONFIG GET databases") == "[databases 2]");
    assert_eq!(other.ask("PUBLISH news x"), "1");
    assert_eq!(subscribed.answer(), "[message news x]");

    proxy.reload(&rig.pool("").replace("ferrite-prefix = \"", "ferrite-prefix = \"other"));
    assert_eq!(blocked.answer(), "(nil)");
    assert!(blocked.is_closed() && subscribed.is_closed());
    eventually("the prefix changes", || watching.ask("GET k") == "(nil)");
    assert_eq!(pipeline(&mut watching, &["MULTI", "SET k 2", "EXEC"])[2], "(nil)");
}
