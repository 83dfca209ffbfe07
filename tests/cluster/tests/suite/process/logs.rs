//! The audit log, and the rotation of `log.file`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use rustix::fs::{Mode, OFlags};
use test_cluster::{Cluster, Part, SmallDisk};

use crate::process::must;

/// Sends a request that must succeed, and returns the client's address, which HTTP libraries hide.
fn send(to: SocketAddr, method: &str, path: &str, body: &str) -> SocketAddr {
    let mut socket = TcpStream::connect(to).unwrap();
    let length = body.len();
    write!(
        socket,
        "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.contains(" 200 OK"), "{response}");
    socket.local_addr().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_logged_with_their_caller_also_when_forwarded() {
    let cluster = Cluster::start(&[Part::Both, Part::Pd], &[]);
    let succeeds = |line: &str| {
        cluster
            .ctl(&line.split(' ').collect::<Vec<_>>())
            .status
            .success()
            .then_some(())
    };
    must("the first member leads", || succeeds("member transfer-leader pd-1"));
    let must_log = |node: usize, words: &[&str]| {
        must(&format!("node {node} logs {words:?}"), || {
            let log = cluster.nodes[node].log();
            assert!(!log.contains("private"), "{log}");
            log.lines()
                .any(|line| words.iter().all(|word| line.contains(word)))
                .then_some(())
        });
    };

    must("the rule is set", || {
        succeeds("placement rule set billing/one --count 5 --start private")
    });
    must_log(
        0,
        &[
            "caller=\"127.0.0.1:",
            "ChangeSchedule",
            "status=\"Ok\"",
            "billing",
            "start_key: <hidden>",
        ],
    );
    assert!(succeeds("store drain 4711").is_none());
    must_log(0, &["DrainStore(4711)", "status=\"InvalidArgument\""]);

    let follower = cluster.nodes[1].pd_addr;
    let caller = format!(
        "caller=\"{}\"",
        send(follower, "POST", "/pd/api/v1/config", r#"{"max-replicas": 1}"#)
    );
    must_log(1, &[&caller, "POST /pd/api/v1/config", "status=\"200\"", "max-replicas"]);
    must_log(0, &[&caller, "via=", "POST /pd/api/v1/config", "max-replicas"]);

    let put = PutRequest {
        key: "private".into(),
        value: "private".into(),
        ..PutRequest::default()
    };
    KvClient::connect(format!("http://{follower}"))
        .await
        .unwrap()
        .put(put)
        .await
        .unwrap();
    must_log(0, &["via=", "etcdserverpb.KV/Put"]);
}

/// Starts a node that logs to `path`, in files of 4 KiB.
fn logging_to(path: &Path, old_files_max: usize) -> (Cluster, tempfile::NamedTempFile) {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &config,
        format!("[log]\nfile = {path:?}\nfile-size = '4KiB'\nold-files-max = {old_files_max}"),
    )
    .unwrap();
    (Cluster::one(&["--config", config.path().to_str().unwrap()]), config)
}

/// Makes the node log about 1 KiB that includes `mark`.
fn log(cluster: &Cluster, mark: &str) {
    send(
        cluster.nodes[0].status,
        "PUT",
        &format!("/log-level?{mark};{}", "x".repeat(700)),
        "info",
    );
}

#[test]
fn log_file_rotates_without_losing_lines_and_is_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ferrite.log");
    let (mut cluster, _config) = logging_to(&path, 100);
    let mut count = 0;
    must("the log rotates twice", || {
        log(&cluster, &format!("line-{count}"));
        count += 1;
        path.with_extension("log.2").exists().then_some(())
    });
    std::fs::rename(&path, path.with_extension("moved")).unwrap();
    rustix::process::kill_process(cluster.nodes[0].pid(), rustix::process::Signal::HUP).unwrap();
    must("the file is reopened", || path.exists().then_some(()));
    cluster.nodes[0].stop();
    let read = |entry: std::io::Result<std::fs::DirEntry>| std::fs::read_to_string(entry.unwrap().path()).unwrap();
    let all: String = dir.path().read_dir().unwrap().map(read).collect();
    assert!((0..count).all(|line| all.contains(&format!("line-{line};"))));
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_full_log_disk_stops_only_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::under(&dir.path().join("logs"), 1) else {
        return;
    };
    let path = dir.path().join("logs/ferrite.log");
    let (mut cluster, _config) = logging_to(&path, 2);
    must("a rotation is due", || {
        log(&cluster, "before");
        (path.metadata().ok()?.len() > 4096).then_some(())
    });
    disk.fill(0);
    (0..20).for_each(|_| log(&cluster, "full"));
    must("the log rotates", || (path.metadata().ok()?.len() < 4096).then_some(()));
    assert!(cluster.ctl(&["put", "k", "v"]).status.success());
    disk.free();
    must("the log continues", || {
        log(&cluster, "after");
        std::fs::read_to_string(&path).ok()?.contains("after;").then_some(())
    });
    cluster.nodes[0].stop();
}

#[test]
fn a_node_serves_and_stops_while_nobody_reads_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, Mode::RWXU).unwrap();
    let mut pipe = std::fs::File::from(rustix::fs::open(&path, OFlags::RDWR | OFlags::NONBLOCK, Mode::empty()).unwrap());
    let stall = |mut pipe: &std::fs::File| while pipe.write(b"\n").is_ok() {};
    let config = dir.path().join("ferrite.toml");
    std::fs::write(&config, format!("log.file = {path:?}")).unwrap();
    let mut cluster = Cluster::one(&["--config", config.to_str().unwrap()]);
    stall(&pipe);
    for command in ["region --split-at m", "placement scheduler balance off", "put z 1"] {
        must("a command succeeds", || {
            cluster.new_ctl().line(command).output().status.success().then_some(())
        });
    }
    let mut log = String::new();
    must("the lines that have waited are written", || {
        let _would_block = pipe.read_to_string(&mut log);
        (log.contains("region split") && log.contains("ChangeSchedule")).then_some(())
    });
    stall(&pipe);
    cluster.nodes[0].stop();
}
