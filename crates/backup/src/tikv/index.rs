//! Reads and writes `backupmeta`, the index of a backup in TiKV's format. It has no checksum.

use std::collections::BTreeMap;

use base::Ts;
use bytes::Bytes;
use prost::Message;
use proto::backup::{BackupMeta, File, MetaFile, RawRange};
use proto::ferrite_backup::{DataFile, Family, Manifest, Piece, Span, TikvFiles};
use storage::ApiVersion;
use storage::raw::api::wire_version;
use storage::txn::keys::encode_boundary;

use super::cipher::{IV_BYTES, decrypt};
use super::{DEFAULT_CF, EncryptionKey, RAW_FAMILIES, Tables, WRITE_CF, cf_name, sha256};
use crate::blocking::unblock;
use crate::directory::Directory;
use crate::error::Defect;
use crate::summary::{BR_INDEX, Summary, Totals};
use crate::{Coverage, Error, Result, span};

/// `BackupMeta.version` counts from zero.
const INDEX_VERSION_MAX: i32 = 1;
/// Two tables for each of two million regions.
const FILES_MAX: usize = 1 << 22;
/// With this limit on the sizes and counts of a file, their sums cannot overflow.
const FILE_NUMBER_MAX: u64 = 1 << 40;

/// What a reader must know about a backup in TiKV's format. Other backups ignore it.
#[derive(Clone, Default)]
pub struct ReadOptions {
    pub key: Option<EncryptionKey>,
    /// Overrides the index. BR states v1 for all transactional backups, and TiKV before 6.0 for raw ones with TTLs.
    pub api_version: Option<ApiVersion>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Raw,
    Txn,
    /// Tables and their schemas.
    Tidb,
}

/// A finished backup in TiKV's format.
pub struct TikvBackup {
    pub directory: Directory,
    /// Derived from the content of the index.
    pub id: String,
    pub index_file: DataFile,
    /// At most one per family.
    pub spans: Vec<Span>,
    /// Each has a file, which includes the encryption key.
    pieces: Vec<Piece>,
    api: ApiVersion,
    kind: Kind,
    /// Without its files and ranges.
    meta: BackupMeta,
}

impl TikvBackup {
    pub async fn read(directory: Directory, options: &ReadOptions) -> Result<TikvBackup> {
        let directory = directory.without_key();
        let content = directory.download(BR_INDEX).await?;
        let index = File {
            name: BR_INDEX.to_owned(),
            size: content.len() as u64,
            sha256: sha256(&content),
            ..File::default()
        };
        let (mut meta, key) = decode(content, options.key.as_ref()).ok_or_else(|| Error::Undecodable {
            path: directory.show(BR_INDEX),
            advice: match options.key {
                Some(_) => "encrypted with another key",
                None => "encrypted and requires --encryption-key-file",
            },
        })?;
        let defective = |defect: Defect| directory.defective(BR_INDEX, defect);
        if meta.version > INDEX_VERSION_MAX {
            return Err(defective(Defect::Unsupported("an index version above 2")));
        }
        let mut apis = [ApiVersion::V1, ApiVersion::V1Ttl, ApiVersion::V2].into_iter();
        let stated = apis.find(|api| i32::from(wire_version(*api)) == meta.api_version);
        let api = options.api_version.or(stated);
        let api = api.ok_or_else(|| defective(Defect::Unsupported("an API version above 2")))?;
        let kind = match (meta.is_raw_kv, meta.is_txn_kv) {
            (true, _) => Kind::Raw,
            (false, true) => Kind::Txn,
            (false, false) => Kind::Tidb,
        };
        let listed = take_lists(&directory, &mut meta, key).await?;
        let spans = covered_spans(api, kind, &listed.raw_ranges).map_err(defective)?;
        let template = TikvFiles {
            snapshot_ts: meta.end_version,
            cipher: key.map(EncryptionKey::to_wire),
            ..TikvFiles::default()
        };
        let mut pieces = group(api, kind, listed.data_files, &template).map_err(defective)?;
        let count = pieces.len();
        if kind != Kind::Tidb {
            span::arrange(&spans, &mut pieces);
        }
        if pieces.len() != count {
            return Err(defective(Defect::Corrupt("its files overlap or exceed its key range")));
        }
        Ok(TikvBackup {
            id: hex::encode(&index.sha256[..8]),
            index_file: data_file(TikvFiles {
                files: vec![index],
                ..TikvFiles::default()
            }),
            directory,
            spans,
            pieces,
            api,
            kind,
            meta,
        })
    }

