//! `ferrite-cache-proxy import`, from a real Redis server.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use super::rig::{Rig, pipeline};
use crate::harness::*;

const PASSWORD: &str = "s3cr@t";

/// Returns the exit code and everything that the import printed.
fn import(from: &str, to: &str, flags: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"));
    command.args([
        "import",
        "--from",
        &format!("redis://{from}"),
        "--to",
        &format!("redis://{to}"),
    ]);
    let output = command.args(flags).output().expect("runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!text.contains("s3cr"), "{text}");
    (output.status.code().expect("exits"), text)
}

#[test]
fn every_type_is_copied_and_verified() {
    let (rig, server) = (Rig::start(), redis_with(&["--requirepass", PASSWORD]));
    let proxy = rig.proxy();
    let (from, to) = (format!(":s3cr%40t@{}", server.addr), &proxy.addrs[0]);
    let mut source = Client::connect(&server.addr);
    let fill = "EVAL for\ti=1,1100\tdo\tredis.call('set','k'..i,i)redis.call('rpush','list',i)redis.call('sadd','set',i)\
                redis.call('hset','hash',i,i)redis.call('zadd','zset',i/7,i)redis.call('xadd','log',i,'n',i)end 0";
    let writes = format!(
        "AUTH {PASSWORD}; {fill}; ZADD zset inf top -inf bottom; SET empty ; PEXPIREAT hash 4000000000000; \
         SET session x PXAT 9223372036854775807; XGROUP CREATE log workers 0; \
         XREADGROUP GROUP workers ann COUNT 5 STREAMS log >; \
         XGROUP CREATECONSUMER log workers idle; XACK log workers 5; XCLAIM log workers bob 0 4; XTRIM log MINID 2; XDEL log 3 1100; \
         XADD drained 7 a b; XDEL drained 7; SELECT 5; SET other 5; SELECT 0"
    );
    let replies = pipeline(&mut source, &Vec::from_iter(writes.split("; ")));
    assert!(!replies.iter().any(|reply| reply.starts_with('!')), "{replies:?}");

    let (code, output) = import(&from, to, &[]);
    assert!(code == 0 && output.contains("has the 1109 keys"), "{output}");
    let reads = "DBSIZE; MGET k1 k1100 empty; LRANGE list 0 -1; SMISMEMBER set 1 1100 0; SCARD set; HMGET hash 1 1100; HLEN hash; \
                 ZRANGE zset 0 -1 WITHSCORES; PEXPIRETIME hash; PEXPIRETIME session; PEXPIRETIME list; XRANGE log - +; XPENDING log workers; \
                 XINFO GROUPS log; XADD log 1100-* a b; XLEN drained; XADD drained 7-* a b; SELECT 5; GET other; SELECT 0";
    let reads = Vec::from_iter(reads.split("; "));
    let mut target = proxy.client();
    assert_eq!(pipeline(&mut target, &reads), pipeline(&mut source, &reads));

    // A second run needs consent, and copies only what has changed.
    pipeline(&mut source, &["DEL k1", "PERSIST session", "HSET hash 1 changed"]);
    let (code, output) = import(&from, to, &[]);
    assert!(code == 2 && output.contains("pass --yes"), "{output}");
    let (code, output) = import(&from, to, &["--yes"]);
    assert!(
        code == 0 && output.starts_with("pass 1: compared 1108 keys, wrote 2, deleted 1\n"),
        "{output}"
    );
    assert_eq!(
        pipeline(&mut target, &["GET k1", "TTL session", "HGET hash 1"]),
        ["(nil)", "-1", "changed"]
    );

    let (code, output) = import(&format!("{from}/5"), &format!("{to}/6"), &[]);
    assert_eq!(code, 0, "{output}");
    assert_eq!(pipeline(&mut target, &["SELECT 6", "KEYS *"]), ["OK", "[other]"]);

    for (from, to, error) in [
        (&format!(":s3cret@{}", server.addr), to, "authentication failed"),
        (&server.addr, to, "NOAUTH"),
        (to, &from, "is not a Ferrite pool"),
    ] {
        let (code, output) = import(from, to, &["--yes"]);
        assert!(code == 2 && output.contains(error), "{output}");
    }

    assert_eq!(
        source.ask("FUNCTION LOAD #!lua\tname=lib\nredis.register_function('f',function()end)"),
        "lib"
    );
    let (code, output) = import(&format!("{from}/5"), &format!("{to}/6"), &["--yes"]);
    assert!(
        code == 1 && output.contains("1 function libraries") && !output.contains("verified"),
        "{output}"
    );

    let oversized = "EVAL return(redis.call('rpush','huge',('x'):rep(8e6))) 0";
    assert_eq!(pipeline(&mut source, &["SELECT 5", oversized]), ["OK", "1"]);
    let (code, output) = import(&format!("{from}/5"), to, &["--yes"]);
    assert!(code == 2 && output.contains("write \"huge\""), "{output}");
}

#[test]
fn expiring_keys_are_no_change_and_keyspace_events_are_copied() {
    let (rig, server) = (Rig::start(), redis_with(&["--notify-keyspace-events", "Ex"]));
    let proxy = rig.proxy();
    let (from, mut target) = (format!("{}/0", server.addr), proxy.client());
    // The source has expired this key a little earlier.
    assert_eq!(target.ask("SET session x PX 1900"), "OK");
    let (code, output) = import(&from, &proxy.addrs[0], &["--yes"]);
    assert!(code == 0 && !output.contains("pass 2"), "{output}");
    let replies = pipeline(&mut target, &["EXISTS session", "CONFIG GET notify-keyspace-events"]);
    assert_eq!(replies, ["0", "[notify-keyspace-events xE]"]);

    let mut source = Client::connect(&server.addr);
    assert_eq!(source.ask("CONFIG SET notify-keyspace-events Em"), "OK");
    let (code, output) = import(&from, &proxy.addrs[0], &[]);
    assert!(code == 1 && output.contains("no key miss events"), "{output}");
    assert_eq!(source.ask("ACL SETUSER default -config"), "OK");
    let (code, output) = import(&from, &proxy.addrs[0], &[]);
    assert!(
        code == 2 && output.contains("does not report notify-keyspace-events") && !output.contains("pass 1"),
        "{output}"
    );
    for classes in ["", "Kg"] {
        let (code, output) = import(&from, &proxy.addrs[0], &["--keyspace-events", classes]);
        assert_eq!(code, 0, "{output}");
    }
    assert_eq!(
        target.ask("CONFIG GET notify-keyspace-events"),
        "[notify-keyspace-events gxKE]"
    );
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn a_source_that_keeps_changing_is_not_verified() {
    let rig = Rig::start();
    let proxy = rig.proxy();
    // Each read of the source finds another value, because the relay changes it before passing the read on.
    let server = redis();
    let relay = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let (from, is_done) = (relay.local_addr().expect("is bound").to_string(), AtomicBool::new(false));
    assert_eq!(Client::connect(&server.addr).ask("SET counter 0"), "OK");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for stream in relay.incoming().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                let mut importer = Client::over(stream.expect("accepts"));
                let [mut source, mut writer] = [(); 2].map(|()| Client::connect(&server.addr));
                while let Some(request) = importer.reply() {
                    writer.ask("INCR counter");
                    source.send(&request);
                    importer.send(&source.reply().expect("a reply"));
                }
            }
        });
        let (code, output) = import(&format!("{from}/0"), &proxy.addrs[0], &[]);
        is_done.store(true, Ordering::SeqCst);
        drop(Client::connect(&from));
        assert!(
            code == 1 && output.contains("pass 3:") && output.contains("not verified"),
            "{output}"
        );
    });
}

