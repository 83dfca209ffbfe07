//! Users: passwords and permissions.

use crate::harness::*;

#[test]
fn user_permissions_are_enforced() {
    let server = redis();
    let secret = cache_proxy::users::Secret::new(b"sesame", "0011");
    let users = format!(
        "[[pools.users]]\nname = \"app\"\npassword = \"{secret}\"\ncommands = [\"@read\", \"set\", \"ping\", \"slowlog\"]\nkeys = [\"app:\"]\n\
         [[pools.users]]\nname = \"all\"\npassword = \"{secret}\"\n\
         [[pools.users]]\nname = \"slow\"\npassword = \"{secret}\"\nrate = 5"
    );
    let config = pool(&[&server], &users).replace("threads = 2", "threads = 2\nslow = \"30ms\"\nbig = \"1KiB\"");
    let proxy = Proxy::start(&config);
    let mut client = proxy.client();
    assert!(client.ask("GET app:x").starts_with("!NOAUTH"));
    assert!(client.ask("AUTH app wrong").starts_with("!WRONGPASS"));
    assert_eq!(client.ask("AUTH app sesame"), "OK");
    assert_eq!(client.ask("SET app:x 1"), "OK");
    assert_eq!(client.ask("MGET app:x app:y"), "[1 (nil)]");
    assert!(client.ask("MGET app:x other").starts_with("!NOPERM"));
    assert!(client.ask("DEL app:x").starts_with("!NOPERM"));
    assert_eq!(client.ask("SORT_RO app:list"), "[]");
    // These access keys that they do not name.
    for words in [
        "SORT_RO app:list GET other:*",
        "SORT_RO app:list BY other:*",
        "EVAL_RO script 1 app:x",
    ] {
        assert!(client.ask(words).starts_with("!NOPERM"), "{words}");
    }
    // The keys of other users are not shown either.
    let mut all = proxy.client();
    assert_eq!(all.ask("AUTH all sesame"), "OK");
    all.ask(&format!("SET other:big {}", "x".repeat(2000)));
    all.ask(&format!("SET app:big {}", "x".repeat(2000)));
    all.ask("BLPOP other:list 0.05");
    assert_eq!(all.ask("HOTKEYS BIG").matches(":big").count(), 2);
    assert!(all.ask("SLOWLOG GET").contains("other:list"));
    assert!(client.ask("HOTKEYS BIG").starts_with("[app:big "));
    assert!(!client.ask("HOTKEYS BIG").contains("other:") && !client.ask("SLOWLOG GET").contains("other:"));
    let mut limited = proxy.client();
    limited.command("HELLO 3 AUTH slow sesame");
    assert!(limited.reply().expect("a reply").starts_with(b"%7"));
    let rejected = (0..50).filter(|_| limited.ask("GET x").contains("exceeds its rate")).count();
    assert!(rejected > 20, "{rejected}");
    // An unauthenticated client cannot make the proxy buffer a large request.
    let mut unauthenticated = proxy.client();
    unauthenticated.send(b"*2\r\n$4\r\nAUTH\r\n$100000\r\n");
    assert!(unauthenticated.answer().starts_with("!ERR Protocol error"));
}

#[test]
fn subscribers_that_lose_permissions_are_disconnected() {
    let server = redis();
    let user = |name: &str, more: &str| {
        let secret = cache_proxy::users::Secret::new(b"sesame", "0011");
        format!("[[pools.users]]\nname = \"{name}\"\npassword = \"{secret}\"\n{more}\n")
    };
    let (kept, gone, limited) = (user("kept", ""), user("gone", ""), user("limited", ""));
    let proxy = Proxy::start(&pool(&[&server], &[kept.as_str(), &gone, &limited].concat()));
    let mut clients = ["kept", "gone", "limited"].map(|name| {
        let mut client = proxy.client();
        assert_eq!(client.ask(&format!("AUTH {name} sesame")), "OK");
        assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
        client
    });
    let limited = user("limited", "commands = [\"@read\"]");
    std::fs::write(&proxy.file, pool(&[&server], &[kept, limited].concat())).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    // They are disconnected immediately, not at the next message, which they would lose.
    assert!(clients[1..].iter_mut().all(|client| client.reply().is_none()));
    let mut direct = Client::connect(&server.addr);
    eventually("one is left", || direct.ask("PUBLISH news 1") == "1");
    assert_eq!(clients[0].answer(), "[message news 1]");
}

