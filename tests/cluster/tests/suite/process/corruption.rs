//! Starts a process on unexpected data: from another cluster, of another API version, or corrupt. The process must either fail
//! with a one-line error or return every value as written. It must never return a wrong value or panic.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use client::{ClientOptions, RawClient};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::process::{Server, TIMEOUT, assert_rejected, must, run_in};

/// Together the values are large enough for the engine to flush SSTs with its smallest memtable.
const KEYS: u32 = 3000;
const VALUE_BYTES: usize = 1500;
/// The deadline for reads of corrupt data, which the client may retry until then.
const SHORT_DEADLINE: Duration = Duration::from_secs(2);

fn key(number: u32) -> String {
    format!("key-{number:05}")
}

/// The values do not compress, so that each batch takes its full size in the Raft log.
fn value(number: u32) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number.into()).fill_bytes(&mut value);
    value
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(work)
}

async fn connect(server: &mut Server) -> RawClient {
    let pd = server.logged("placement driver started", "address");
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    RawClient::connect(&[pd], options).await.expect("connect")
}

/// Runs a server on `dir`, writes the keys, and stops it either gracefully or with SIGKILL.
fn fill(dir: &Path, gently: bool) {
    let mut server = Server::start(dir, &["--config", &small_memtables(dir)]);
    block_on(async {
        let client = connect(&mut server).await;
        for first in (0..KEYS).step_by(100) {
            let pairs = (first..first + 100).map(|number| (key(number), value(number)));
            client.batch_put(pairs).await.expect("batch put");
        }
    });
    if gently {
        server.signal(rustix::process::Signal::TERM);
        assert!(server.wait().success());
    }
}

fn small_memtables(dir: &Path) -> String {
    let file = dir.join("small.toml");
    std::fs::write(&file, "[engine]\nmemtable-size = \"1MiB\"\nblob-threshold = \"1KiB\"\n").expect("write the configuration");
    file.display().to_string()
}

/// Starts a server on corrupt data and reads every key, each within `deadline`. Returns the error from startup or from a failed
/// read, or `None` if all values were read. Panics if a read returns a wrong value.
fn read_error(dir: &Path, deadline: Duration) -> Option<String> {
    let mut server = Server::start(dir, &[]);
    let ready = must("it serves or ends", || match server.child.try_wait().expect("a child") {
        Some(_) => Some(false),
        None => server.has_logged("store started").then_some(true),
    });
    let failed_read = ready.then(|| block_on(check(&mut server, deadline))).and_then(Result::err);
    if ready && server.child.try_wait().expect("a child").is_none() {
        return failed_read;
    }
    let status = server.wait();
    let reported = server.messages();
    assert_eq!(status.code(), Some(2), "{reported:#?}");
    assert_eq!(
        reported.iter().filter(|line| line.starts_with("ferrite: ")).count(),
        1,
        "{reported:#?}"
    );
    Some(reported.join("\n"))
}

async fn check(server: &mut Server, deadline: Duration) -> Result<(), String> {
    let pd = server.logged("placement driver started", "address");
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&[pd], options).await.map_err(|error| error.to_string())?;
    for number in 0..KEYS {
        // Stop at the first failure, because later reads would fail too.
        let found = client.get(key(number)).await.map_err(|error| format!("{error:?}"))?;
        assert_eq!(found.as_deref(), Some(value(number).as_slice()), "key {number}");
    }
    Ok(())
}

/// Returns the non-empty files under `dir` whose path contains `part`, largest first.
fn files(dir: &Path, part: &str) -> Vec<(u64, PathBuf)> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder") {
            let entry = entry.expect("an entry");
            let meta = entry.metadata().expect("its kind");
            if meta.is_dir() {
                folders.push(entry.path())
            } else {
                found.push((meta.len(), entry.path()))
            }
        }
    }
    found.retain(|(size, path)| *size > 0 && path.display().to_string().contains(part));
    found.sort_by(|a, b| b.cmp(a));
    found
}

fn newest_log(dir: &Path) -> PathBuf {
    let logs = files(dir, ".raftlog").into_iter().map(|(_, path)| path);
    logs.max().expect("a raft log")
}

fn flip(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).expect("read the file");
    bytes[offset] ^= 0x10;
    std::fs::write(path, bytes).expect("write the file");
}

/// PD must be able to start without its corrupt store, because it is needed to replace that store.
#[test]
fn pd_starts_without_its_corrupt_store() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::start(dir.path(), &[]);
    server.logged("store started", "address");
    drop(server);
    let engine = dir.path().join("store/engine");
    std::fs::remove_dir_all(&engine).expect("a directory");
    std::fs::write(&engine, "no directory").expect("a file");
    assert_rejected(&run_in(dir.path(), &[]), "use --role pd to start only PD");
    let mut alone = Server::start(dir.path(), &["--role", "pd"]);
    alone.logged("placement driver started", "address");
}

