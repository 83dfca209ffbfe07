//! bazel-remote's flags and environment variables.

use base::ByteSize;
use build_cache::config::{Config, Role};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::common::{SECRET_HASH, binary, spawn};

/// Runs the binary and returns its exit code, stdout and stderr. Words such as `DIR=x` become `BAZEL_REMOTE_*` variables.
fn run(line: &str) -> (Option<i32>, String, String) {
    let mut command = binary();
    for word in line.split(' ') {
        match word.split_once('=').filter(|_| !word.starts_with('-')) {
            Some((name, value)) => command.env(format!("BAZEL_REMOTE_{name}"), value),
            None => command.arg(word),
        };
    }
    let output = command.output().expect("runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn config(line: &str) -> Config {
    let (code, stdout, stderr) = run(&format!("{line} --print-config"));
    assert_eq!(code, Some(0), "{line}: {stderr}");
    toml::from_str(&stdout).expect("a configuration")
}

#[tokio::test]
async fn variables_alone_start_a_server_on_two_ports() {
    let dir = tempfile::tempdir().expect("a directory");
    let htpasswd = dir.path().join("htpasswd");
    std::fs::write(&htpasswd, format!("ci:{SECRET_HASH}\n")).expect("writes");
    let mut command = binary();
    command
        .env("BAZEL_REMOTE_DIR", dir.path())
        .env("BAZEL_REMOTE_HTPASSWD_FILE", htpasswd)
        .envs([
            ("BAZEL_REMOTE_MAX_SIZE", "1"),
            ("BAZEL_REMOTE_HTTP_ADDRESS", "localhost:0"),
            ("BAZEL_REMOTE_GRPC_ADDRESS", "127.0.0.1:0"),
            ("BAZEL_REMOTE_UNAUTHENTICATED_READS", "1"),
        ]);
    let server = spawn(dir.path(), &mut command);
    assert_eq!(server.stats()["store"]["max_bytes"], 1 << 30);
    assert_eq!(server.status("PUT", "/dav/a", b""), 401);
    assert_eq!(server.status_as("ci:secret", "PUT", "/dav/a"), 201);
    let log = server.log();
    let mut addresses = log.split_whitespace().filter_map(|word| word.strip_prefix("address="));
    let second = addresses.find(|address| *address != server.addr).expect(&log);
    let channel = Channel::from_shared(format!("http://{second}"))
        .expect("a URL")
        .connect_lazy();
    HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await
        .expect("is serving");
}

#[test]
fn listen_addresses_are_translated() {
    for (line, main, second) in [
        ("--dir d", "127.0.0.1:8080", "127.0.0.1:9092"),
        ("--dir d --http_address :80", "0.0.0.0:80", "0.0.0.0:9092"),
        ("--dir d --host ::1 --port 1 --grpc_port 2", "[::1]:1", "[::1]:2"),
        ("--dir d --grpc_address none", "127.0.0.1:8080", ""),
        ("DIR=d GRPC_PORT=0 PORT=1 --port 2", "127.0.0.1:2", ""),
        ("serve --dir d --addr 127.0.0.1:3", "127.0.0.1:3", ""),
        ("serve PORT=tcp://127.0.0.1:8080", "127.0.0.1:8980", ""),
    ] {
        let server = config(line).server;
        assert_eq!((&*server.addr, &*server.grpc_addr), (main, second), "{line}");
    }
}

#[test]
fn storage_and_access_settings_are_translated() {
    let store = config("--max_size 5 --max_size_hard_limit 6 --max_blob_size=9223372036854775807").store;
    assert_eq!(
        [store.size_soft, store.size_max, store.blob_max],
        [5, 6, 1024].map(ByteSize::gib)
    );
    let mutual = config("--tls_ca_file a --tls_cert_file b --tls_key_file c --allow_unauthenticated_reads=false");
    assert_eq!((mutual.access.anonymous, mutual.tls.client_role), (Role::None, Role::Write));
    assert_eq!(config("--htpasswd_file a").access.anonymous, Role::None);
    assert_eq!(config("GCS_BUCKET=b").upstream.url, "gs://b/ferrite");
    assert_eq!(config("S3_BUCKET=b --s3.prefix /p/").upstream.url, "s3://b/p/ferrite");
}

#[test]
fn unsupported_settings_warn_or_fail() {
    for (line, expected, message) in [
        ("--storage_mode uncompressed", 0, "warning: --storage_mode"),
        ("AZBLOB_PREFIX=p", 0, "warning: BAZEL_REMOTE_AZBLOB_PREFIX"),
        ("LDAP_URL=x", 1, "LDAP is not supported"),
        ("CONFIG_FILE=x", 1, "--config_file is not supported"),
        ("--min_tls_version 1.3", 1, "--min_tls_version"),
        ("MAX_SIZE=5GB", 1, "BAZEL_REMOTE_MAX_SIZE"),
        ("--http_address unix://a.sock", 1, "expected a TCP address"),
        ("--grpc_address :9092", 1, "--allow-insecure"),
        ("--htpasswd_file missing", 1, "cannot read htpasswd file missing"),
    ] {
        let (code, _, stderr) = run(&format!("{line} --check-config"));
        assert!(
            code == Some(expected) && stderr.contains(message),
            "{line}: {code:?} {stderr}"
        );
    }
}
