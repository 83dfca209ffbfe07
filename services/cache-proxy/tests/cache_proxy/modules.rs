//! The commands of Redis modules, which the proxy learns from a server.

use std::io::Read as _;

use crate::harness::*;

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
