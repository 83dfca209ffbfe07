//! Real clients: Python libraries from PyPI, and the Redis command-line tools.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::harness::*;

/// The versions that the tests run with.
const PACKAGES: [&str; 3] = ["redis==8.1.0", "pymemcache==4.0.0", "pylibmc==1.6.3"];

/// Returns a directory with the packages, and installs them if it is missing.
fn packages() -> &'static PathBuf {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| {
        let name = format!("python-{}", PACKAGES.join("-").replace("==", "-"));
        let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        // Tests may run in separate processes.
        let lock = std::fs::File::create(dir.with_extension("lock")).expect("create the lock file");
        lock.lock().expect("lock");
        if !dir.is_dir() {
            let staging = dir.with_extension("new");
            let mut command = Command::new(program("python3", "python3"));
            command.args([
                "-m",
                "pip",
                "install",
                "--quiet",
                "--disable-pip-version-check",
                "--upgrade",
                "--target",
            ]);
            let installed = command.arg(&staging).args(PACKAGES).output().expect("python3 runs");
            let output = String::from_utf8_lossy(&installed.stderr);
            assert!(installed.status.success(), "is python3-pip installed? {output}");
            std::fs::rename(&staging, &dir).expect("moves");
        }
        dir
    })
}

/// Runs a part of `clients.py`.
pub fn python(what: &str, addr: &str, rest: &[String]) {
    // Tests run in their package's directory. The compile-time path may belong to another checkout that shares the target
    // directory.
    let script = "tests/cache_proxy/clients.py";
    let port = addr.rsplit(':').next().expect("a port");
    let mut command = Command::new(program("python3", "python3"));
    command.env("PYTHONPATH", packages()).args([script, what, port]).args(rest);
    let ran = command.output().expect("runs");
    assert!(ran.status.success(), "{what}:\n{}", String::from_utf8_lossy(&ran.stderr));
}

#[test]
fn redis_py_with_its_defaults() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "hash-tag = \"{}\"\nadmin = true"));
    python("redis", &proxy.addrs[0], &[]);
}

#[test]
fn pymemcache_and_libmemcached() {
    let servers = [memcached(), memcached(), memcached()];
    let weighted: Vec<_> = servers
        .iter()
        .zip([1, 3, 2])
        .map(|(server, weight)| format!("{}:{weight}", server.addr))
        .collect();
    let mut config = pool(&servers.each_ref(), "protocol = \"memcached\"\nhash = \"md5\"");
    for (server, weighted) in servers.iter().zip(&weighted) {
        config = config.replace(&format!("{:?}", server.addr), &format!("{weighted:?}"));
    }
    let proxy = Proxy::start(&config);
    python("pymemcache", &proxy.addrs[0], &[]);
    python("libmemcached", &proxy.addrs[0], &weighted);
}

#[test]
fn redis_cli_and_redis_benchmark() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "admin = true"));
    let port = proxy.addrs[0].rsplit(':').next().expect("a port");
    let cli = |args: &[&str]| {
        let ran = Command::new(program("redis-cli", "redis-tools"))
            .args(["-p", port])
            .args(args)
            .output();
        String::from_utf8_lossy(&ran.expect("runs").stdout).trim().to_owned()
    };
    assert_eq!(cli(&["SET", "greeting", "hello"]), "OK");
    assert_eq!(cli(&["GET", "greeting"]), "hello");
    assert_eq!(cli(&["-n", "5", "GET", "greeting"]), "");
    assert_eq!(cli(&["HSET", "h", "f", "v"]), "1");
    assert_eq!(cli(&["-3", "HGETALL", "h"]), "f v");
    // Mass insertion, then a scan of all servers.
    let mut pipe = Command::new(program("redis-cli", "redis-tools"))
        .args(["-p", port, "--pipe"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("runs");
    let lines: String = (0..1000).map(|number| format!("SET piped{number} x\r\n")).collect();
    std::io::Write::write_all(&mut pipe.stdin.take().expect("is piped"), lines.as_bytes()).expect("writes");
    let output = pipe.wait_with_output().expect("ends");
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.contains("errors: 0, replies: 1000"), "{output}");
    assert_eq!(cli(&["--scan", "--pattern", "piped*"]).lines().count(), 1000);
    assert!(cli(&["--bigkeys"]).contains("Sampled 1002 keys"));
    let ran = Command::new(program("redis-benchmark", "redis-tools"))
        .args(["-p", port, "-q", "-n", "2000", "-c", "20", "-P", "8", "-r", "100"])
        .output()
        .expect("runs");
    let output = String::from_utf8_lossy(&ran.stdout).into_owned() + &String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success() && output.contains("MSET (10 keys)"), "{output}");
    assert!(!output.to_lowercase().contains("err"), "{output}");
}
