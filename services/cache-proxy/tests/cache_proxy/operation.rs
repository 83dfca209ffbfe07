//! What operators rely on: reload, users, ejection, mirroring, TLS, metrics.

use std::io::{Read as _, Write as _};

use chassis::Configuration as _;

use crate::harness::*;

#[test]
fn a_reload_changes_servers_and_keeps_clients() {
    let (first, second) = (redis(), redis());
    let proxy = Proxy::start(&pool(&[&first], ""));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET a old"), "OK");
    Client::connect(&second.addr).ask("SET a new");
    std::fs::write(
        &proxy.file,
        pool(&[&second], "databases = 4").replace("threads = 2", "threads = 2\nslow = \"1s\""),
    )
    .expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("the same client reaches the new server", || client.ask("GET a") == "new");
    assert!(client.ask("SELECT 4").starts_with("!ERR DB index"));
    // A changed file is reloaded without a signal, even if it was replaced by a rename.
    let moved = proxy.file.with_extension("new");
    std::fs::write(
        &moved,
        pool(&[&first], "").replace("threads = 2", "threads = 2\nslow = \"2s\""),
    )
    .expect("writes");
    std::fs::rename(&moved, &proxy.file).expect("moves");
    eventually("the same client reaches the old server again", || {
        client.ask("GET a") == "old"
    });
    std::fs::write(&proxy.file, pool(&[&second], "")).expect("writes");
    eventually("the same client reaches the new server again", || {
        client.ask("GET a") == "new"
    });
    // A file with errors is rejected as a whole.
    std::fs::write(&proxy.file, pool(&[&first], "databases = 0\nhash-tag = \"x\"")).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("every error is logged", || {
        proxy.log().contains("databases") && proxy.log().contains("hash-tag")
    });
    assert_eq!(client.ask("GET a"), "new");
}

#[test]
fn a_reload_changes_where_a_pool_listens_and_adds_another() {
    let server = redis();
    let [first, second, third] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let at = |listen: &str| pool(&[&server], "").replace("127.0.0.1:0", listen);
    let proxy = Proxy::start(&at(&first));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET a 1"), "OK");
    let more = format!(
        "[[pools]]\nname = \"more\"\nlisten = \"{third}\"\nservers = [{:?}]\n",
        server.addr
    );
    std::fs::write(&proxy.file, at(&second) + &more).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    for addr in [&second, &third] {
        eventually("it listens there", || std::net::TcpStream::connect(addr).is_ok());
        assert_eq!(Client::connect(addr).ask("GET a"), "1");
    }
    eventually("the old address is closed", || std::net::TcpStream::connect(&first).is_err());
    assert_eq!(client.ask("GET a"), "1");
}

#[test]
fn subscribers_and_slow_readers_are_not_idle() {
    let server = redis();
    let mut direct = Client::connect(&server.addr);
    let size = 40_000_000;
    direct.ask(&format!("SETRANGE large {} x", size - 1));
    let config = pool(&[&server], "timeout-client = \"3s\"");
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1"));
    let (mut subscriber, mut reader, mut idle) = (proxy.client(), proxy.client(), proxy.client());
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(idle.ask("PING"), "PONG");
    reader.command("GET large");
    let header = format!("${size}\r\n");
    assert_eq!(reader.bytes(header.len()), header.as_bytes());
    for _ in 0..25 {
        // Slow the reader down.
        direct.ask("BLPOP none 0.3");
        reader.bytes(size / 25);
    }
    assert_eq!(reader.bytes(2), b"\r\n");
    assert!(idle.is_closed());
    assert_eq!(direct.ask("PUBLISH news 1"), "1");
    assert_eq!(subscriber.answer(), "[message news 1]");
}

#[test]
fn random_distribution_uses_every_server() {
    let servers = [redis(), redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "distribution = \"random\""));
    let mut client = proxy.client();
    eventually("each server has the key", || {
        assert_eq!(client.ask("SET k 1"), "OK");
        let has = |server: &Server| Client::connect(&server.addr).ask("EXISTS k") == "1";
        servers.iter().all(has)
    });
    assert_eq!(client.ask("GET k"), "1");
}

