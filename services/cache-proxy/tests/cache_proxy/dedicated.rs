//! Transactions, blocking commands and subscriptions, which must not affect other clients.

use crate::harness::*;

/// The number of other clients that must be unaffected.
const BYSTANDERS: usize = 30;

#[test]
fn clients_never_see_the_state_of_another_client() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut bystanders: Vec<_> = (0..BYSTANDERS).map(|_| proxy.client()).collect();
    let mut check = |when: &str| {
        for (number, client) in bystanders.iter_mut().enumerate() {
            assert_eq!(client.ask(&format!("SET by{number} {number}")), "OK", "{when}");
            assert_eq!(client.ask(&format!("GET by{number}")), number.to_string(), "{when}");
            // Compare the raw reply, because the nulls of RESP2 and RESP3 look the same once parsed.
            client.command("GET secret");
            assert_eq!(client.reply().expect("a reply"), b"$-1\r\n", "{when}");
        }
    };
    check("before");
    let mut database = proxy.client();
    assert_eq!(database.ask("SELECT 3"), "OK");
    assert_eq!(database.ask("SET secret x"), "OK");
    check("another selected a database");
    let mut multi = proxy.client();
    assert_eq!(multi.ask("WATCH w"), "OK");
    assert_eq!(multi.ask("MULTI"), "OK");
    assert_eq!(multi.ask("SET w 1"), "QUEUED");
    check("another is in a transaction");
    let mut subscriber = proxy.client();
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    check("another is subscribed");
    let mut blocked = proxy.client();
    blocked.command("BLPOP queue 0");
    check("another is blocked");
    let mut modern = proxy.client();
    modern.command("HELLO 3");
    modern.reply();
    modern.command("GET secret");
    assert_eq!(modern.reply().expect("a reply"), b"_\r\n");
    check("another uses RESP3");
    assert_eq!(database.ask("GET secret"), "x");
    assert_eq!(multi.ask("EXEC"), "[OK]");
    let mut other = proxy.client();
    assert_eq!(other.ask("PUBLISH news hello"), "1");
    assert_eq!(subscriber.answer(), "[message news hello]");
    assert_eq!(other.ask("LPUSH queue item"), "1");
    assert_eq!(blocked.answer(), "[queue item]");
    assert_eq!(blocked.ask("GET w"), "1");
    // The clients disconnect with their state still open.
    multi.ask("MULTI");
    multi.ask("SET secret y");
    blocked.command("BLPOP queue 0");
    drop((multi, blocked, subscriber, database, modern));
    check("others left in the middle");
    assert_eq!(other.ask("LPUSH queue kept"), "1");
    assert_eq!(other.ask("LLEN queue"), "1");
    // A client disconnects with requests queued behind a blocking one.
    let mut leaver = proxy.client();
    leaver.command("BLPOP elsewhere 0");
    leaver.command("GET x");
    let blocked = |server: &Server| {
        Client::connect(&server.addr)
            .ask("INFO clients")
            .contains("blocked_clients:1")
    };
    eventually("it waits", || blocked(&server));
    eventually("the proxy counts it", || {
        other.ask("INFO clients").contains("blocked_clients:1\r")
    });
    drop(leaver);
    eventually("the blocking command is cancelled", || !blocked(&server));
}

