//! Golden bytes of a blob file, and of the SST that refers to it.

use std::fs::{self, File};
use std::path::Path;

use super::{Blob, Listed};
use crate::Cf;
use crate::disk::Disk;
use crate::lsm::sst::block::Separated;
use crate::lsm::sst::codec::Compressor;
use crate::lsm::sst::identity::Identity;
use crate::lsm::sst::writer::{Role, Writer};
use crate::lsm::sst::{Expected, Files, key_hash, tables_dir};

const CF: Cf = Cf::Default;
const VALUE: &[u8] = b"a large value";
const LISTED: Listed = Listed {
    id: 7,
    unique_id: 0x1122_3344_5566_7788,
    pair_bytes: 16,
};

/// The data block and the index of the blob file.
const BLOB_BLOCKS: &[u8] = b"\
    LSM\x03\0\xaaU\xb0\xab\x2fyPb\xff\xaaaS\x0e\x006\xee6\0\0\x006\0\0\0\xc6\x91\x26\x99\0\0\x03key\x0da\x20large\x20value\
    \xff\0\0\x08\x02\x01\0\0\0\x15\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\0\0\0LSM\x03\x01\xec\xa5\xc80\x28\x24J\
    \x08\xddZ\x04f\xde\x3d\x3f\x3b\x2a\0\0\0\x2a\0\0\0\x7fZ\x03\xaf\0\0W\0\x03key\xff\0\0\x01\x02\x01\0\0\0\x09\0\0\0\0\0\
    \0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\0\0\0";
/// The rest of it: the metadata, the directory of the sections, and the trailer.
const BLOB_END: &[u8] = b"\
    LSM\x03\x03\x94\x8a\x0e\x3c\xdfH\xc9\x96\xe3H\x95\x3a\xad\xe2x#\x7f\x02\0\0\x7f\x02\0\0\xe4\xcd\x1aR\0\0\x0ablob#bytes\
    \x08\x10\0\0\0\0\0\0\0\0\0\x10block_count#data\x08\x01\0\0\0\0\0\0\0\0\0\x12block_count#filter\x08\0\0\0\0\0\0\0\0\0\0\
    \x11block_count#index\x08\x01\0\0\0\0\0\0\0\0\0\x0dchecksum_type\x01\0\0\0\x10compression#data\x01\0\0\0\x11compressio\
    n#index\x01\0\0\0\x0acreated_at\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09file_size\x08W\0\0\0\0\0\0\0\0\0\x10filter_\
    hash_type\x01\0\0\0\x0ffilter_prefixes\x01\0\0\0\x0aitem_count\x08\x01\0\0\0\0\0\0\0\0\0\x07key#max\x03key\0\0\x07key#\
    min\x03key\0\0\x16restart_interval#index\x01\x01\0\0\x09seqno#max\x08\0\0\0\0\0\0\0\0\0\0\x09seqno#min\x08\0\0\0\0\0\0\
    \0\0\0\0\x0asuffix#min\x08\xff\xff\xff\xff\xff\xff\xff\xff\0\0\x08table_id\x08\x07\0\0\0\0\0\0\0\0\0\x0dtable_version\
    \x01\x80\0\0\x0ftombstone_count\x08\0\0\0\0\0\0\0\0\0\0\x09unique_id\x08\x88wfUD3\x22\x11\0\0\x14weak_tombstone_count\
    \x08\0\0\0\0\0\0\0\0\0\0\x1aweak_tombstone_reclaimable\x08\0\0\0\0\0\0\0\0\xff\0\0\x16\x002\0P\0m\0\x7f\0\x94\0\xaa\0\
    \xc8\0\xdd\0\xf2\0\x06\x01\x1c\x01\x2a\x018\x01S\x01h\x01\x7d\x01\x93\x01\xa7\x01\xb9\x01\xd4\x01\xe9\x01\x09\x02\x01\
    \x02\x18\0\0\x000\x02\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x18\0\0\0TOC!\x03\0\0\0\0\0\0\0\0\0\0\0W\0\0\0\0\0\0\0\
    \x04\0dataW\0\0\0\0\0\0\0K\0\0\0\0\0\0\0\x03\0tli\xa2\0\0\0\0\0\0\0\xa0\x02\0\0\0\0\0\0\x04\0metaSFA!\x01\0IWj\xb42\
    \x9e\xa8Fsd\x8eF\x12\xfb\xed\x08B\x03\0\0\0\0\0\0I\0\0\0\0\0\0\0";