/// A peer that vanishes would never be noticed without TCP keepalive on both client and server connections.
#[test]
fn idle_connections_use_tcp_keepalive() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = proxy.client();
    assert_eq!(client.ask("GET a"), "(nil)");
    let proxy_port: u16 = proxy.addrs[0]
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok())
        .expect("a port");
    let ends = [(1, format!(":{proxy_port:04X}")), (2, format!(":{:04X}", server.port))];
    eventually("both connections have a keepalive timer", || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("reads");
        let rows: Vec<Vec<_>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        let is_kept = |row: &Vec<&str>| row[3] == "01" && row[5].starts_with("02:");
        ends.iter()
            .all(|(side, port)| rows.iter().any(|row| row[*side].ends_with(port) && is_kept(row)))
    });
}

#[test]
fn clients_of_a_removed_pool_are_disconnected() {
    let server = redis();
    let main = pool(&[&server], "");
    let other = format!(
        "[[pools]]\nname = \"other\"\nlisten = \"127.0.0.1:0\"\nservers = [{:?}]\n",
        server.addr
    );
    let proxy = Proxy::start(&format!("{main}{other}"));
    let (mut stays, mut goes) = (proxy.client(), Client::connect(&proxy.addrs[1]));
    assert_eq!([stays.ask("SET a 1"), goes.ask("GET a")], ["OK", "1"]);
    std::fs::write(&proxy.file, main).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    assert!(goes.is_closed());
    assert_eq!(stays.ask("GET a"), "1");
}

/// Replaces the file as editors do, and as Kubernetes updates a ConfigMap: the file is a symlink through a directory symlink,
/// which is swapped. The file is polled only every 30 s, so an earlier reload must come from an event.
#[test]
fn a_replaced_file_is_reloaded_immediately() {
    let servers = [redis(), redis()];
    for (server, value) in servers.iter().zip(["first", "second"]) {
        Client::connect(&server.addr).ask(&format!("SET where {value}"));
    }
    let dir = tempfile::tempdir().expect("a directory");
    let at = |name: &str| dir.path().join(name);
    let link = |target: &str, name: &str| std::os::unix::fs::symlink(target, at(name)).expect("links");
    for (folder, server) in [("..one", &servers[0]), ("..two", &servers[1])] {
        std::fs::create_dir(at(folder)).expect("makes");
        std::fs::write(at(folder).join("proxy.toml"), pool(&[server], "")).expect("writes");
    }
    link("..one", "..data");
    link("..data/proxy.toml", "proxy.toml");
    let file = at("proxy.toml");
    let rename = |from: &str, to: &str| std::fs::rename(at(from), at(to)).expect("moves");
    let exchange = || {
        link("..two", "..data_tmp");
        rename("..data_tmp", "..data");
    };
    let edit = |server: &Server| {
        std::fs::write(at("..two/.proxy.toml.swp"), pool(&[server], "")).expect("writes");
        rename("..two/.proxy.toml.swp", "..two/proxy.toml");
    };
    let changes: [(&dyn Fn(), &str); 3] = [
        (&exchange, "second"),
        (&|| edit(&servers[0]), "first"),
        (&|| edit(&servers[1]), "second"),
    ];
    let proxy = Proxy::start_with(file, tempfile::tempdir().expect("a directory"));
    let mut client = proxy.client();
    assert_eq!(client.ask("GET where"), "first");
    for (change, expected) in changes {
        let began = base::MonoTime::now();
        change();
        eventually("the new file is applied", || client.ask("GET where") == expected);
        let took = base::MonoTime::now().since(began);
        assert!(
            took.as_secs() < 15,
            "{expected} after {took:?}: found by polling, not by an event"
        );
    }
}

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
    let mut others: Vec<_> = (0..100).map(|_| proxy.client()).collect();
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
fn a_failing_server_leaves_the_ring_and_comes_back_after_probes() {
    let mut servers = [redis(), redis(), redis()];
    let options = "hash = \"murmur\"\neject = true\nprobe-interval = \"50ms\"\neject-failures = 2";
    let proxy = Proxy::start(&pool(&servers.each_ref(), options));
    let mut client = proxy.client();
    servers[1].process.kill();
    let mut all_work = || (0..60).all(|number| client.ask(&format!("SET k{number} 1")) == "OK");
    eventually("others have its keys", &mut all_work);
    let port = servers[1].port;
    let back = redis_at(port, &[]);
    eventually("it has keys again", || {
        all_work();
        Client::connect(&back.addr).ask("DBSIZE") != "0"
    });
}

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

