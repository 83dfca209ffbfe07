#[cfg(all(target_os = "linux", not(feature = "posix")))]
mod filters;
#[cfg(target_os = "linux")]
mod seccomp;

use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use base::{ByteSize, WallTime};
use crypto::{Keyring, MasterKey, MasterKeys};
use engine::disk::{Disk, page_cache};
use engine::{Batch, Cf, Engine, EngineConfig, Error, LsmEngine, Snapshot};
use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::*;
use crate::offload::{self, KeysAhead};

const CF: Cf = Cf::RawDefault;
const KEYS: usize = 1000;
const NEVER: MonoTime = MonoTime(u64::MAX);

/// An engine with blob files, whose block cache is too small for any block.
struct Store {
    engine: LsmEngine,
    dir: TempDir,
}

impl Store {
    fn new() -> Store {
        Store::of(false)
    }

    fn of(is_encrypted: bool) -> Store {
        let config = EngineConfig {
            cache_size: ByteSize::kib(1),
            blob_threshold: ByteSize::kib(1),
            ..EngineConfig::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()).encrypting(is_encrypted);
        let disk = Disk::with_keyring(dir.path(), Keyring::open(dir.path(), &masters, false, WallTime(0)).unwrap());
        let (engine, mut batch) = (LsmEngine::open_inline_on(&disk, dir.path(), &config).unwrap(), Batch::new());
        (0..KEYS).for_each(|number| batch.put(CF, key(number), value(number)));
        engine.write(batch).unwrap();
        engine.compact_range(CF, b"", b"").unwrap();
        Store { engine, dir }
    }

    /// Returns a snapshot whose files are not in the page cache, where the file system allows that.
    fn cold(&self) -> Arc<dyn Snapshot> {
        self.for_each_file(|path| page_cache::evict(&File::open(path).unwrap(), &(0..1 << 30)));
        self.engine.snapshot()
    }

    fn for_each_file(&self, visit: impl Fn(&Path)) {
        let files = std::fs::read_dir(self.dir.path().join(CF.name()).join("tables")).unwrap();
        files.for_each(|file| visit(&file.unwrap().path()));
    }
}

fn key(number: usize) -> Bytes {
    format!("key{number:05}").into()
}

/// Does not compress.
fn value(number: usize) -> Bytes {
    let word = |at: usize| {
        crc32fast::hash(&(number * 1000 + at).to_le_bytes())
            .wrapping_pow(3)
            .to_le_bytes()
    };
    (0..500).flat_map(word).collect()
}

fn ring() -> Option<DiskReader> {
    testkit::has_or_skip(testkit::Capability::IoUring).then(|| DiskReader::with_io_uring(1).unwrap())
}

fn both_ways() -> impl Iterator<Item = DiskReader> {
    ring().into_iter().chain([DiskReader::default()])
}

/// Both ways, with plain and with encrypted files.
fn all_cases() -> impl Iterator<Item = (DiskReader, bool)> {
    both_ways().flat_map(|reader| [(reader.clone(), false), (reader, true)])
}

fn miss(file: &Arc<File>, range: Range<u64>) -> Vec<Miss> {
    vec![Miss {
        file: file.clone(),
        file_number: 0,
        range,
        has_failed: Arc::default(),
    }]
}

fn file_of(bytes: usize) -> Arc<File> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&vec![7; bytes]).unwrap();
    Arc::new(file)
}

async fn without_blocking<T>(reader: &DiskReader, read: impl Fn() -> T) -> T {
    match nowait::try_read(&read) {
        Ok(output) => output,
        Err(misses) => reader.fetch(misses, NEVER).repeat(read).await.expect("no thread is needed"),
    }
}

fn on_own_thread<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send) {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    thread::scope(|scope| scope.spawn(|| runtime().block_on(test())).join().unwrap());
}

#[test]
fn cold_gets_share_a_batch_and_resume_on_their_thread_without_a_block_cache() {
    on_own_thread(must_share_a_batch_and_resume);
}