    pub fn files(&self) -> impl Iterator<Item = (Span, &DataFile)> {
        self.pieces
            .iter()
            .filter_map(|piece| Some((span::of(piece), piece.file.as_ref()?)))
    }

    pub fn summary(&self) -> Summary {
        Summary {
            location: self.directory.location.to_string(),
            format: match self.kind {
                Kind::Raw => "tikv-raw",
                Kind::Txn => "tikv-txn",
                Kind::Tidb => "tidb",
            },
            snapshot_ts: Ts(self.meta.end_version),
            snapshot_time: base::WallTime(Ts(self.meta.end_version).physical_ms()),
            source_times: Vec::new(),
            source_time: None,
            api_version: self.api.name().to_owned(),
            base: None,
            totals: Totals::of(self.files().map(|(_, file)| file)),
            cluster_id: self.meta.cluster_id,
            coverage: Coverage::of(self.api, &self.spans),
            keyspaces: Vec::new(),
            incomplete_keyspaces: Vec::new(),
        }
    }

    /// Fails unless replacing the spans with the files restores the backup.
    pub fn check_self_contained(&self) -> Result<()> {
        if self.kind == Kind::Tidb {
            return Err(Error::WrittenByTidb {
                location: self.directory.location.to_string(),
            });
        }
        // A full backup states zero or its snapshot.
        if (1..self.meta.end_version).contains(&self.meta.start_version) {
            return Err(Error::Unsupported("restoring an incremental backup of BR"));
        }
        Ok(())
    }

    pub async fn check_files_exist(&self) -> Result<()> {
        // TiKV writes the files of each store to a subdirectory.
        let mut by_parent: BTreeMap<&str, Vec<(&str, &File)>> = BTreeMap::new();
        let described = self.pieces.iter().filter_map(|piece| piece.file.as_ref()?.tikv.as_ref());
        for file in described.flat_map(|described| &described.files) {
            let (parent, name) = file.name.rsplit_once('/').unwrap_or(("", file.name.as_str()));
            by_parent.entry(parent).or_default().push((name, file));
        }
        for (parent, files) in by_parent {
            let sizes = self.directory.join(parent)?.list().await?.files;
            for (name, file) in files {
                let size = sizes.get(name).ok_or_else(|| Error::Missing {
                    path: self.directory.show(&file.name),
                })?;
                // Old versions of TiKV state no size.
                if file.size != 0 && file.size != *size {
                    return Err(self.directory.defective(&file.name, Defect::Corrupt("it has the wrong size")));
                }
            }
        }
        Ok(())
    }

    pub async fn verify_file(&self, file: &DataFile) -> Result<()> {
        let (described, mut contents) = (file.tikv.clone().unwrap_or_default(), Vec::new());
        for file in &described.files {
            contents.push(self.directory.download(&file.name).await?);
        }
        let (api, directory) = (self.api, self.directory.clone());
        unblock(move || Tables::new(api, &directory, described, contents)?.check()).await
    }
}

