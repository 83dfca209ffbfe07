//! The sandbox and the limits. The cache proxy's tests compare the replies of scripts with those of Redis.

use std::time::Duration;

use bytes::Bytes;

use super::Limits;
use crate::{Command, Database, Handle, Options, Protocol, Step};

struct Client {
    handle: Handle,
    runtime: tokio::runtime::Runtime,
}

impl Client {
    fn new(scripts: Limits) -> Client {
        let options = Options {
            scripts,
            ..Options::default()
        };
        Client {
            handle: Database::in_memory(options).unwrap().handle(),
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap(),
        }
    }

    /// Returns the reply in RESP2, with spaces for line ends.
    fn call(&self, args: &[&str]) -> String {
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg.as_bytes()));
        let command = Command::parse(args.collect(), 0, Protocol::Resp2).unwrap();
        let replies = self.runtime.block_on(self.handle.execute(vec![Step::Command(command)]));
        let mut out = Vec::new();
        replies.unwrap()[0].encode(Protocol::Resp2, &mut out);
        String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().to_owned()
    }

    fn eval(&self, script: &str) -> String {
        self.call(&["EVAL", script, "0"])
    }

    /// Asserts that each script is stopped with `reason`, also inside everything that catches errors, and that it writes nothing.
    fn assert_stopped(&self, scripts: &[&str], reason: &str) {
        for script in scripts {
            for catcher in [
                "f()",
                "pcall(f)",
                "while true do pcall(pcall, f) end",
                "xpcall(f, function() while true do end end)",
                "xpcall(error, f)",
                "coroutine.resume(coroutine.create(f))",
                "pcall(coroutine.wrap(f))",
                "pcall(string.gsub, 'a', 'a', f)",
            ] {
                let reply = self.eval(&format!(
                    "redis.call('set', 'k', 1) local function f() {script} end {catcher} return 1"
                ));
                assert!(reply.starts_with(reason), "{script} in {catcher}: {reply}");
                assert_eq!(self.call(&["EXISTS", "k"]), ":0", "{script} in {catcher}");
            }
        }
    }
}

/// Limits that only memory can exceed, even on a busy machine.
fn memory_limits(memory_max: usize) -> Limits {
    Limits {
        time_max: Duration::from_secs(600),
        memory_max,
        ..Limits::default()
    }
}

#[test]
fn the_time_limit_cannot_be_caught_or_evaded() {
    let client = Client::new(Limits {
        time_max: Duration::from_millis(10),
        memory_max: 1 << 30,
        ..Limits::default()
    });
    let endless = [
        "while true do end",
        "local function g() return g() end g()",
        "while true do redis.pcall('get', 'k') end",
        "string.find(('a'):rep(500), ('.-'):rep(30) .. 'b')",
        "string.match(('a'):rep(60), ('a?'):rep(60) .. ('a'):rep(61))",
        "for _ in string.gmatch(('('):rep(1e6), '%b()') do end",
        "string.gsub(('a'):rep(500), ('a*'):rep(30) .. 'b', '')",
        "local function g(n) for _ = 1, 3 do if n > 0 then coroutine.wrap(g)(n - 1) end end end g(50)",
        "local t = {} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
        "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t, t, t, t} end cmsgpack.pack(t)",
        "while true do table.insert({}, -2^20, 1) end",
        "while true do string.rep('', 2^31 - 1) end",
        "while true do collectgarbage() end",
    ];
    client.assert_stopped(&endless, "-ERR the script ran for more than 10ms");
}

#[test]
fn the_memory_limit_cannot_be_caught_or_evaded() {
    let client = Client::new(memory_limits(1 << 20));
    let greedy = [
        "local s = 'x' while true do s = s .. s end",
        "local t = {} for i = 1, 1e9 do t[i] = i end",
        "string.rep('x', 2^30)",
        "local s = ('x'):rep(1e5) s:gsub('.', s)",
        "local s = ('x'):rep(1e5) local function g() return (('ab'):gsub('.', function(c) return c == 'a' and s or g() end)) end g()",
        "local s, t = ('x'):rep(1e5), {} for i = 1, 99 do t[i] = s end cjson.encode(t)",
        "local s, t = ('x'):rep(1e5), {} for i = 1, 99 do t[i] = s end redis.pcall('rpush', 'l', unpack(t))",
        "cjson.decode('[' .. ('{},'):rep(5e4) .. '1]')",
        "local t = {} while true do t[#t + 1] = coroutine.create(function() end) end",
    ];
    client.assert_stopped(&greedy, "-ERR the script needs more than 1MiB of memory");
    let expanding = client.eval("local t = {} for i = 1, 60 do t = {t, t} end return t");
    assert!(expanding.starts_with("-ERR the script needs more than"), "{expanding}");
    assert_eq!(
        client.eval("for i = 1, 1e4 do local s = ('x'):rep(1e3) .. i end return 1"),
        ":1"
    );
}