async fn must_share_a_batch_and_resume() {
    // On other systems, every probe misses.
    #[cfg(target_os = "linux")]
    seccomp::hide_page_cache();
    for (reader, is_encrypted) in all_cases() {
        let store = Store::of(is_encrypted);
        let snapshot = store.engine.snapshot();
        let get = |number: usize| {
            let snapshot = snapshot.clone();
            let read = move || (snapshot.get(CF, &key(number)).ok().flatten(), thread::current().id());
            offload::point(&reader, NEVER, read)
        };
        let numbers = (0..KEYS).step_by(50);
        let mut gets = Box::pin(join_all(numbers.clone().map(get)));
        let (done, batched) = in_batch(|| (gets.as_mut().now_or_never(), batch_len()));
        assert!(done.is_none(), "cold gets wait for the disk");
        assert!(batched > 1 && batch_len() == 0, "{batched}");
        for (number, found) in numbers.zip(gets.await) {
            assert_eq!(found.unwrap(), (Some(value(number)), thread::current().id()));
        }
        assert_eq!(reader.0.memory.available_permits(), TOTAL_BYTES_MAX);
    }
}

/// Each of them needs more blocks than a read has rounds.
#[tokio::test]
async fn batch_gets_and_scans_need_fewer_rounds_than_blocks() {
    for (reader, is_encrypted) in all_cases() {
        let store = Store::of(is_encrypted);
        let snapshot = store.cold();
        let keys = Vec::from_iter((0..KEYS).step_by(20).map(key));
        let batch_get = || {
            let (mut ahead, read) = (KeysAhead::default(), |at: usize| snapshot.get(CF, &keys[at]));
            (0..keys.len())
                .map(|at| ahead.read(at..keys.len(), read))
                .collect::<Result<Vec<_>, _>>()
        };
        let expected = Vec::from_iter((0..KEYS).step_by(20).map(|number| Some(value(number))));
        assert!(without_blocking(&reader, batch_get).await.unwrap() == expected);
        store.cold();
        assert!(batch_get().unwrap() == expected, "on a thread that may block");

        for forward in [true, false] {
            store.cold();
            let scan = || {
                let (mut cursor, mut values) = (snapshot.cursor(CF, &key(100), &key(200))?, Vec::new());
                cursor.walk(forward, &mut |_, value| {
                    values.push(Bytes::copy_from_slice(value));
                    true
                })?;
                Ok::<_, Error>(values)
            };
            let mut values = without_blocking(&reader, scan).await.unwrap();
            if !forward {
                values.reverse();
            }
            assert!(values.into_iter().eq((100..200).map(value)));
        }
    }
}

#[tokio::test]
async fn corrupt_and_truncated_files_are_reported_as_on_a_thread() {
    let damages: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[100] ^= 1, |bytes| bytes.truncate(100)];
    for (reader, is_encrypted) in all_cases() {
        for damage in damages {
            let store = Store::of(is_encrypted);
            store.for_each_file(|path| {
                let mut bytes = std::fs::read(path).unwrap();
                damage(&mut bytes);
                std::fs::write(path, bytes).unwrap();
                File::open(path).unwrap().sync_all().unwrap();
            });
            let snapshot = store.cold();
            let found = offload::point(&reader, NEVER, move || snapshot.get(CF, &key(0))).await;
            assert!(matches!(found, Ok(Err(Error::Corrupt { .. }))), "{found:?}");
            assert!(!store.engine.corruptions().is_empty());
        }
    }
}

#[tokio::test]
async fn after_a_failed_fetch_the_reads_of_its_file_block() {
    for reader in both_ways() {
        let store = Store::new();
        store.for_each_file(|path| drop(File::create(path).unwrap()));
        let misses = || nowait::try_read(|| store.engine.get(CF, &key(0))).unwrap_err();
        assert_eq!(reader.fetch(misses(), NEVER).repeat(|| ()).await, None);
        assert!(misses().is_empty());
    }
}

#[tokio::test]
async fn a_fetch_that_fails_or_exceeds_a_limit_leaves_the_read_to_a_thread() {
    let file = file_of(READ_BYTES_MAX + 1);
    let (largest, directory) = (READ_BYTES_MAX as u64, Arc::new(File::open(".").unwrap()));
    for reader in both_ways() {
        let fetch = |file: &Arc<File>, range, deadline| reader.fetch(miss(file, range), deadline).repeat(|| ());
        assert_eq!(fetch(&file, 0..largest, NEVER).await, Some(()));
        assert_eq!(fetch(&file, 0..largest + 1, NEVER).await, None, "too large");
        assert_eq!(fetch(&file, largest..largest + 2, NEVER).await, None, "short");
        assert_eq!(fetch(&directory, 0..10, NEVER).await, None, "an error");
        assert_eq!(fetch(&file, 0..10, MonoTime(0)).await, None, "too late");
        let all = reader.0.memory.acquire_many(TOTAL_BYTES_MAX as u32).await.unwrap();
        assert_eq!(fetch(&file, 0..10, NEVER).await, None, "no memory");
        drop(all);
        let many = in_batch(|| Vec::from_iter((0..3000).map(|_| fetch(&file, 0..10, NEVER))));
        assert!(join_all(many).await.iter().all(Option::is_some), "more than a ring takes");
    }
}