#[test]
fn activity_appears_in_hotkeys_slowlog_and_metrics() {
    let server = redis();
    let config = pool(&[&server], "admin = true").replace(
        "threads = 2",
        "threads = 2\nadmin-addr = \"127.0.0.1:0\"\nslow = \"30ms\"\nbig = \"1KiB\"",
    );
    let proxy = Proxy::start(&config);
    let mut client = proxy.client();
    client.ask("CLIENT SETNAME watcher");
    for number in 0..2000 {
        client.ask(&format!("SET cold{number} 1"));
        client.ask("GET hot");
    }
    client.ask(&format!("SET big {}", "x".repeat(2000)));
    client.ask("BLPOP nothing 0.1");
    assert!(client.ask("LPUSH big x").starts_with("!WRONGTYPE"));
    assert!(client.ask("HOTKEYS 1").starts_with("[hot "));
    assert!(client.ask("HOTKEYS BIG").starts_with("[big "));
    assert!(client.ask("SLOWLOG GET").contains("[blpop nothing]"));
    assert!(client.ask("INFO stats").contains("total_commands_processed:40"));
    assert!(client.ask("DBSIZE").parse::<i64>().expect("a number") > 1000);
    assert_eq!(client.ask("KEYS big"), "[big]");
    assert_eq!(client.ask("CONFIG SET maxmemory-policy allkeys-lru"), "OK");
    let mut cursor = "0".to_owned();
    let mut seen = 0;
    loop {
        let page = client.ask(&format!("SCAN {cursor} COUNT 500"));
        let mut words = page
            .trim_matches(['[', ']'])
            .split([' ', '['])
            .filter(|word| !word.is_empty());
        cursor = words.next().expect("a cursor").into();
        seen += words.count();
        if cursor == "0" {
            break;
        }
    }
    assert!(seen > 1000, "{seen}");
    assert_eq!(client.ask("FLUSHALL"), "OK");
    assert_eq!(client.ask("DBSIZE"), "0");
    let page = http(&proxy.addrs[1], "/metrics");
    assert!(
        page.contains("ferrite_cache_proxy_request_seconds_count{pool=\"main\",command=\"get\"} 2000"),
        "{page}"
    );
    let of_server = |figure: &str| {
        let name = format!(
            "ferrite_cache_proxy_server_{figure}{{pool=\"main\",server=\"{}\"}} ",
            server.addr
        );
        let value = page.lines().find_map(|line| line.strip_prefix(&name)).expect("is there");
        value.parse::<f64>().expect("a number")
    };
    assert_eq!((of_server("healthy"), of_server("errors_total")), (1.0, 1.0));
    // Every request except the blocking one has a latency.
    assert!(of_server("seconds_count") > 4000.0 && of_server("seconds_sum") > 0.0);
    assert!(http(&proxy.addrs[1], "/healthz").contains("200 OK"));
    let mut other = proxy.client();
    let id = client.ask("CLIENT ID");
    assert_eq!(other.ask(&format!("CLIENT KILL ID {id}")), "1");
    assert!(client.is_closed());
}

/// Writes a new self-signed certificate and its key to `dir`, and returns their paths.
fn certificate(dir: &std::path::Path, name: &str) -> [String; 2] {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".into(), "127.0.0.1".into()]).expect("makes");
    let (cert, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")));
    std::fs::write(&cert, made.cert.pem()).expect("writes");
    std::fs::write(&key, made.signing_key.serialize_pem()).expect("writes");
    [cert, key].map(|path| path.to_str().expect("is text").to_owned())
}

/// Starts a server that also accepts TLS, and returns its TLS port.
fn redis_with_tls(cert: &str, key: &str) -> (Server, String) {
    let port = free_port().to_string();
    let server = redis_with(&[
        "--tls-port",
        &port,
        "--tls-cert-file",
        cert,
        "--tls-key-file",
        key,
        "--tls-ca-cert-file",
        cert,
        "--tls-auth-clients",
        "no",
    ]);
    (server, port)
}

#[test]
fn a_server_whose_certificate_is_not_trusted_is_sent_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let ([cert, key], [other, _]) = (certificate(dir.path(), "server"), certificate(dir.path(), "other"));
    let (server, port) = redis_with_tls(&cert, &key);
    let mut direct = Client::connect(&server.addr);
    // Once it replies, it listens on both ports.
    assert_eq!(direct.ask("PING"), "PONG");
    let set_trusting = |authority: &str| {
        let config = pool(&[&server], &format!("server-tls = true\nserver-tls-ca = {authority:?}"));
        let proxy = Proxy::start(&config.replace(&server.addr, &format!("127.0.0.1:{port}")));
        proxy.client().ask("SET a 1")
    };
    let rejected = set_trusting(&other);
    assert!(
        rejected.starts_with("!ERR server") && rejected.contains("certificate"),
        "{rejected}"
    );
    assert_eq!(direct.ask("EXISTS a"), "0");
    assert_eq!(set_trusting(&cert), "OK");
}

