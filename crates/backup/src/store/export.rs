//! Writes the beginning of a span to one data file, or to its tables in TiKV's format.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::expiry::Expiry;
use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, SnapshotRef};
use prometheus::IntCounter;
use proto::ferrite_backup::{DataFile, ExportRequest, Family, Format, Piece, Span};
use proto::kvrpcpb::{KeyRange, LockInfo};
use storage::call::Call;
use storage::error::WireError;
use storage::txn::wire::lock_info;
use txn::mvcc::{self, ChangeSink, Locks, ReadOptions, Version};
use xxhash_rust::xxh3::xxh3_64;

use super::pace::Pacer;
use super::replay::{Changes, Replayed};
use super::source::Source;
use super::{BackupService, Served, Slot, check_within, raw_cf, read_error, region_error};
use crate::Error;
use crate::data_file::{self, stored_files};
use crate::tikv::{self, EncryptionKey};

/// A file ends at this size before compression, or after this time. That bounds memory, and the work that a failure loses.
const FILE_BYTES: u64 = 32 << 20;
const FILE_TIME: Duration = Duration::from_secs(10);
/// The work between two checks of the rate limit.
const STEP_BYTES: u64 = 64 << 10;
/// With the longest keys, this many locks still fit a gRPC message.
const LOCKS_MAX: usize = 128;
/// The scan yields the CPU to the threads that serve clients.
const NICENESS: i32 = 10;

static WRITTEN: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_backup_written_bytes_total", "Compressed bytes written to backups."));

pub enum Exported {
    Piece(Piece),
    Locked(Vec<LockInfo>),
}

enum Encoder {
    Ferrite(data_file::Encoder),
    Tikv(tikv::Encoder),
}

struct FileSink {
    encoder: Encoder,
    piece: Piece,
    pacer: Arc<Pacer>,
    rate: u64,
    scanned_bytes: u64,
    paid_bytes: u64,
    deadline: MonoTime,
    has_expiries: bool,
}

impl BackupService {
    /// The names of the files start with `stem`. Only TiKV's format uses `key`.
    pub(super) async fn export_file(
        &self,
        slot: &Slot,
        request: ExportRequest,
        stem: String,
        key: Option<EncryptionKey>,
    ) -> Served<Exported> {
        let (base_ts, ts, format) = (Ts(request.base_ts), Ts(request.snapshot_ts), request.format());
        if base_ts >= ts || ts == Ts::MAX {
            return Err(WireError::Text(format!(
                "invalid backup timestamp {ts}: expected one from PD, after {base_ts}"
            )));
        }
        let (call, span) = self.begin(request.source.clone().unwrap_or_default())?;
        let mut options = ReadOptions::snapshot(ts);
        options.bypass_locks.extend(request.bypass_locks.iter().copied().map(Ts));
        let copied_after = self.maybe_start_journal(&call, &span, &request).await?;
        let snapshot = self.view(&call, &span, &mut options, base_ts).await?;
        let replayed = match request.copy {
            Some(_) => match self.replay(slot, &call, &span, &request).await? {
                Replayed::Unchanged(piece) => return Ok(Exported::Piece(piece)),
                Replayed::Changed(copy, changes) => Some((copy, changes)),
            },
            None => None,
        };
        let sink = FileSink {
            encoder: match format {
                Format::Ferrite => Encoder::Ferrite(data_file::Encoder::new(span.family())),
                Format::Tikv => Encoder::Tikv(tikv::Encoder::new(self.parts.api, span.family(), key)),
            },
            piece: Piece {
                starts_region: span.start == snapshot.region().start_key,
                skips_unchanged: request.skips_unchanged && base_ts.is_some() && span.family() == Family::Txn,
                copied_after_ts: copied_after.0,
                ..Piece::default()
            },
            pacer: self.pacer.clone(),
            rate: request.rate_limit.unwrap_or(self.rate_limit()),
            scanned_bytes: 0,
            paid_bytes: 0,
            deadline: runtime::now() + FILE_TIME,
            has_expiries: false,
        };
        let scan = slot.run(move || {
            platform::process::lower_thread_priority(NICENESS);
            match replayed {
                Some((copy, changes)) => sink.fill_from_copy(copy.as_ref(), changes, span, &stem),
                None => sink.fill(&*snapshot, span, &options, base_ts, &stem),
            }
        });
        let (exported, contents) = scan.await?;
        if let Exported::Piece(Piece { file: Some(file), .. }) = &exported {
            for ((name, size), content) in stored_files(file).into_iter().zip(contents) {
                let directory = self.open(slot, request.storage.clone(), name).await?;
                directory.write(name, content).await?;
                WRITTEN.inc_by(size);
            }
        }
        Ok(exported)
    }