#[test]
fn extreme_arguments_are_errors() {
    let client = Client::new(memory_limits(64 << 20));
    for (script, expected) in [
        ("return unpack({}, -2^31, 2^31 - 1)", "too many results to unpack"),
        ("return unpack({}, 2^31 - 1, 2^31 - 1)", "too many results to unpack"),
        ("table.insert({}, -2^31, 1)", "position out of bounds"),
        ("table.insert({}, 2^31 + 1, 1)", "position out of bounds"),
        ("local function f() return 1 + f() end f()", "stack overflow"),
        ("local function f() ('a'):gsub('a', f) end f()", "stack overflow"),
        ("return ('a'):rep(1e5):find(('a?'):rep(1e5))", "pattern too complex"),
        ("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting (1001)"),
        (
            "return cjson.decode(('['):rep(1e5))",
            "too many nested data structures (1001)",
        ),
        ("return cmsgpack.unpack(('\\145'):rep(1e5))", "Too many nested tables"),
        ("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "Missing bytes"),
        ("return struct.unpack('bc0', '\\255')", "data string too short"),
        ("return struct.unpack('b', 'a', 2^62)", "data string too short"),
        ("local t = {} t[1] = t return t", "reached lua stack limit"),
    ] {
        let reply = client.eval(script);
        assert!(reply.contains(expected), "{script}: {reply}");
    }
    let long = client.eval(&" ".repeat(super::SOURCE_BYTES_MAX + 1));
    assert!(long.starts_with("-ERR the script has 524289 bytes"), "{long}");
}

#[test]
fn scripts_cannot_reach_files_the_system_or_bytecode() {
    let client = Client::new(memory_limits(64 << 20));
    for name in "io os debug package require module dofile loadfile load getfenv setfenv newproxy print".split(' ') {
        for script in [format!("return {name}"), format!("return loadstring('return {name}')()")] {
            let reply = client.eval(&script);
            assert!(reply.contains(&format!("nonexistent global variable '{name}'")), "{reply}");
        }
    }
    assert_eq!(client.eval("return string.dump or ('').dump"), "$-1");
    let bytecode = client.eval("\x1bLuaQ\0\x01\x04\x08\x04\x08\0");
    assert!(bytecode.contains("attempt to load a binary chunk"), "{bytecode}");
    let loaded = client.eval("return select(2, loadstring('\\27LuaQ\\0\\1\\4\\8\\4\\8\\0'))");
    assert!(loaded.contains("attempt to load a binary chunk"), "{loaded}");
}

#[test]
fn scripts_leave_no_state_behind() {
    let client = Client::new(memory_limits(64 << 20));
    for script in [
        "x = 1",
        "_G.x = 1",
        "type = 1",
        "KEYS = 1",
        "redis.call = 1",
        "string.x = 1",
        "rawset(_G, 'x', 1)",
        "rawset(cjson, 'encode', 1)",
        "table.insert(math, 1)",
        "setmetatable(_G, nil)",
        "setmetatable(string, {})",
        "getmetatable('').__index.len = 1",
        "getmetatable('').__add = 1",
        "getmetatable(_G).__newindex = nil",
        "loadstring('x = 1')()",
    ] {
        let reply = client.eval(script);
        assert!(reply.starts_with("-ERR"), "{script}: {reply}");
    }
    let change = "redis.setresp(3) cjson.encode_number_precision(2) math.randomseed(1) collectgarbage('stop') KEYS[1] = 'x' \
                  redis.call('select', 1) redis.call('set', 'k', 1) return tostring(math.random())";
    let observe = "return {type(redis.call('get', 'k')), cjson.encode(1.234), #KEYS, tostring(math.random())}";
    let seeded = client.eval("math.randomseed(1) math.random() return tostring(math.random())");
    // Both scripts run on one thread, and so in one interpreter.
    let command = |script: &'static str| Command::parse(vec!["eval".into(), script.into(), "0".into()], 0, Protocol::Resp2);
    let steps = [change, observe].map(|script| Step::Command(command(script).unwrap()));
    let replies = client.runtime.block_on(client.handle.execute(steps.into())).unwrap();
    let mut out = Vec::new();
    replies[1].encode(Protocol::Resp2, &mut out);
    let observed = String::from_utf8(out).unwrap().replace("\r\n", " ");
    assert!(observed.starts_with("*4 $7 boolean $5 1.234 :0 $"), "{observed}");
    assert!(!observed.contains(&seeded), "{observed}");
}

#[test]
fn an_error_keeps_the_earlier_writes() {
    let client = Client::new(memory_limits(64 << 20));
    assert!(
        client
            .eval("redis.call('set', 'k', 'x') redis.call('incr', 'k')")
            .starts_with("-ERR value is not")
    );
    assert_eq!(client.call(&["GET", "k"]), "$1 x");
}

#[test]
fn flushing_can_be_forbidden() {
    let client = Client::new(Limits {
        may_flush: false,
        ..memory_limits(64 << 20)
    });
    let reply = client.eval("redis.call('set', 'k', 1) redis.call('FlushAll')");
    assert!(reply.starts_with("-ERR scripts may not flush"), "{reply}");
    assert_eq!(client.call(&["EXISTS", "k"]), ":1");
}