#[test]
fn password_guessing_does_not_block_other_clients() {
    const GUESSES: usize = 1000;
    let server = redis();
    let secret = cache_proxy::users::Secret::new(b"sesame", "0011");
    let users = format!(
        "timeout-request = \"1m\"\n[[pools.users]]\nname = \"default\"\n[[pools.users]]\nname = \"app\"\npassword = \"{secret}\"\n"
    );
    let proxy = Proxy::start(&pool(&[&server], &users).replace("threads = 2", "threads = 1"));
    let (mut guesser, mut steady) = (proxy.client(), proxy.client());
    guesser.send(&b"AUTH app guess\r\n".repeat(GUESSES));
    let mut rejected = 0;
    eventually("a guess is rejected", || {
        let stats = steady.ask("INFO stats");
        let line = stats.lines().find_map(|line| line.strip_prefix("total_error_replies:"));
        rejected = line.and_then(|count| count.parse().ok()).expect("a number");
        rejected > 0
    });
    assert!(
        rejected < GUESSES,
        "another client is served before all passwords are checked"
    );
    // A client that stops reading during its password check does not block others either.
    steady.ask("SETRANGE large 15999999 x");
    let guess = format!("AUTH app {}\r\n", "x".repeat(500));
    let mut others: Vec<_> = (0..20).map(|_| proxy.client()).collect();
    others.iter_mut().for_each(|other| other.send(guess.as_bytes()));
    let mut not_reading = proxy.client();
    not_reading.send(format!("GET large\r\n{guess}").as_bytes());
    // Requests behind a login keep their order, even if the client has closed its sending side.
    let mut client = proxy.client();
    client.send(b"SET a 1\r\nHELLO 3 AUTH app sesame\r\nGET a\r\n");
    client.io.shutdown(std::net::Shutdown::Write).expect("is connected");
    assert_eq!(client.answer(), "OK");
    assert!(client.reply().expect("a reply").starts_with(b"%7"));
    assert_eq!(client.answer(), "1");
}

#[test]
fn a_password_check_applies_only_to_its_own_request() {
    let server = redis();
    let [own, other] = [b"sesame", b"simsim"].map(|password| cache_proxy::users::Secret::new(password, "0011"));
    let users = format!(
        "[[pools.users]]\nname = \"app\"\npassword = \"{own}\"\nrate = 1\n\
         [[pools.users]]\nname = \"admin\"\npassword = \"{other}\""
    );
    let proxy = Proxy::start(&pool(&[&server], &users).replace("threads = 2", "threads = 1"));
    let mut client = proxy.client();
    assert_eq!(client.ask("AUTH app sesame"), "OK");
    // This uses up the rate limit, and is retried after the password check.
    let again = client.ask("AUTH app sesame");
    let mut answer = String::new();
    eventually("the rate allows another", || {
        answer = client.ask("AUTH admin x");
        !answer.contains("exceeds its rate")
    });
    assert!(answer.starts_with("!WRONGPASS"), "{answer}");
    assert_eq!(again, "OK");
}

#[test]
fn a_server_runs_only_scripts_that_cannot_exceed_their_users_commands() {
    let server = redis();
    let users = [
        ("reader", "'@read', 'select', 'eval', 'evalsha', 'fcall', 'multi', 'exec'"),
        ("getter", "'get', 'eval', 'eval_ro'"),
        ("one-database", "'@read', 'eval'"),
        ("setter", "'@read', 'select', 'set', 'eval'"),
        ("writer", "'@read', '@write', '@pubsub', 'select', 'eval'"),
    ];
    let users = users.map(|(name, commands)| format!("[[pools.users]]\nname = '{name}'\ncommands = [{commands}]\n"));
    let proxy = Proxy::start(&pool(&[&server], &users.concat()));
    let login = |name: &str| {
        let mut client = proxy.client();
        assert_eq!(client.ask(&format!("AUTH {name} any")), "OK");
        client
    };
    let (read, write) = ("return(redis.call('get',KEYS[1]))", "return(redis.call('incr',KEYS[1]))");
    let mut direct = Client::connect(&server.addr);
    let sha = direct.ask(&format!("SCRIPT LOAD {write}"));
    let library = format!("#!lua\tname=lib\nredis.register_function('bump',function(KEYS){write}end)");
    assert_eq!(direct.ask(&format!("FUNCTION LOAD {library}")), "lib");
    assert_eq!(login("writer").ask(&format!("EVAL {write} 1 n")), "1");

    let mut reader = login("reader");
    assert_eq!(reader.ask(&format!("EVAL {read} 1 n")), "1");
    for request in [
        format!("EVAL {write} 1 n"),
        format!("EVALSHA {sha} 1 n"),
        "FCALL bump 1 n".into(),
    ] {
        let reply = reader.ask(&request);
        assert!(
            reply.contains("read-only scripts") || reply.contains("*_ro command"),
            "{reply}"
        );
        assert_eq!([reader.ask("MULTI"), reader.ask(&request)], ["OK", "QUEUED"]);
        assert!(reader.ask("EXEC").starts_with("[!ERR"), "{request}");
    }
    for (user, command) in [
        ("getter", "EVAL"),
        ("getter", "EVAL_RO"),
        ("one-database", "EVAL_RO"),
        ("setter", "EVAL"),
    ] {
        let reply = login(user).ask(&format!("{command} {read} 1 n"));
        assert!(
            reply.starts_with("!NOPERM") && reply.contains("would allow inside"),
            "{user}: {reply}"
        );
    }
    assert_eq!(login("setter").ask(&format!("EVAL_RO {read} 1 n")), "1");
    assert_eq!(direct.ask("GET n"), "1");
}
