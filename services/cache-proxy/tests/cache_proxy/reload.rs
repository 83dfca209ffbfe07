//! Reloading the configuration while clients are connected.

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
        change();
        eventually("the new file is applied", || client.ask("GET where") == expected);
    }
}