#[test]
fn transactions_behave_as_at_a_server() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "hash-tag = \"{}\"\nhash = \"murmur\""));
    let (mut a, mut b) = (proxy.client(), proxy.client());
    assert_eq!(a.ask("MULTI"), "OK");
    assert_eq!(a.ask("EXEC"), "[]");
    // A whole transaction in one pipeline, between two ordinary requests.
    for words in ["SET {t}1 0", "MULTI", "INCR {t}1", "INCRBY {t}1 5", "EXEC", "GET {t}1"] {
        a.command(words);
    }
    let answers: Vec<_> = (0..6).map(|_| a.answer()).collect();
    assert_eq!(answers, ["OK", "OK", "QUEUED", "QUEUED", "[1 6]", "6"]);
    // A watched key that changes.
    assert_eq!(a.ask("WATCH {t}1"), "OK");
    assert_eq!(b.ask("SET {t}1 9"), "OK");
    assert_eq!(a.ask("MULTI"), "OK");
    assert_eq!(a.ask("SET {t}1 1"), "QUEUED");
    assert_eq!(a.ask("EXEC"), "(nil)");
    assert_eq!(a.ask("GET {t}1"), "9");
    // A request that fails when queued.
    a.ask("MULTI");
    assert!(a.ask("NOSUCH x").starts_with("!ERR unknown"));
    assert_eq!(a.ask("SET {t}1 1"), "QUEUED");
    assert!(a.ask("EXEC").starts_with("!EXECABORT"));
    assert_eq!(a.ask("GET {t}1"), "9");
    // Its connection is reused only after all of its replies have arrived.
    assert_eq!(a.ask("MULTI"), "OK");
    assert_eq!(a.ask("SET {t}1 1"), "QUEUED");
    for words in ["NOSUCH x", "EXEC", "SUBSCRIBE news"] {
        a.command(words);
    }
    assert!(a.answer().starts_with("!ERR unknown") && a.answer().starts_with("!EXECABORT"));
    assert_eq!(a.answer(), "[subscribe news 1]");
    assert_eq!(a.ask("UNSUBSCRIBE news"), "[unsubscribe news 0]");
    a.ask("MULTI");
    a.ask("SET {t}1 1");
    assert_eq!(a.ask("DISCARD"), "OK");
    assert_eq!(a.ask("GET {t}1"), "9");
    // A `DISCARD` without `MULTI` does not clear the watched keys.
    assert_eq!(a.ask("WATCH {t}1"), "OK");
    assert!(a.ask("DISCARD").starts_with("!ERR DISCARD without MULTI"));
    assert_eq!(b.ask("SET {t}1 9"), "OK");
    for words in ["MULTI", "SET {t}1 1"] {
        a.ask(words);
    }
    assert_eq!(a.ask("EXEC"), "(nil)");
    // Keys on two servers.
    a.ask("MULTI");
    let rejected = (0..50).any(|number| a.ask(&format!("SET k{number} 1")).starts_with("!CROSSSLOT"));
    assert!(rejected);
    assert!(a.ask("EXEC").starts_with("!EXECABORT"));
    assert!(a.ask("EXEC").starts_with("!ERR EXEC without MULTI"));
}

#[test]
fn a_transaction_does_not_commit_where_its_keys_were_before_a_reload() {
    let servers = [redis(), redis()];
    let config = |servers: &[&Server], options: &str| pool(servers, options).replace("threads = 2", "threads = 1");
    let proxy = Proxy::start(&config(&[&servers[0]], ""));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    let mut watcher = proxy.client();
    for client in [&mut client, &mut watcher] {
        assert_eq!(client.ask("WATCH k"), "OK");
    }
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("SET k 1"), "QUEUED");
    // The old server stays in the pool, but owns different keys.
    let both = config(&[&servers[1], &servers[0]], "distribution = \"modula\"");
    std::fs::write(&proxy.file, both).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("both have keys", || {
        (0..20).for_each(|number| assert_eq!(other.ask(&format!("SET other{number} 1")), "OK"));
        Client::connect(&servers[1].addr).ask("DBSIZE") != "0"
    });
    assert!(
        client
            .ask("EXEC")
            .starts_with("!ERR the connection of the transaction was lost")
    );
    assert_eq!(client.ask("EXISTS k"), "0");
    // A client that only watched also gets the error, and can start again.
    assert!(
        watcher
            .ask("WATCH k")
            .starts_with("!ERR the connection of the transaction was lost")
    );
    assert_eq!(watcher.ask("WATCH k"), "OK");
}

#[test]
fn requests_after_watch_run_before_exec() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "connections = 4"));
    let mut client = proxy.client();
    for round in 0..200 {
        for words in [
            "SET k 0",
            "WATCH k",
            "INCR other",
            "SET n 1",
            "MULTI",
            "INCR n",
            "EXEC",
            "GET n",
        ] {
            client.command(words);
        }
        let answers: Vec<_> = (0..8).map(|_| client.answer()).collect();
        assert_eq!(answers[6..], ["[2]", "2"], "{round}: {answers:?}");
    }
}