    /// Returns the timestamp after which a request for a copy reads, or zero for any other request.
    async fn maybe_start_journal(&self, call: &Call, span: &Span, request: &ExportRequest) -> Served<Ts> {
        if !request.starts_journal || span.family() != Family::RawDefault {
            return Ok(Ts(0));
        }
        self.raw_view(call, span).await?;
        self.extend_hold(&request.backup_id, span)?;
        let range = Range::new(&span.start, &span.end);
        let started = self.parts.feeds.start_temporary_journal(call, &range).await;
        started.map_err(region_error)
    }

    pub(super) async fn view(&self, call: &Call, span: &Span, options: &mut ReadOptions, base_ts: Ts) -> Served<SnapshotRef> {
        let range = KeyRange {
            start_key: span.start.clone(),
            end_key: span.end.clone(),
        };
        if span.family() != Family::Txn {
            return self.raw_view(call, span).await;
        }
        let snapshot = self.parts.txn.view_for_backup(call, range, options, base_ts).await?;
        check_within(&*snapshot, span)?;
        Ok(snapshot)
    }
}

impl Encoder {
    #[inline]
    fn bytes(&self) -> u64 {
        match self {
            Encoder::Ferrite(encoder) => encoder.bytes(),
            Encoder::Tikv(encoder) => encoder.bytes(),
        }
    }

    #[inline]
    fn push(&mut self, version: Version) {
        match self {
            Encoder::Ferrite(encoder) => encoder.push(version),
            Encoder::Tikv(encoder) => encoder.push(version),
        }
    }

    fn finish(self, stem: &str) -> Option<(DataFile, Vec<Bytes>)> {
        match self {
            Encoder::Ferrite(encoder) => encoder
                .finish(format!("{stem}.data"))
                .map(|(file, content)| (file, vec![content])),
            Encoder::Tikv(encoder) => encoder.finish(stem),
        }
    }
}

impl FileSink {
    /// Also returns the content of each of the piece's files.
    fn fill(
        mut self,
        snapshot: &dyn RegionSnapshot,
        span: Span,
        options: &ReadOptions,
        base_ts: Ts,
        stem: &str,
    ) -> Served<(Exported, Vec<Bytes>)> {
        let stopped_at = if let Some(cf) = raw_cf(span.family()) {
            self.scan_raw(snapshot, cf, &span).map_err(read_error)?
        } else {
            let locks = blocking_locks(snapshot, &span, options).map_err(read_error)?;
            if !locks.is_empty() {
                return Ok((Exported::Locked(locks), Vec::new()));
            }
            let scan = if self.piece.skips_unchanged {
                mvcc::scan_changed_keys
            } else {
                mvcc::scan_changes
            };
            scan(snapshot, (&span.start, &span.end), (base_ts, options.ts), &mut self).map_err(read_error)?
        };
        self.finish(span, stopped_at, stem)
    }