#[test]
fn tls_on_both_sides() {
    let dir = tempfile::tempdir().expect("a directory");
    let make = |name: &str| certificate(dir.path(), name);
    let ([server_cert, server_key], [cert, key]) = (make("server"), make("proxy"));
    let (server, port) = redis_with_tls(&server_cert, &server_key);
    let config = pool(
        &[&server],
        &format!("server-tls = true\nserver-tls-ca = {server_cert:?}\ntls-certificate = {cert:?}\ntls-key = {key:?}"),
    )
    .replace(&server.addr, &format!("127.0.0.1:{port}"));
    let proxy = Proxy::start(&config);
    let proxy_port = proxy.addrs[0].rsplit(':').next().expect("a port");
    let tool = program("redis-cli", "redis-tools");
    let ask = |words: &[&str]| {
        let ran = std::process::Command::new(&tool)
            .args(["-h", "127.0.0.1", "-p", proxy_port, "--tls", "--cacert", &cert])
            .args(words)
            .output();
        String::from_utf8_lossy(&ran.expect("runs").stdout).trim().to_owned()
    };
    assert_eq!(ask(&["SET", "a", "1"]), "OK");
    assert_eq!(ask(&["GET", "a"]), "1");
    // Replace the certificate. Clients that trust only the new one must be served.
    make("proxy");
    eventually("the new certificate is presented", || ask(&["GET", "a"]) == "1");
    // Once client certificates are required, a client without one is rejected.
    let [own, own_key] = make("client");
    let guarded = config.clone() + &format!("tls-client-ca = {own:?}\n");
    std::fs::write(&proxy.file, guarded).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("a certificate is asked for", || ask(&["GET", "a"]) != "1");
    assert_eq!(ask(&["--cert", &own, "--key", &own_key, "GET", "a"]), "1");
    // A client without TLS is rejected.
    let mut bare = proxy.client();
    bare.send(b"PING\r\n");
    let mut first = [0u8; 1];
    let count = bare.io.read(&mut first).unwrap_or(0);
    assert!(count == 0 || first != *b"+");
}

#[test]
fn one_slow_server_does_not_take_all_requests() {
    let servers = [redis(), redis()];
    let config = pool(
        &servers.each_ref(),
        "in-flight-max = 5\ntimeout-request = \"1m\"\nhash = \"murmur\"",
    );
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1\nadmin-addr = \"127.0.0.1:0\""));
    let mut client = proxy.client();
    let is_at_first = |key: &String| Client::connect(&servers[0].addr).ask(&format!("EXISTS {key}")) == "1";
    let keys: Vec<_> = (0..100).map(|number| format!("k{number}")).collect();
    keys.iter()
        .for_each(|key| assert_eq!(client.ask(&format!("SET {key} 1")), "OK"));
    let slow: Vec<_> = keys.iter().filter(|key| is_at_first(key)).take(10).collect();
    let fast = keys.iter().find(|key| !is_at_first(key)).expect("both have keys");
    servers[0].process.signal(rustix::process::Signal::STOP);
    slow.iter().for_each(|key| client.command(&format!("GET {key}")));
    let rejected = format!("server_refused_total{{pool=\"main\",server=\"{}\"}} 5\n", servers[0].addr);
    eventually("five wait, and five are rejected", || {
        http(&proxy.addrs[1], "/metrics").contains(&rejected)
    });
    // The same thread still serves other clients. The server resumes only afterwards, and the waiting requests have not timed
    // out.
    assert_eq!(proxy.client().ask(&format!("GET {fast}")), "1");
    servers[0].process.signal(rustix::process::Signal::CONT);
    let answers: Vec<_> = slow.iter().map(|_| client.answer()).collect();
    assert_eq!(answers[..5], ["1"; 5]);
    let is_rejection = |answer: &String| answer.contains("too many requests in flight");
    assert!(answers[5..].iter().all(is_rejection), "{answers:?}");
    assert_eq!(client.ask(&format!("GET {}", slow[0])), "1");
}

