//! Builds and reads backups in TiKV's format with RocksDB and OpenSSL, without any of Ferrite's code for that format.

use std::fs;

use base::codec;
use prost::Message;
use proto::backup::File;

use super::*;

/// An AES-256 key, as BR's key file has it.
pub const KEY: &str = "0707070707070707070707070707070707070707070707070707070707070707";

/// The keys and values of a table.
pub type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// A directory in which a test plays TiKV and BR.
pub struct Forge {
    pub url: String,
    pub is_encrypted: bool,
}

impl Forge {
    /// Has RocksDB write a table for the column family that ends its name. The range is left open.
    pub fn table(&self, name: &str, entries: &Entries) -> File {
        let scratch = Backups::new();
        let args = [
            "--create_if_missing",
            "--compression_type=lz4",
            "--hex",
            "write_extern_sst",
            "table.sst",
        ];
        pipe(ldb(&scratch).args(args), as_text(entries).as_bytes());
        let (file, stored) = self.write(name, &fs::read(scratch.at("table.sst")).unwrap());
        File {
            sha256: sha256(&stored),
            cf: name.rsplit(['_', '.']).nth(1).unwrap().to_owned(),
            total_kvs: entries.len() as u64,
            total_bytes: entries.iter().map(|(_, value)| value.len() as u64).sum(),
            ..file
        }
    }

    /// Writes a part of a version 2 index.
    pub fn meta_file(&self, name: &str, message: &impl Message) -> File {
        let plain = message.encode_to_vec();
        File {
            sha256: sha256(&plain),
            ..self.write(name, &plain).0
        }
    }

    pub fn index(&self, message: &impl Message) {
        let (file, stored) = self.write("backupmeta", &message.encode_to_vec());
        let iv: &[u8] = if self.is_encrypted { &file.cipher_iv[..] } else { &[] };
        fs::write(Path::new(&self.url).join(&file.name), [iv, &stored[..]].concat()).unwrap();
    }

    /// TiKV states an IV even for a plain file.
    fn write(&self, name: &str, plain: &[u8]) -> (File, Vec<u8>) {
        let (path, cipher_iv) = (Path::new(&self.url).join(name), sha256(name.as_bytes()).slice(..16));
        let stored = if self.is_encrypted {
            aes_ctr(&cipher_iv, plain)
        } else {
            plain.to_vec()
        };
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &stored).unwrap();
        let file = File {
            name: name.to_owned(),
            size: stored.len() as u64,
            cipher_iv,
            ..File::default()
        };
        (file, stored)
    }
}

/// Returns false, after recording the skip, if a tool is missing.
pub fn is_installed() -> bool {
    let missing = [("ldb", "--version"), ("openssl", "version")]
        .into_iter()
        .find(|(program, arg)| Command::new(program).arg(arg).output().is_err());
    if let Some((program, _)) = missing {
        testkit::skip_missing(program);
    }
    missing.is_none()
}

/// Has RocksDB ingest a table, as TiKV's restore does, and compares the database with `expected`.
#[track_caller]
pub fn must_ingest_as(table: &[u8], expected: &Entries) {
    let scratch = Backups::new();
    fs::write(scratch.at("table.sst"), table).unwrap();
    pipe(
        ldb(&scratch).args(["--create_if_missing", "ingest_extern_sst", "table.sst"]),
        b"",
    );
    let dump = String::from_utf8(pipe(ldb(&scratch).args(["--hex", "dump"]), b"")).unwrap();
    assert_eq!(dump, format!("{}Keys in range: {}\n", as_text(expected), expected.len()));
}

/// Encrypts or decrypts with [`KEY`].
pub fn aes_ctr(iv: &[u8], content: &[u8]) -> Vec<u8> {
    pipe(
        Command::new("openssl").args(["enc", "-aes-256-ctr", "-K", KEY, "-iv", &hex::encode_upper(iv)]),
        content,
    )
}

pub fn sha256(content: &[u8]) -> Bytes {
    pipe(Command::new("openssl").args(["dgst", "-sha256", "-binary"]), content).into()
}

/// A transactional key, or a raw key of API v2, as TiKV stores it.
pub fn versioned(key: &str, ts: u64) -> Vec<u8> {
    [&b"z"[..], &codec::encode_bytes(key.as_bytes())[..], &(!ts).to_be_bytes()[..]].concat()
}

pub fn commit_record(kind: u8, start_ts: u64, fields: &[u8]) -> Vec<u8> {
    let mut record = vec![kind];
    prost::encoding::encode_varint(start_ts, &mut record);
    [record, fields.to_vec()].concat()
}

fn ldb(scratch: &Backups) -> Command {
    let mut command = Command::new("ldb");
    command.current_dir(scratch.at("")).arg("--db=db");
    command
}

/// The form in which `ldb` reads and dumps entries.
fn as_text(entries: &Entries) -> String {
    let line = |(key, value): &(Vec<u8>, Vec<u8>)| format!("0x{} ==> 0x{}\n", hex::encode_upper(key), hex::encode_upper(value));
    entries.iter().map(line).collect()
}

#[track_caller]
fn pipe(command: &mut Command, input: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), input).unwrap();
    let output = command.stdin(file.reopen().unwrap()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    output.stdout
}