    fn fill_from_copy(
        mut self,
        copy: Option<&Source>,
        changes: Changes,
        span: Span,
        stem: &str,
    ) -> Served<(Exported, Vec<Bytes>)> {
        let mut stopped_at = None;
        changes.apply(copy, &span, |key, value| self.push_raw(key, value, &mut stopped_at))?;
        self.finish(span, stopped_at, stem)
    }

    fn finish(mut self, span: Span, stopped_at: Option<Bytes>, stem: &str) -> Served<(Exported, Vec<Bytes>)> {
        if self.has_expiries && matches!(self.encoder, Encoder::Tikv(_)) {
            return Err(Error::TtlInTikvFormat.into());
        }
        self.pay();
        let (file, contents) = self.encoder.finish(stem).unzip();
        let span = Some(Span {
            end: stopped_at.unwrap_or(span.end),
            ..span
        });
        let piece = Piece {
            span,
            file,
            ..self.piece
        };
        Ok((Exported::Piece(piece), contents.unwrap_or_default()))
    }

    fn scan_raw(&mut self, snapshot: &dyn RegionSnapshot, cf: Cf, span: &Span) -> engine::Result<Option<Bytes>> {
        let mut stopped_at = None;
        let mut cursor = snapshot.cursor(cf, &span.start, &span.end)?;
        cursor.bypass_cache();
        cursor.walk(true, &mut |key, value| self.push_raw(key, value, &mut stopped_at))?;
        Ok(stopped_at)
    }

    /// Values are copied in their stored form, which includes the expiry. Returns false if the file ends before the pair.
    #[inline]
    fn push_raw(&mut self, key: &[u8], value: &[u8], stopped_at: &mut Option<Bytes>) -> bool {
        if !self.proceed(0) {
            *stopped_at = Some(Bytes::copy_from_slice(key));
            return false;
        }
        self.on_change(Version {
            key,
            value: Some(value),
            start_ts: Ts(0),
            commit_ts: Ts(0),
            expires_at: Expiry::NEVER,
        });
        true
    }

    /// An incremental backup scans more than it writes, and long values are written without being in a commit record.
    fn unpaid_bytes(&self) -> u64 {
        self.scanned_bytes.max(self.encoder.bytes()) - self.paid_bytes
    }

    fn pay(&mut self) {
        self.pacer.pay(self.unpaid_bytes(), self.rate);
        self.paid_bytes += self.unpaid_bytes();
    }
}

impl ChangeSink for FileSink {
    #[inline]
    fn proceed(&mut self, scanned_bytes: usize) -> bool {
        self.scanned_bytes += scanned_bytes as u64;
        if self.unpaid_bytes() < STEP_BYTES {
            return true;
        }
        self.pay();
        self.encoder.bytes() < FILE_BYTES && runtime::now() < self.deadline
    }

    #[inline]
    fn on_change(&mut self, version: Version) {
        self.has_expiries |= version.expires_at.is_some();
        self.encoder.push(version);
    }

    #[inline]
    fn on_visible(&mut self, versioned_key: &[u8], in_snapshot: bool, in_base: bool) {
        let hash = xxh3_64(versioned_key);
        self.piece.digest ^= if in_snapshot { hash } else { 0 };
        self.piece.base_digest ^= if in_base { hash } else { 0 };
    }
}

fn blocking_locks(snapshot: &dyn RegionSnapshot, span: &Span, options: &ReadOptions) -> txn::Result<Vec<LockInfo>> {
    // The locks that stay in memory are pessimistic, and those never block a read.
    let (in_memory, mut blocking) = (BTreeMap::new(), Vec::new());
    let mut locks = Locks::open(snapshot, &in_memory, &span.start, &span.end)?;
    while blocking.len() < LOCKS_MAX
        && let Some(locked) = locks.next()?
    {
        if options.check_lock(&locked.key, &locked.lock).is_err() {
            // A client reads the secondaries from the primary when it needs them.
            blocking.push(LockInfo {
                secondaries: Vec::new(),
                ..lock_info(&locked)?
            });
        }
    }
    Ok(blocking)
}