#[test]
fn a_hung_server_applies_backpressure_to_large_requests() {
    const SIZE: usize = 8_000_000;
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "timeout-request = \"1m\""));
    let mut client = proxy.client();
    assert_eq!(client.ask("GET k"), "(nil)");
    server.process.signal(rustix::process::Signal::STOP);
    let request = [
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${SIZE}\r\n").as_bytes(),
        &vec![b'x'; SIZE],
        b"\r\n",
    ]
    .concat();
    let requests = request.repeat(20);
    client
        .io
        .set_write_timeout(Some(std::time::Duration::from_secs(1)))
        .expect("takes a timeout");
    let mut rest = requests.as_slice();
    while let Ok(count @ 1..) = client.io.write(rest) {
        rest = &rest[count..];
    }
    assert!(rest.len() > requests.len() / 2, "{} bytes are left", rest.len());
    server.process.signal(rustix::process::Signal::CONT);
    client.io.set_write_timeout(None).expect("takes none");
    client.send(rest);
    (0..20).for_each(|_| assert_eq!(client.answer(), "OK"));
}

#[test]
fn a_client_with_many_unread_large_replies_is_disconnected() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "reply-max = \"8MiB\"\ntimeout-request = \"1m\""));
    let (mut client, mut steady) = (proxy.client(), proxy.client());
    assert_eq!(steady.ask("SETRANGE large 7999999 x"), "8000000");
    // Use one write, because a later one might find the connection closed.
    let gets = b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n".repeat(30);
    client.send(&gets);
    let mut is_alone = || steady.ask("INFO clients").contains("connected_clients:1\r");
    eventually("it is disconnected", &mut is_alone);
    // The limit also applies to replies that wait behind a reply from another server.
    let has = |server: &Server, key: &str| Client::connect(&server.addr).ask(&format!("EXISTS {key}")) == "1";
    let slow = servers.iter().find(|server| !has(server, "large")).expect("one has it");
    let mut client = proxy.client();
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| client.ask(&format!("SET {key} 1")) == "OK" && has(slow, key));
    slow.process.signal(rustix::process::Signal::STOP);
    client.command(&format!("GET {}", key.expect("some are there")));
    client.send(&gets);
    eventually("it is disconnected too", &mut is_alone);
}

/// The reply is written immediately, and nothing else wakes the client's task.
#[test]
fn reading_continues_after_a_large_reply() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = proxy.client();
    for size in (1..20).map(|size| size * 200_000) {
        assert_eq!(client.ask(&format!("ECHO {}", "x".repeat(size))).len(), size);
    }
}

#[test]
fn module_commands_are_learned_from_a_server() {
    // A mock of a server with a module.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = listener.local_addr().expect("has an address").to_string();
    let _server = base::thread::spawn("module", move || {
        for link in listener.incoming() {
            let Ok(mut link) = link else { break };
            let _link = base::thread::spawn("link", move || {
                let mut buffer = [0u8; 4096];
                while let Ok(count @ 1..) = link.read(&mut buffer) {
                    let request = String::from_utf8_lossy(&buffer[..count]).to_lowercase();
                    let fact = |name| format!("*6\r\n$8\r\ndemo.{name}\r\n:-2\r\n*1\r\n+readonly\r\n:1\r\n:1\r\n:1\r\n");
                    let facts = format!("*2\r\n{}{}", fact("ttl"), fact("get"));
                    let reply = match request {
                        request if request.contains("demo.get") => "+served\r\n",
                        request if request.contains("command") => &facts,
                        _ => "+PONG\r\n",
                    };
                    if std::io::Write::write_all(&mut link, reply.as_bytes()).is_err() {
                        break;
                    }
                }
            });
        }
    });
    // Users can be allowed module commands by group and by name.
    let config = format!(
        "[server]\nadmin-addr = \"127.0.0.1:0\"\n[[pools]]\nname = \"main\"\nlisten = \"127.0.0.1:0\"\nservers = [{addr:?}]\n\
         learn-commands = true\n[[pools.users]]\nname = \"default\"\ncommands = [\"@read\"]\n\
         [[pools.users]]\nname = \"getter\"\ncommands = [\"demo.get\"]\n"
    );
    let proxy = Proxy::start(&config);
    let mut client = proxy.client();
    eventually("the command is known", || client.ask("DEMO.GET k") == "served");
    assert!(client.ask("DEMO.SET k").starts_with("!ERR unknown command"));
    assert_eq!(client.ask("AUTH getter any"), "OK");
    assert_eq!(client.ask("DEMO.GET k"), "served");
    assert!(client.ask("DEMO.TTL k").starts_with("!NOPERM"));
    // Learned commands are not counted under each other's names.
    assert!(!http(&proxy.addrs[1], "/metrics").contains("command=\"demo.ttl\""));
}

