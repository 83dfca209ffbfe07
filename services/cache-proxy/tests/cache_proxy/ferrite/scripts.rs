//! The permissions and the isolation of scripts on a Ferrite pool.

use std::sync::atomic::{AtomicBool, Ordering};

use super::rig::{Rig, pipeline};
use crate::harness::*;

#[test]
fn a_script_can_call_only_the_commands_of_its_user() {
    let rig = Rig::start();
    let users = "[[pools.users]]\nname = 'default'\ncommands = ['get', 'incr', 'object|encoding', '@scripting', 'multi', 'exec']\n\
                 [[pools.users]]\nname = 'all'\n";
    let proxy = Proxy::start(&(rig.pool("") + users));
    let (mut limited, mut all) = (proxy.client(), proxy.client());
    assert_eq!(all.ask("AUTH all any"), "OK");
    let sha = all.ask("SCRIPT LOAD return(redis.call(unpack(ARGV)))");
    let call = |words: &str| format!("EVALSHA {sha} 0 {words}");
    for (words, reply) in [
        ("INCR n", "1"),
        ("GET n", "1"),
        ("OBJECT ENCODING n", "int"),
        ("PING", "PONG"),
    ] {
        assert_eq!(limited.ask(&call(words)), reply, "{words}");
    }
    for words in [
        "SET n 0",
        "DEL n",
        "KEYS *",
        "SELECT 1",
        "PUBLISH news x",
        "OBJECT REFCOUNT n",
    ] {
        let reply = limited.ask(&call(words));
        assert!(reply.starts_with("!NOPERM User default"), "{words}: {reply}");
    }
    for request in [
        "EVAL return(redis.pcall('del','n')) 0",
        "EVAL_RO return(redis.call('strlen','n')) 0",
    ] {
        assert!(limited.ask(request).starts_with("!NOPERM"), "{request}");
    }
    let replies = pipeline(&mut limited, &["MULTI", &call("DEL n"), "EXEC"]);
    assert!(replies[2].starts_with("[!NOPERM"), "{replies:?}");
    assert_eq!(all.ask(&call("GETDEL n")), "1");
}

/// A snapshot that lacks the script's count precedes the script, so the count must include all of that snapshot's keys.
#[test]
fn a_script_counts_every_key_that_was_created_before_its_commit() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy()];
    let [mut counter, mut creator] = proxies.each_ref().map(Proxy::client);
    let script = "local\tn=#redis.call('keys',ARGV[1])for\ti=1,2e7\tdo\tend\tredis.call('set',KEYS[1],n)return\tn";
    for round in 0..3 {
        counter.command(&format!("EVAL {script} 1 count:{round} job:{round}:*"));
        let mut earlier = 0;
        for created in 1..=20 {
            assert_eq!(creator.ask(&format!("SET job:{round}:{created} x")), "OK");
            if creator.ask(&format!("EXISTS count:{round}")) == "1" {
                break;
            }
            earlier = created;
        }
        let count: u32 = counter.answer().parse().expect("a number");
        assert!(count >= earlier, "counted {count} keys after {earlier} were created");
    }
}

#[test]
fn a_script_that_lists_keys_commits_while_their_values_keep_changing() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy()];
    let [mut counter, mut writer] = proxies.each_ref().map(Proxy::client);
    let writes = Vec::from_iter((0..20).map(|number| format!("INCR job:{number}")));
    pipeline(&mut writer, &writes);
    let is_done = AtomicBool::new(false);
    let counts = std::thread::scope(|scope| {
        scope.spawn(|| {
            for write in writes.iter().cycle().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                assert!(!writer.ask(write).starts_with('!'));
            }
        });
        let script = "EVAL local\tn=#redis.call('keys','job:*')for\ti=1,1e6\tdo\tend\treturn\tredis.call('incrby','sum',n) 0";
        let counts = [(); 3].map(|()| counter.ask(script));
        is_done.store(true, Ordering::SeqCst);
        counts
    });
    assert_eq!(counts, ["20", "40", "60"]);
}
