//! What one client can cause for another: keyspace events, unblocking and redirected invalidations. Each is compared with Redis.

use super::rig::{Rig, pipeline};
use crate::harness::*;

/// Commands of every kind of event, and some that must cause none.
const WRITES: &str = "SET s 1; SET s 2 EX 1000; SET s 3 NX; SET s 4 KEEPTTL; INCR s; DECRBY s 2; INCRBYFLOAT s 1; APPEND s 1; \
    SETRANGE s 0 9; SETBIT s 100 1; BITOP NOT t s; BITOP AND t none; GETEX s PERSIST; GETEX s PX 900000; PERSIST s; PERSIST s; \
    MSET a 1 b 2; GETSET a 2; GETDEL a; EXPIRE b 1000; RENAME b c; COPY c d; MOVE d 1; EXPIRE c 0; DEL s none; \
    PFADD p a; PFADD p a; PFCOUNT p; PFMERGE q p; \
    HSET h f 1; HSETNX h f 2; HINCRBY h f 1; HINCRBYFLOAT h f 1; HDEL h none; HDEL h f; \
    RPUSH l 1 2 3 4 5 6; LPUSHX l 0; LSET l 0 7; LINSERT l BEFORE 1 8; LREM l 0 8; SORT l STORE m; LPOP l; BRPOP l 0; \
    LMOVE l l LEFT RIGHT; LTRIM l 0 0; RPOPLPUSH l n; LTRIM m 1 0; \
    SADD e a b; SADD e a; SMOVE e f a; SUNIONSTORE g e f; SINTERSTORE g e f; SREM e b; SPOP f; SPOP f; \
    ZADD z 1 a 2 b 3 c 4 d 5 e; ZADD z 1 a; ZADD z INCR 0.5 a; ZINCRBY z 1 e; ZRANGESTORE y z 0 1; ZUNIONSTORE y 1 none; \
    ZPOPMIN z; BZPOPMAX z 0; ZREM z b; ZREMRANGEBYRANK z 0 0; ZREMRANGEBYSCORE z -inf +inf; \
    XADD x 1 f v; XADD x MAXLEN 1 2 f v; XADD x 3 f v; XGROUP CREATE x g 0; XREADGROUP GROUP g c STREAMS x >; XACK x g 2; \
    XCLAIM x g d 0 3; XGROUP CREATECONSUMER x g e; XGROUP DELCONSUMER x g c; XGROUP SETID x g 0; XGROUP DESTROY x g; XDEL x 3; \
    XSETID x 9; XTRIM x MAXLEN 0; MULTI; SET a 1; PUBLISH __keyorder x; DEL a; EXEC; EVAL redis.call('incr','a') 0; FLUSHALL; \
    SET short 1 PX 200";

/// Returns the messages of [`WRITES`], up to the expiry of its last key.
fn keyspace_events(addr: &str) -> Vec<String> {
    let (mut client, mut subscriber) = (Client::connect(addr), Client::connect(addr));
    let mut found = pipeline(
        &mut client,
        &[
            "CONFIG SET notify-keyspace-events KEA?",
            "CONFIG SET notify-keyspace-events KEAn",
            "CONFIG GET maxmemory-policy",
        ],
    );
    found.push(subscriber.ask("PSUBSCRIBE __key*"));
    pipeline(&mut client, &WRITES.split("; ").collect::<Vec<_>>());
    while !found.last().is_some_and(|message| message.ends_with(":expired short]")) {
        found.push(subscriber.answer());
    }
    found.extend(pipeline(
        &mut client,
        &["CONFIG SET notify-keyspace-events Exg", "CONFIG GET notify-*"],
    ));
    found
}

fn unblocking(addr: &str) -> Vec<String> {
    let (mut blocked, mut other) = (Client::connect(addr), Client::connect(addr));
    let (id, mut found) = (blocked.ask("CLIENT ID"), Vec::new());
    for (command, reason) in [("BLPOP none 0", ""), ("XREAD BLOCK 0 STREAMS none $", " ERROR")] {
        blocked.command(command);
        eventually("the client blocks", || {
            other.ask("INFO clients").contains("blocked_clients:1\r")
        });
        let unblock = format!("CLIENT UNBLOCK {id}{reason}");
        found.extend([
            other.ask(&unblock),
            blocked.answer(),
            other.ask(&unblock),
            blocked.ask("PING"),
        ]);
        eventually("no client blocks", || {
            other.ask("INFO clients").contains("blocked_clients:0\r")
        });
    }
    found.extend(pipeline(
        &mut other,
        &["CLIENT UNBLOCK x", "CLIENT UNBLOCK 1 x", "CLIENT UNBLOCK -1"],
    ));
    found
}

fn suppressed_replies(addr: &str) -> Vec<String> {
    let mut client = Client::connect(addr);
    client.send(
        b"CLIENT REPLY OFF\r\nINCR quiet\r\nBLPOP none 0.01\r\nMULTI\r\nINCR quiet\r\nEXEC\r\nNONSENSE\r\nCLIENT REPLY ON\r\n",
    );
    client.send(b"CLIENT REPLY SKIP\r\nINCR quiet\r\nGET quiet\r\n");
    vec![client.answer(), client.answer()]
}

fn redirected_invalidations(addr: &str) -> Vec<String> {
    let mut found = Vec::new();
    for version in ["HELLO 2", "HELLO 3"] {
        let [mut listener, mut reader, mut writer] = [(); 3].map(|()| Client::connect(addr));
        listener.ask(version);
        let id = listener.ask("CLIENT ID");
        found.push(listener.ask("SUBSCRIBE __redis__:invalidate"));
        found.push(reader.ask("CLIENT TRACKING ON REDIRECT 999999"));
        found.push(reader.ask(&format!("CLIENT TRACKING ON REDIRECT {id}")));
        assert_eq!(reader.ask("CLIENT GETREDIR"), id);
        found.extend([
            reader.ask("GET cached"),
            writer.ask("INCR cached"),
            listener.answer(),
            reader.ask("PING"),
        ]);
    }
    found
}

#[test]
fn events_unblocking_and_redirection_match_redis() {
    let (rig, server) = (Rig::start(), redis());
    let proxy = rig.proxy();
    let scenarios: [fn(&str) -> Vec<String>; 4] = [unblocking, suppressed_replies, redirected_invalidations, keyspace_events];
    for scenario in scenarios {
        assert_eq!(scenario(&proxy.addrs[0]).join("\n"), scenario(&server.addr).join("\n"));
    }

    // A redirected invalidation comes again, in case it overtook the reply.
    let [mut listener, mut reader] = [(); 2].map(|()| proxy.client());
    listener.ask("HELLO 3");
    let redirect = format!("CLIENT TRACKING ON REDIRECT {}", listener.ask("CLIENT ID"));
    assert_eq!(pipeline(&mut reader, &[redirect.as_str(), "GET none"]), ["OK", "(nil)"]);
    assert_eq!([listener.answer(), listener.answer()], ["[invalidate [none]]"; 2]);

    for unsupported in [
        "CONFIG SET notify-keyspace-events Em",
        "CONFIG SET maxmemory 1",
        "CLIENT LIST TYPE pubsub",
        "CLIENT PAUSE 1",
        "COMMAND LIST FILTERBY PATTERN x",
        "MEMORY STATS",
        "MONITOR",
        "SYNC",
    ] {
        assert!(reader.ask(unsupported).starts_with("!ERR"), "{unsupported}");
    }
    reader.command("CLIENT REPLY OFF");
    assert_eq!(reader.ask("SUBSCRIBE news"), "[subscribe news 1]");
}