/// The data block of the SST.
const SST_BLOCK: &[u8] = b"\
    LSM\x03\0\xd8\xc8\x88\xfdtf\x3d\xfb\x20\x0c\x07\x1c\xa2\xf6\xf3C4\0\0\x004\0\0\0\x9dM\x3a\xd3\x04\0\x03key\x07\x0d\x09\
    rge\x20value\xff\0\0\x08\x02\x01\0\0\0\x13\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\0\0\0";

fn files(dir: &Path) -> Files {
    fs::create_dir_all(tables_dir(dir, CF)).unwrap();
    Files::new(&Disk::new(dir), dir, 1 << 20)
}

fn writer(files: &Files, path: &Path, id: u64, unique_id: u64, role: Role) -> Writer {
    let identity = Identity {
        unique_id,
        binds_blocks: true,
    };
    Writer::new(
        &files.disk,
        File::create(path).unwrap(),
        id,
        identity,
        Compressor::None,
        false,
        role,
    )
    .unwrap()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// A later release may add properties, so the metadata is not compared as a whole.
#[test]
fn a_blob_file_is_written_as_the_golden_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let (files, path) = (files(dir.path()), dir.path().join("blob"));
    let mut blob = writer(&files, &path, LISTED.id, LISTED.unique_id, Role::Blob);
    blob.add(b"key", Some(VALUE)).unwrap();
    blob.finish(&[]).unwrap();
    let written = fs::read(path).unwrap();
    assert_eq!(&written[..BLOB_BLOCKS.len()], BLOB_BLOCKS);
    assert!(contains(&written, b"blob#bytes\x08\x10\0\0\0\0\0\0\0") && contains(&written, b"table_version\x01\x80"));
}

#[test]
fn an_sst_with_the_golden_reference_reads_the_golden_blob_file() {
    let dir = tempfile::tempdir().unwrap();
    let (files, tables) = (files(dir.path()), tables_dir(dir.path(), CF));
    let mut keys = writer(&files, &tables.join("8"), 8, LISTED.unique_id + 1, Role::Sst);
    let separated = Separated {
        blob_id: LISTED.id,
        value_bytes: VALUE.len(),
    };
    keys.add_reference(b"key", separated, b"rge value").unwrap();
    keys.finish(&[LISTED]).unwrap();
    let written = fs::read(tables.join("8")).unwrap();
    assert_eq!(&written[..SST_BLOCK.len()], SST_BLOCK);
    let list = b"blob#files\x18\x07\0\0\0\0\0\0\0\x88\x77\x66\x55\x44\x33\x22\x11\x10\0\0\0\0\0\0\0";
    assert!(contains(&written, list) && contains(&written, b"table_version\x01\x81"));

    fs::write(tables.join("7.blob"), [BLOB_BLOCKS, BLOB_END].concat()).unwrap();
    let mut sst = files.open(CF, 8, &Expected::default()).unwrap();
    let blob = files.open_blob(CF, &sst.blobs.listed[0]).unwrap();
    assert_eq!(blob.blob_pair_bytes, LISTED.pair_bytes);
    sst.hold_blobs(vec![Blob::new(blob)]);
    assert_eq!(sst.get(b"key", key_hash(b"key")).unwrap().flatten().as_deref(), Some(VALUE));
}