/// Celery stores results this way, and lock libraries load a script to release a lock.
#[test]
fn common_clients_need_no_admin_mode() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let (mut client, mut subscriber) = (proxy.client(), proxy.client());
    assert_eq!(subscriber.ask("SUBSCRIBE done"), "[subscribe done 1]");
    for words in ["MULTI", "SETEX result 60 1", "PUBLISH done 1", "EXEC"] {
        client.command(words);
    }
    let answers: Vec<_> = (0..4).map(|_| client.answer()).collect();
    assert_eq!(answers, ["OK", "QUEUED", "QUEUED", "[OK 1]"]);
    assert_eq!(subscriber.answer(), "[message done 1]");
    let sha = client.ask("SCRIPT LOAD return(7)");
    assert_eq!(client.ask(&format!("EVALSHA {sha} 0")), "7");
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {sha}")), "[1]");
    assert!(client.ask("SCRIPT FLUSH").contains("admin = true"));
}

#[test]
fn blocking_commands_keep_the_order_of_a_pipeline() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "timeout-request = \"3s\""));
    let (mut a, mut b) = (proxy.client(), proxy.client());
    for words in ["LPUSH q first", "BLPOP q 0", "BLPOP q 0", "SET after 1", "GET after"] {
        a.command(words);
    }
    assert_eq!(a.answer(), "1");
    assert_eq!(a.answer(), "[q first]");
    assert_eq!(b.ask("GET after"), "(nil)");
    // Block for longer than `timeout-request`.
    assert_eq!(b.ask("BLPOP other 3.5"), "(nil)");
    assert_eq!(b.ask("LPUSH q second"), "1");
    assert_eq!([a.answer(), a.answer(), a.answer()], ["[q second]", "OK", "1"]);
    assert_eq!(a.ask("BLPOP q 0.05"), "(nil)");
    assert_eq!(a.ask("XADD s 1-1 f v"), "1-1");
    assert_eq!(a.ask("XREAD COUNT 1 STREAMS s 0"), "[[s [[1-1 [f v]]]]]");
}

#[test]
fn an_unconfirmed_subscription_times_out() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "timeout-request = \"3s\""));
    let mut client = proxy.client();
    assert_eq!(client.ask("SUBSCRIBE a"), "[subscribe a 1]");
    server.process.signal(rustix::process::Signal::STOP);
    for words in ["SUBSCRIBE b", "PING"] {
        client.command(words);
    }
    assert!(client.is_closed());
}

#[test]
fn idle_dedicated_connections_are_closed_at_the_limit() {
    let servers = [redis(), redis()];
    let config = pool(&servers.each_ref(), "private-max = 2").replace("threads = 2", "threads = 1");
    let proxy = Proxy::start(&config);
    let mut client = proxy.client();
    // Each database needs its own connection.
    for db in 0..10 {
        assert_eq!(client.ask(&format!("SELECT {db}")), "OK");
        for key in 0..5 {
            assert_eq!(client.ask(&format!("BLPOP q{key} 0.001")), "(nil)");
        }
    }
    let mut busy = [proxy.client(), proxy.client()];
    for client in &mut busy {
        assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
    }
    assert!(client.ask("BLPOP q 0.001").contains("private-max"));
}

#[test]
fn monitor_and_subscriptions_share_one_connection() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "admin = true"));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    client.command("HELLO 3");
    client.reply();
    assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(client.ask("MONITOR"), "OK");
    let count = |other: &mut Client, expected: &str| {
        other
            .ask("INFO clients")
            .contains(&format!("private_connections:{expected}\r"))
    };
    assert!(count(&mut other, "1"));
    assert_eq!(other.ask("PUBLISH news 1"), "1");
    assert_eq!(other.ask("SET watched 1"), "OK");
    while !client.answer().ends_with(r#""SET" "watched" "1""#) {}
    drop(client);
    eventually("it closes with its client", || count(&mut other, "0"));
}

#[test]
fn messages_of_sharded_channels_find_their_subscribers() {
    let servers = [redis(), redis(), redis()];
    assert_sharded_delivery(&Proxy::start(&pool(&servers.each_ref(), "")));
}

