//! Mirroring requests to another pool.

use crate::harness::*;

#[test]
fn a_mirror_pool_gets_the_same_requests() {
    let (server, mirrors) = (redis(), [redis(), redis()]);
    let config = pool(&[&server], "mirror = \"shadow\"\nrequest-max = \"1KiB\"")
        + &format!(
            "[[pools]]\nname = \"shadow\"\nlisten = \"127.0.0.1:0\"\nhash = \"murmur\"\nservers = [{:?}, {:?}]\n",
            mirrors[0].addr, mirrors[1].addr
        );
    let proxy = Proxy::start(&config);
    let (mut client, mut other) = (proxy.client(), proxy.client());
    // The mirror has different servers, so it distributes the keys differently.
    let mut mirror = Client::connect(&proxy.addrs[1]);
    let keys: Vec<_> = (0..20).map(|number| format!("k{number}")).collect();
    assert_eq!(client.ask("SET a 1"), "OK");
    assert_eq!(client.ask(&format!("MSET {} 2", keys.join(" 2 "))), "OK");
    let values = format!("[1{}]", " 2".repeat(20));
    eventually("the mirror has them", || {
        mirror.ask(&format!("MGET a {}", keys.join(" "))) == values
    });
    // Transactions are mirrored, except for one that did not commit.
    for (words, expected) in [("WATCH n", "OK"), ("MULTI", "OK"), ("SET lost 1", "QUEUED")] {
        assert_eq!(client.ask(words), expected);
    }
    assert_eq!(other.ask("SET n 5"), "OK");
    assert_eq!(client.ask("EXEC"), "(nil)");
    // No part of a transaction that is too large is mirrored.
    let large = format!("SET lost {}", "x".repeat(600));
    for words in ["MULTI", &large, &large, "SET lost 1", "EXEC"] {
        client.command(words);
    }
    let answers: Vec<_> = (0..5).map(|_| client.answer()).collect();
    assert_eq!(answers[4], "[OK OK OK]");
    for words in ["MULTI", "INCR n", "MSET t1 1 t2 2 t3 3", "BLPOP none 0", "EXEC"] {
        client.command(words);
    }
    let answers: Vec<_> = (0..5).map(|_| client.answer()).collect();
    assert_eq!(answers[4], "[6 OK (nil)]");
    eventually("the mirror has them too", || mirror.ask("MGET n t1 t2 t3") == "[6 1 2 3]");
    assert_eq!(mirror.ask("GET lost"), "(nil)");
    let sha = client.ask("SCRIPT LOAD return(7)");
    eventually("it knows the script", || mirror.ask(&format!("SCRIPT EXISTS {sha}")) == "[1]");
}