#[test]
fn a_source_that_restarts_empty_leaves_the_copy_alone() {
    let (rig, full, empty) = (Rig::start(), redis(), redis());
    let proxy = rig.proxy();
    assert_eq!(Client::connect(&full.addr).ask("MSET a 1 b 2"), "OK");
    let relay = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let (from, is_done) = (relay.local_addr().expect("is bound").to_string(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        // The relay drops its connection, and changes servers, when the import asks which of the copied keys still exist.
        scope.spawn(|| {
            let mut server = &full;
            for stream in relay.incoming().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                let (mut importer, mut source) = (Client::over(stream.expect("accepts")), Client::connect(&server.addr));
                while let Some(request) = importer.reply() {
                    if server.addr == full.addr && String::from_utf8_lossy(&request).contains("EXISTS") {
                        server = &empty;
                        break;
                    }
                    source.send(&request);
                    importer.send(&source.reply().expect("a reply"));
                }
            }
        });
        let (code, output) = import(&format!("{from}/0"), &proxy.addrs[0], &[]);
        is_done.store(true, Ordering::SeqCst);
        drop(Client::connect(&from));
        assert!(code == 2 && output.contains("has restarted"), "{output}");
    });
    assert_eq!(proxy.client().ask("MGET a b"), "[1 2]");
}