/// Returns version 1 of the index, for a manifest that has either raw or transactional spans.
pub fn encode_index(api: ApiVersion, manifest: &Manifest) -> Bytes {
    let mut files = Vec::new();
    for piece in &manifest.pieces {
        let [start_key, end_key] = span::user_bounds(api, &span::of(piece));
        let described = piece.file.iter().filter_map(|file| file.tikv.as_ref());
        files.extend(described.flat_map(|described| &described.files).map(|file| File {
            start_key: start_key.clone(),
            end_key: end_key.clone(),
            end_version: manifest.snapshot_ts,
            ..file.clone()
        }));
    }
    // BR always backs up all transactional keys, and ignores this list for them. Ferrite's restore must not clear other keys.
    let ranges = manifest.spans.iter().map(|span| {
        let [start_key, end_key] = span::user_bounds(api, span);
        RawRange {
            start_key,
            end_key,
            cf: cf_name(span.family()).to_owned(),
        }
    });
    let is_txn_kv = manifest.spans.iter().any(|span| span.family() == Family::Txn);
    let meta = BackupMeta {
        cluster_id: manifest.cluster_id,
        br_version: concat!("Ferrite ", env!("CARGO_PKG_VERSION")).to_owned(),
        end_version: manifest.snapshot_ts,
        api_version: wire_version(api).into(),
        is_raw_kv: !is_txn_kv,
        is_txn_kv,
        raw_ranges: ranges.collect(),
        files,
        ..BackupMeta::default()
    };
    meta.encode_to_vec().into()
}

/// Adds the sums over the files.
pub(super) fn data_file(described: TikvFiles) -> DataFile {
    let sum = |number: fn(&File) -> u64| described.files.iter().map(number).sum::<u64>();
    let (size, pairs, bytes) = (
        sum(|file| file.size),
        sum(|file| file.total_kvs),
        sum(|file| file.total_bytes),
    );
    DataFile {
        size,
        pairs,
        bytes,
        tikv: Some(described),
        ..DataFile::default()
    }
}

/// Returns the index, and the key if it was needed. An encrypted index starts with its IV, and has no other mark.
fn decode(mut content: Bytes, key: Option<&EncryptionKey>) -> Option<(BackupMeta, Option<&EncryptionKey>)> {
    let is_plausible = |meta: &BackupMeta| meta.cluster_id != 0 || !meta.files.is_empty();
    let parse = |plain: Bytes| BackupMeta::decode(plain).ok().filter(is_plausible);
    if let Some(meta) = parse(content.clone()) {
        return Some((meta, None));
    }
    let iv = content.split_to(IV_BYTES.min(content.len()));
    Some((parse(decrypt(Some(key?), &iv, content).ok()?)?, key))
}

/// Removes the files and ranges from the index. Version 2 keeps them in further files, one level deep.
async fn take_lists(directory: &Directory, meta: &mut BackupMeta, key: Option<&EncryptionKey>) -> Result<MetaFile> {
    let mut all = MetaFile {
        meta_files: Vec::new(),
        data_files: std::mem::take(&mut meta.files),
        raw_ranges: std::mem::take(&mut meta.raw_ranges),
    };
    let mut add = |list: MetaFile| {
        all.data_files.extend(list.data_files);
        all.raw_ranges.extend(list.raw_ranges);
        if !list.meta_files.is_empty() || all.data_files.len() + all.raw_ranges.len() > FILES_MAX {
            return Err(directory.defective(BR_INDEX, Defect::Corrupt("it is too deep or lists too many files")));
        }
        Ok(())
    };
    for root in [meta.file_index.take(), meta.raw_range_index.take()] {
        let mut root = root.unwrap_or_default();
        for file in std::mem::take(&mut root.meta_files) {
            let defective = |defect: Defect| directory.defective(&file.name, defect);
            let plain = decrypt(key, &file.cipher_iv, directory.download(&file.name).await?).map_err(defective)?;
            // Unlike a table's, this checksum covers the decrypted bytes.
            if sha256(&plain) != file.sha256 {
                return Err(defective(Defect::Corrupt("its SHA-256 differs from the one in backupmeta")));
            }
            add(MetaFile::decode(plain).map_err(|_| defective(Defect::Corrupt("invalid message")))?)?;
        }
        add(root)?;
    }
    Ok(all)
}