/// Asserts that messages are delivered on sharded channels of all servers.
pub fn assert_sharded_delivery(proxy: &Proxy) {
    let mut publisher = proxy.client();
    for channel in (0..20).map(|number| format!("{number}news")) {
        let mut subscriber = proxy.client();
        let subscribed = subscriber.ask(&format!("SSUBSCRIBE {channel}"));
        assert_eq!(subscribed, format!("[ssubscribe {channel} 1]"));
        assert_eq!(publisher.ask(&format!("SPUBLISH {channel} hello")), "1");
        assert_eq!(subscriber.answer(), format!("[smessage {channel} hello]"));
    }
}

#[test]
fn subscriptions_in_resp2_and_resp3() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut publisher = proxy.client();
    let mut old = proxy.client();
    assert_eq!(old.ask("SUBSCRIBE a b"), "[subscribe a 1]");
    assert_eq!(old.answer(), "[subscribe b 2]");
    assert_eq!(old.ask("PSUBSCRIBE n*"), "[psubscribe n* 3]");
    assert!(old.ask("GET x").contains("only (P|S)SUBSCRIBE"));
    assert_eq!(old.ask("PING"), "[pong ]");
    assert_eq!(publisher.ask("PUBLISH b 1"), "1");
    assert_eq!(old.answer(), "[message b 1]");
    assert_eq!(publisher.ask("PUBLISH news 2"), "1");
    assert_eq!(old.answer(), "[pmessage n* news 2]");
    assert_eq!(old.ask("UNSUBSCRIBE a b"), "[unsubscribe a 2]");
    assert_eq!(old.answer(), "[unsubscribe b 1]");
    assert_eq!(old.ask("PUNSUBSCRIBE"), "[punsubscribe n* 0]");
    assert_eq!(old.ask("SET x 1"), "OK");
    eventually("its connection is closed", || {
        publisher.ask("INFO clients").contains("private_connections:0")
    });
    // Servers count sharded channels separately.
    assert_eq!(old.ask("SUBSCRIBE a"), "[subscribe a 1]");
    assert_eq!(old.ask("SSUBSCRIBE b"), "[ssubscribe b 1]");
    assert_eq!(old.ask("SUNSUBSCRIBE b"), "[sunsubscribe b 0]");
    assert!(old.ask("GET x").contains("only (P|S)SUBSCRIBE"));
    assert_eq!(old.ask("UNSUBSCRIBE a"), "[unsubscribe a 0]");
    // A client without subscriptions is unaffected if the server closes its subscription connection.
    let mut direct = Client::connect(&server.addr);
    let clients = direct.ask("CLIENT LIST");
    let left = clients
        .lines()
        .find(|line| line.contains("cmd=unsubscribe"))
        .expect("is there");
    let id = left
        .strip_prefix("id=")
        .and_then(|rest| rest.split(' ').next())
        .expect("has an id");
    assert_eq!(direct.ask(&format!("CLIENT KILL ID {id}")), "1");
    eventually("the proxy has seen it", || {
        publisher.ask("INFO clients").contains("private_connections:0")
    });
    assert_eq!(old.ask("GET x"), "1");
    // A RESP3 client can run other commands while it is subscribed.
    let mut new = proxy.client();
    new.command("HELLO 3");
    new.reply();
    new.command("SUBSCRIBE c");
    assert_eq!(new.reply().expect("a push"), b">3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
    assert_eq!(new.ask("GET x"), "1");
    assert_eq!(publisher.ask("PUBLISH c 3"), "1");
    assert_eq!(new.reply().expect("a push"), b">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\n3\r\n");
    assert_eq!(new.ask("SSUBSCRIBE shard"), "[ssubscribe shard 1]");
    drop(new);
    eventually("the subscription is gone", || publisher.ask("PUBLISH c 4") == "0");
    // A request after a subscribe or unsubscribe is answered after the confirmation.
    for _ in 0..20 {
        old.send(b"SUBSCRIBE a\r\nPING\r\nUNSUBSCRIBE a\r\nGET x\r\n");
        let answers = [old.answer(), old.answer(), old.answer(), old.answer()];
        assert_eq!(answers, ["[subscribe a 1]", "[pong ]", "[unsubscribe a 0]", "1"]);
    }
}