#[tokio::test]
async fn a_read_of_ever_more_blocks_ends_on_a_thread() {
    let store = Store::new();
    let snapshot = store.cold();
    let read_all = move || {
        (0..KEYS)
            .map(|number| snapshot.get(CF, &key(number)))
            .collect::<Result<Vec<_>, _>>()
    };
    let values = offload::point(&DiskReader::default(), NEVER, read_all).await;
    assert!(
        values
            .unwrap()
            .unwrap()
            .into_iter()
            .eq((0..KEYS).map(|number| Some(value(number))))
    );
}

/// An empty pipe stands for a hung disk.
#[tokio::test]
async fn a_hung_read_in_a_ring_delays_no_other_and_keeps_its_buffer_when_cancelled() {
    let Some(reader) = ring() else { return };
    let (pipe, mut writer) = io::pipe().unwrap();
    let (pipe, file) = (Arc::new(File::from(OwnedFd::from(pipe))), file_of(10));
    let [hung, fast] = in_batch(|| [&pipe, &file].map(|file| reader.fetch(miss(file, 0..10), NEVER)));
    assert_eq!(fast.repeat(|| ()).await, Some(()));
    assert_eq!(hung.repeat(|| ()).now_or_never(), None);
    assert_eq!(Arc::strong_count(&pipe), 2);
    assert_eq!(reader.0.memory.available_permits(), TOTAL_BYTES_MAX - BUFFER_BYTES_MIN);
    writer.write_all(&[0; 10]).unwrap();
    let _all = reader.0.memory.acquire_many(TOTAL_BYTES_MAX as u32).await.unwrap();
    assert_eq!(Arc::strong_count(&pipe), 1);
}

/// Only a ring can read a pipe, because threads read at an offset.
#[cfg(all(target_os = "linux", not(feature = "posix")))]
#[tokio::test]
async fn a_stuck_submission_delays_neither_completions_nor_other_submissions() {
    if !testkit::has_or_skip(testkit::Capability::IoUring) {
        return;
    }
    let (reader, (pipe, mut writer)) = (DiskReader::with_io_uring(2).unwrap(), io::pipe().unwrap());
    let (pipe, own) = (
        Arc::new(File::from(OwnedFd::from(pipe))),
        THREAD_NUMBER.with(|number| *number),
    );
    let mut reads = Vec::new();
    for number in [own, own + 1] {
        reads.push(reader.fetch(miss(&pipe, 0..10), NEVER));
        std::mem::forget(reader.0.rings[number % 2].upgrade().unwrap().submitter.lock());
    }
    reads.push(reader.fetch(miss(&file_of(10), 0..10), NEVER));
    writer.write_all(&[0; 20]).unwrap();
    assert_eq!(
        join_all(reads.into_iter().map(|read| read.repeat(|| ()))).await,
        [Some(()); 3]
    );
}

#[tokio::test]
async fn hung_reads_in_a_hand_off_delay_no_other() {
    type Read = Box<dyn FnOnce() + Send>;
    let (mut reads, mut disks) = (Vec::<Read>::new(), Vec::new());
    let (done, fast) = oneshot::channel();
    reads.push(Box::new(move || done.send(()).unwrap()));
    for _ in 0..5 {
        let (disk, response) = mpsc::sync_channel::<()>(1);
        disks.push(disk);
        reads.push(Box::new(move || assert!(response.recv().is_err())));
    }
    let drain = |queue: &Mutex<Vec<Read>>| std::iter::from_fn(|| queue.lock().pop()).for_each(|read| read());
    hand_off::share(reads, || {}, drain);
    let fast = tokio::time::timeout(Duration::from_secs(60), fast).await;
    drop(disks);
    assert_eq!(fast, Ok(Ok(())));
}