#[test]
fn commands_of_a_real_module_are_learned_and_served() {
    let module = program("redisearch.so", "redis-redisearch");
    let server = redis_with(&["--loadmodule", module.to_str().expect("is text")]);
    let proxy = Proxy::start(&pool(&[&server], "learn-commands = true"));
    let mut client = proxy.client();
    eventually("the commands are known", || {
        !client.ask("FT.SEARCH books x").starts_with("!ERR unknown command")
    });
    assert_eq!(client.ask("FT.CREATE books SCHEMA title TEXT year NUMERIC"), "OK");
    for (number, title) in [(1, "ferrite"), (2, "copper")] {
        let added = client.ask(&format!("FT.ADD books book:{number} 1.0 FIELDS title {title} year 2026"));
        assert_eq!(added, "OK");
    }
    assert_eq!(client.ask("FT.SEARCH books ferrite NOCONTENT"), "[1 book:1]");
    assert!(client.ask("FT.NONE books").starts_with("!ERR unknown command"));
    // Clients see the learned commands too.
    assert!(client.ask("COMMAND INFO ft.search").starts_with("[[ft.search "));
    assert_eq!(client.ask("GET none"), "(nil)");
}

#[test]
fn a_stop_waits_for_a_client_that_reads_slowly() {
    let server = redis();
    assert_eq!(Client::connect(&server.addr).ask("SETRANGE large 5999999 x"), "6000000");
    // The size of the socket buffer is unknown. For some of these sizes, only the end of the reply waits in the proxy.
    let mut served: Vec<_> = (1..15)
        .rev()
        .map(|size| {
            let proxy = Proxy::start(&pool(&[&server], "").replace("threads = 2", "threads = 2\ndrain = \"50s\""));
            let client = proxy.client();
            (size * 400_000, proxy, client)
        })
        .collect();
    for (size, proxy, client) in &mut served {
        client.command(&format!("GETRANGE large 0 {}", *size - 1));
        let header = format!("${size}\r\n");
        assert_eq!(client.bytes(header.len()), header.as_bytes());
        proxy.process.signal(rustix::process::Signal::TERM);
    }
    // The last proxy has nothing left to send. By the time it exits, the others would have exited too if they did not wait.
    let last = served
        .last_mut()
        .map(|(_, proxy, _)| &mut proxy.process.0)
        .expect("there are some");
    eventually("the proxy with the shortest reply ends", || {
        last.try_wait().is_ok_and(|ended| ended.is_some())
    });
    for (size, _, client) in &mut served {
        assert!(client.bytes(*size + 2).ends_with(b"\r\n"));
    }
}

#[test]
fn the_command_line_checks_and_converts() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |args: &[&str]| {
        let ran = std::process::Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"))
            .args(args)
            .output();
        let ran = ran.expect("runs");
        let text = |bytes| String::from_utf8(bytes).expect("is text");
        (ran.status.code(), text(ran.stdout), text(ran.stderr))
    };
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("writes");
        path.to_str().expect("is text").to_owned()
    };
    let bad = file("bad.toml", "[[pools]]\nname = \"a\"\nlisten = \"x\"\nhash-tag = \"{\"\n");
    let (code, _, output) = run(&["serve", "--config", &bad, "--check-config"]);
    assert_eq!(code, Some(1));
    for key in ["listen", "hash-tag", "servers"] {
        assert!(output.contains(key), "{key} not in {output}");
    }
    let yaml = file(
        "nutcracker.yml",
        "alpha:\n  listen: 127.0.0.1:22121\n  hash: crc32a\n  distribution: modula\n  redis: true\n  timeout: 400\n  servers:\n   - 10.0.0.1:6379:1 one\n",
    );
    let (code, made, _) = run(&["convert", &yaml]);
    assert_eq!(code, Some(0));
    let made = file("made.toml", &made);
    let (code, _, output) = run(&["serve", "--config", &made, "--check-config"]);
    assert_eq!(code, Some(0), "{output}");
    let config = cache_proxy::config::Config::load(std::path::Path::new(&made)).expect("reads");
    assert_eq!(config.pools[0].servers, ["10.0.0.1:6379:1 one"]);
    assert_eq!(config.pools[0].hash, cache_proxy::hash::Hash::Crc32a);
}