#[test]
fn data_of_another_api_version() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::start(dir.path(), &[]);
    server.logged("store started", "address");
    drop(server);
    let output = run_in(dir.path(), &["--api-version", "v2"]);
    let at = dir.path().display();
    assert_rejected(
        &output,
        &format!("data directory {at}/store holds data of API version v1, not v2; start with --api-version v1"),
    );
}

#[test]
fn data_of_another_cluster() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let mut server = Server::start(dir.path(), &[]);
    server.logged("store started", "address");
    drop(server);
    let mut cluster = Server::start(other.path(), &[]);
    let pd = cluster.logged("placement driver started", "address");
    let output: Output = run_in(dir.path(), &["--join", &pd]);
    let message = crate::process::stderr(&output);
    assert_eq!(output.status.code(), Some(2), "{message}");
    let last = message.lines().last().unwrap_or_default();
    assert!(
        last.contains("belongs to cluster") && last.contains("join with another --data-dir"),
        "{message}"
    );
}

/// After `kill -9`, the tail of the Raft log holds acknowledged writes. An unreadable tail is therefore corruption, and silently
/// truncating it would lose writes.
#[test]
fn corrupt_raft_log_tail_is_detected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fill(dir.path(), false);
    let file = newest_log(dir.path());
    let bytes = std::fs::read(&file).expect("read the log");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("it is not empty");
    for offset in [end, end - 100, end - 2_000, end - 40_000] {
        flip(&file, offset);
        let reported = read_error(dir.path(), SHORT_DEADLINE).unwrap_or_default();
        assert!(reported.contains("raft log"), "offset {offset} of {end}: {reported}");
        std::fs::write(&file, &bytes).expect("mend the log");
    }
    assert_eq!(read_error(dir.path(), TIMEOUT), None, "the repaired log is readable");
}

/// The last write is only in the Raft log, so the engine cannot detect that it is missing.
#[test]
fn corrupt_last_write_is_detected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::start(dir.path(), &[]);
    let value = "too short to be compressed";
    block_on(async { connect(&mut server).await.put(key(0), value).await.expect("put") });
    drop(server);
    let file = newest_log(dir.path());
    let bytes = std::fs::read(&file).expect("read the log");
    // A sector can end inside the value.
    let mut halves = value.as_bytes().chunks(value.len() / 2);
    let at = halves.find_map(|half| bytes.windows(half.len()).rposition(|part| part == half));
    flip(&file, at.expect("the value is in the log"));
    let reported = read_error(dir.path(), SHORT_DEADLINE).unwrap_or_default();
    assert!(reported.contains("was synced up to byte"), "{reported}");
}

/// Flips one bit in the middle of each of the engine's largest files, and then in all SSTs at once.
#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_flipped_bit_in_data_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fill(dir.path(), true);
    // A compaction that the shutdown interrupted leaves files, or parts of them, that are never read again. One flipped bit may
    // therefore go unnoticed, provided that every value is correct.
    for file in files(dir.path(), "/store/engine/").into_iter().take(4) {
        read_with_flipped_bits(dir.path(), &[file]);
    }
    let tables = files(dir.path(), "/raw-default/tables/");
    assert!(read_with_flipped_bits(dir.path(), &tables), "no error from {tables:?}");
    assert_eq!(read_error(dir.path(), TIMEOUT), None, "the intact files are readable");
}

/// Corrupts `files` in a copy of `dir`, and reads all keys. Returns true if the server reported the corruption, and false if all
/// values were correct.
fn read_with_flipped_bits(dir: &Path, files: &[(u64, PathBuf)]) -> bool {
    let corrupted = tempfile::tempdir().expect("a temporary directory");
    copy(dir, corrupted.path());
    for (size, file) in files {
        let name = file.strip_prefix(dir).expect("found below it");
        flip(&corrupted.path().join(name), *size as usize / 2);
    }
    let Some(reported) = read_error(corrupted.path(), SHORT_DEADLINE) else {
        return false;
    };
    assert!(
        reported.contains("corrupt") || reported.contains("damaged"),
        "{files:?}: {reported}"
    );
    true
}

/// Copies a directory recursively.
fn copy(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.metadata().expect("its kind").is_dir() {
            std::fs::create_dir(&target).expect("make a folder");
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copy a file");
        }
    }
}
