//! Dictionaries in files, in the cache, and under corruption.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use base::WallTime;
use crypto::{Keyring, MasterKey, MasterKeys};
use rand::distr::Alphanumeric;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Disk, page_cache};
use crate::lsm::sst::{Access, BlockPosition, Codec, Files, Layout, Output, Sst, SstCursor, key_hash, tables_dir};
use crate::{Cf, Error, Result, nowait};

const KEYS: u64 = 1000;
const PHRASE: &str = "was paid in euros, and shipped to the customer's address";

fn text(number: u64) -> Vec<u8> {
    String::from_iter((0..8).map(|part| format!("{} {PHRASE}", number * 7919 * part))).into()
}

fn letters(number: u64) -> Vec<u8> {
    SmallRng::seed_from_u64(number).sample_iter(Alphanumeric).take(500).collect()
}

fn files(dir: &Path, disk: &Disk) -> Files {
    fs::create_dir_all(tables_dir(dir, Cf::Default)).unwrap();
    Files::new(disk, dir, 1 << 20)
}

fn write(files: &Files, codec: Codec, value: fn(u64) -> Vec<u8>) -> Arc<Sst> {
    let layout = Layout {
        table_bytes: 1 << 30,
        partitioned: false,
        codec,
        is_auto: false,
        blob_threshold: None,
    };
    let mut output = Output::new(files, Cf::Default, layout);
    (0..KEYS).for_each(|number| output.add(&number.to_be_bytes(), Some(&value(number))).unwrap());
    output.take().unwrap().remove(0)
}

fn get(sst: &Sst, number: u64) -> Result<Vec<u8>> {
    let key = number.to_be_bytes();
    Ok(sst.get(&key, key_hash(&key))?.flatten().unwrap().into())
}

#[test]
fn a_file_mixes_codecs_and_encrypts_its_dictionary() {
    let mixed = |number| {
        if (300..500).contains(&number) {
            letters(number)
        } else {
            text(number)
        }
    };
    let dir = tempfile::tempdir().unwrap();
    let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap());
    let encrypted = Disk::with_keyring(dir.path(), Keyring::open(dir.path(), &masters, false, WallTime(0)).unwrap());
    for (disk, is_plain) in [(Disk::new(dir.path()), true), (encrypted, false)] {
        let sst = write(&files(dir.path(), &disk), Codec::Adaptive, mixed);
        (0..KEYS).for_each(|number| assert_eq!(get(&sst, number).unwrap(), mixed(number)));
        let (stored, (handle, _)) = (fs::read(sst.path()).unwrap(), sst.file.dictionary.clone().unwrap());
        assert_eq!(
            String::from_utf8_lossy(&stored[handle.offset as usize..]).contains(PHRASE),
            is_plain
        );
        assert!(sst.bytes < 200_000, "compression resumes after the letters: {}", sst.bytes);
    }
}

#[test]
fn random_letters_are_stored_as_with_lz4() {
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), &Disk::new(dir.path()));
    let [lz4, adaptive] = [Codec::Lz4, Codec::Adaptive].map(|codec| write(&files, codec, letters));
    assert!(!adaptive.has_dictionary() && !lz4.is_shrunk_by(Codec::Lz4));
    assert!(adaptive.bytes.abs_diff(lz4.bytes) < lz4.bytes / 500);
}

#[test]
fn a_dictionary_is_cached_from_the_first_lookup_until_its_file_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), &Disk::new(dir.path()));
    let sst = write(&files, Codec::Adaptive, text);
    sst.verify(BlockPosition::default(), u64::MAX).unwrap();
    SstCursor::open(sst.clone(), &sst.span.start, &sst.span.end, Access::Uncached).unwrap();
    assert_eq!(files.shared.cached_bytes(), 0);
    get(&sst, 900).unwrap();
    assert!(files.shared.cached_bytes() > 32 << 10);
    drop(sst);
    assert!(files.shared.cached_bytes() < 8 << 10);
}

#[test]
fn a_read_that_must_not_block_fetches_the_dictionary() {
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), &Disk::new(dir.path()));
    let (sst, mut fetched) = (write(&files, Codec::Adaptive, text), Vec::new());
    let stored = bytes::Bytes::from(fs::read(sst.path()).unwrap());
    // The filter, the index, the dictionary and the block can each miss.
    let value = (0..5).find_map(|_| {
        page_cache::evict(&sst.file.open().unwrap(), &(0..sst.bytes));
        let outcome = nowait::lend(&mut fetched, || nowait::try_read(|| get(&sst, 900)));
        for miss in outcome.as_ref().err().into_iter().flatten() {
            fetched.push(
                miss.clone()
                    .into_fetched(stored.slice(miss.range.start as usize..miss.range.end as usize)),
            );
        }
        outcome.ok()
    });
    assert_eq!(value.unwrap().unwrap(), text(900));
}

#[test]
fn a_corrupt_dictionary_loses_its_file_unless_it_is_cached() {
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), &Disk::new(dir.path()));
    let [read, scrubbed, cached] = [(); 3].map(|()| write(&files, Codec::Adaptive, text));
    get(&cached, 500).unwrap();
    for sst in [&read, &scrubbed, &cached] {
        let file = fs::File::options().write(true).open(sst.path()).unwrap();
        file.write_all_at(b"???", sst.file.dictionary.as_ref().unwrap().0.offset + 1000)
            .unwrap();
    }
    assert!(matches!(get(&read, 900), Err(Error::Corrupt { .. })));
    for sst in [&scrubbed, &cached] {
        sst.verify(BlockPosition::default(), u64::MAX).unwrap();
    }
    for sst in [&read, &scrubbed] {
        assert_eq!(sst.corrupt_spans(), std::slice::from_ref(&sst.span));
    }
    assert!(cached.needs_rewrite() && !cached.has_losses());
    assert_eq!(get(&cached, 900).unwrap(), text(900));
}