fn covered_spans(api: ApiVersion, kind: Kind, ranges: &[RawRange]) -> Result<Vec<Span>, Defect> {
    if kind != Kind::Raw && ranges.is_empty() {
        return Ok(vec![new_span(api, Family::Txn, &[], &[])]);
    }
    let mut spans: Vec<Span> = Vec::new();
    for range in ranges {
        let span = new_span(api, family(kind, &range.cf)?, &range.start_key, &range.end_key);
        if !span::is_before(&span.start, &span.end) || spans.iter().any(|other| other.family == span.family) {
            return Err(Defect::Corrupt("invalid key ranges"));
        }
        // A restore selects the keyspace in which the range starts, and would leave out the following ones.
        if let Some(id) = Coverage::of(api, std::slice::from_ref(&span)).keyspace_id {
            let keyspace = span::of_client(Some(id), &client::KeyRange::default(), kind != Kind::Raw);
            if span::select(&span, &[keyspace]).as_ref() != Some(&span) {
                return Err(Defect::Unsupported("a key range that leaves its keyspace"));
            }
        }
        spans.push(span);
    }
    if spans.is_empty() {
        return Err(Defect::Corrupt("it states no key range"));
    }
    Ok(spans)
}

/// Makes a piece of each raw table, and of each `write` table with its `default` table.
fn group(api: ApiVersion, kind: Kind, files: Vec<File>, template: &TikvFiles) -> Result<Vec<Piece>, Defect> {
    let mut groups: BTreeMap<String, Vec<File>> = BTreeMap::new();
    for mut file in files {
        let is_plausible = file.size.max(file.total_kvs).max(file.total_bytes) <= FILE_NUMBER_MAX;
        if !is_plausible || file.name.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(Defect::Corrupt("a file has an invalid name or size"));
        }
        let (stem, suffix) = file.name.rsplit_once('_').unwrap_or((file.name.as_str(), ""));
        if file.cf.is_empty() {
            file.cf = suffix.trim_end_matches(".sst").to_owned();
        }
        let stem = if kind == Kind::Raw {
            file.name.clone()
        } else {
            stem.to_owned()
        };
        groups.entry(stem).or_default().push(file);
    }
    let mut pieces = Vec::new();
    for mut files in groups.into_values() {
        files.sort_by_key(|file| file.cf == DEFAULT_CF);
        if files.len() > 1 && (kind == Kind::Raw || files.len() > Tables::FILES_MAX || files[1].cf != DEFAULT_CF) {
            return Err(Defect::Corrupt("it lists a file twice"));
        }
        let span = new_span(api, family(kind, &files[0].cf)?, &files[0].start_key, &files[0].end_key);
        let described = TikvFiles {
            files,
            span: Some(span.clone()),
            ..template.clone()
        };
        pieces.push(Piece {
            span: Some(span),
            file: Some(data_file(described)),
            ..Piece::default()
        });
    }
    Ok(pieces)
}

/// The family of a range or of a primary table.
fn family(kind: Kind, cf: &str) -> Result<Family, Defect> {
    match (kind, cf) {
        (Kind::Raw, "") => Ok(Family::RawDefault),
        (Kind::Raw, _) => {
            let found = RAW_FAMILIES.into_iter().find(|family| cf_name(*family) == cf);
            found.ok_or(Defect::Corrupt("unknown column family"))
        }
        (_, WRITE_CF) => Ok(Family::Txn),
        _ => Err(Defect::Corrupt("a transactional range has no `write` table")),
    }
}

fn new_span(api: ApiVersion, family: Family, start: &[u8], end: &[u8]) -> Span {
    let is_encoded = span::is_encoded(api, family);
    let [start, end] = [start, end].map(|key| {
        if is_encoded {
            encode_boundary(key)
        } else {
            Bytes::copy_from_slice(key)
        }
    });
    Span {
        family: family.into(),
        start,
        end,
    }
}
