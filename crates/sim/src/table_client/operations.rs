//! [`Operations`]: what a table client does. Each write updates the model, and each read is checked against it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use storage::txn::keys::encode_boundary;
use txn::command::{Assertion, AssertionLevel, Commit, Mutation, Op, PessimisticCheck, Prewrite};
use txn::{Command, Key};

use super::Status;
use super::message::{ScanOptions, TableAction};
use super::model::{Model, Read, Value};
use super::session::{Access, End, Failed, Served, Session};
use super::table::{Kind, Table};
use crate::rng::Rng;
use crate::store::ingest::{Content, RawPair, Version};
use crate::txn_client::gc::{Pin, Pins};

/// Restored versions have timestamps up to this one, which is below every safe point. There are few, so that a restore often
/// reuses the timestamp of a deleted version.
const OLD_TS_MAX: u64 = 40;
/// The client abandons an ingestion after this many attempts, if none can have been applied.
const INGEST_ATTEMPTS: u32 = 4;
/// The rows of one transaction or raw batch.
const BATCH_ROWS_MAX: usize = 40;
/// Longer than a run. No other client resolves these locks.
const LOCK_TTL_MS: u64 = 3_600_000;
/// A large value exceeds every memtable of the workload.
const LARGE_VALUE_BYTES: Range<u64> = 8 << 10..48 << 10;

/// A new version of a row.
struct Change {
    /// `None` is a delete.
    value: Option<Bytes>,
    /// Zero in raw tables.
    ts: Ts,
    /// In seconds. Zero means none.
    ttl: u64,
}

/// The new versions of each row, newest first.
type Changes = BTreeMap<usize, Vec<Change>>;

pub struct Operations {
    session: Session,
    table: Table,
    model: Model,
    pins: Pins,
    /// An earlier timestamp that is protected from GC, for reads of old versions.
    snapshot: Option<(Ts, Rc<Pin>)>,
    /// The rows that were deleted or ingested since `snapshot` was taken. Reading them at its timestamp may fail.
    broken: Vec<Range<usize>>,
    /// The number of values generated so far.
    values: u64,
    status: Rc<Status>,
    rng: Rng,
}

impl Operations {
    pub(super) fn new(session: Session, pins: Pins, status: Rc<Status>, rng: Rng) -> Operations {
        Operations {
            table: session.table.clone(),
            session,
            model: Model::default(),
            pins,
            snapshot: None,
            broken: Vec::new(),
            values: 0,
            status,
            rng,
        }
    }

    /// Fills the table, so that the engine has several levels from the start.
    pub async fn load(&mut self) {
        self.ingest(0..self.table.rows, false).await;
    }

    pub async fn run_random(&mut self) {
        let rows = self.draw_rows();
        let batch = rows.start..rows.end.min(rows.start + BATCH_ROWS_MAX);
        match self.rng.below(100) {
            0..20 => self.write(batch).await,
            20..28 => self.delete_range(batch).await,
            28..56 => self.restore(rows).await,
            56..66 => {
                let is_recent = self.rng.chance(0.5);
                self.ingest(rows, is_recent).await;
            }
            66..76 => self.get(batch).await,
            76..88 => self.scan_randomly(rows).await,
            88..97 => self.scan_randomly(0..self.table.rows).await,
            _ => self.toggle_snapshot().await,
        }
        self.status.count("table_operation", 1);
    }

    /// Reads the whole table in both directions.
    pub async fn verify(&mut self) {
        self.snapshot = None;
        for reverse in [false, true] {
            let options = ScanOptions {
                limit: usize::MAX,
                reverse,
                key_only: false,
            };
            self.scan(0..self.table.rows, options).await;
        }
    }

    pub async fn pause(&mut self, mean: Duration) {
        self.session.port.sleep(self.rng.exponential(mean)).await;
    }

    async fn write(&mut self, rows: Range<usize>) {
        let deletes = *self.rng.pick(&[0.0, 0.2, 1.0]);
        let mut changes: Changes = rows
            .clone()
            .map(|row| (row, vec![self.draw_change(Ts(0), deletes)]))
            .collect();
        let started = self.session.wall_seconds();
        match self.table.kind {
            Kind::Raw => {
                let action = |rows: &Range<usize>| TableAction::RawWrite(raw_pairs(&self.table, &changes, rows));
                self.session.write(rows.clone(), action).await;
            }
            Kind::Txn => {
                let commit_ts = self.commit(rows.clone(), &changes).await;
                changes.values_mut().flatten().for_each(|change| change.ts = commit_ts);
            }
        }
        self.record(&changes, rows, started);
    }

    /// Writes one change of each row with two-phase commit, and returns the commit timestamp.
    async fn commit(&mut self, rows: Range<usize>, changes: &Changes) -> Ts {
        let (start_ts, _pin) = self.pinned_timestamp().await;
        let (table, primary) = (&self.table, self.table.key(rows.start));
        let key = |row| Key::from_user(&table.key(row));
        let mutation = |row| Mutation {
            key: key(row),
            op: changes[&row][0].value.clone().map_or(Op::Delete, Op::Put),
            assertion: Assertion::None,
            check: PessimisticCheck::Skip,
            expected_for_update_ts: None,
            ttl: base::expiry::Ttl::Never,
            read_ts: Ts(0),
        };
        let prewrite = |rows: &Range<usize>| prewrite(rows.clone().map(mutation).collect(), primary.clone(), start_ts);
        self.session.write(rows.clone(), prewrite).await;
        let commit_ts = self.session.timestamp().await;
        self.session
            .write(rows, |rows| commit(rows.clone().map(key).collect(), start_ts, commit_ts))
            .await;
        commit_ts
    }

    async fn delete_range(&mut self, rows: Range<usize>) {
        self.note_break(&rows);
        let action = |rows: &Range<usize>| match (self.table.kind, self.table.range(rows)) {
            (Kind::Raw, range) => TableAction::RawDeleteRange(range),
            (Kind::Txn, range) => TableAction::Command(Command::DeleteRange {
                start: encode_boundary(&range.start),
                end: encode_boundary(&range.end),
                notify_only: false,
            }),
        };
        self.session.write(rows.clone(), action).await;
        self.model.delete_range(rows);
        self.count(["raw_range_deleted", "txn_range_deleted"]);
    }

    /// Replaces rows with a backup. Its versions may be older than the ones that were deleted.
    async fn restore(&mut self, rows: Range<usize>) {
        let replaced = self.model.newest(rows.start);
        self.delete_range(rows.clone()).await;
        // The backup may have more rows than the range had.
        let end = self.table.rows.min(rows.end + *self.rng.pick(&[0, 0, 3, 10]));
        self.ingest(rows.start..end, false).await;
        let is_older = self.model.newest(rows.start).is_some_and(|ts| Some(ts) < replaced);
        let is_collecting = self.pins.collected().is_some();
        self.status
            .count("restored_older_version_during_gc", usize::from(is_older && is_collecting));
    }

    /// Ingests over whatever the rows contain: at one new timestamp if `is_recent`, as `ADD INDEX` does, and otherwise at old
    /// ones.
    async fn ingest(&mut self, mut rows: Range<usize>, is_recent: bool) {
        self.note_break(&rows);
        let recent = match (self.table.kind, is_recent) {
            (Kind::Raw, _) => Some(Ts(0)),
            (Kind::Txn, true) => Some(self.session.timestamp().await),
            (Kind::Txn, false) => None,
        };
        let changes: Changes = rows.clone().map(|row| (row, self.draw_versions(row, recent))).collect();
        let (started, mut failures, mut must_finish) = (self.session.wall_seconds(), 0, false);
        while !rows.is_empty() && (must_finish || failures < INGEST_ATTEMPTS) {
            let action = |rows: &Range<usize>| TableAction::Ingest(content(&self.table, &changes, rows));
            match self.session.attempt(&rows, End::First, Access::Leader, action).await {
                Ok(served) => {
                    (rows.start, failures) = (served.rows.end, 0);
                    self.record(&changes, served.rows, started);
                    self.count(["raw_file_ingested", "txn_file_ingested"]);
                }
                Err(failed) => {
                    failures += 1;
                    must_finish |= failed == Failed::MaybeApplied;
                }
            }
        }
        self.status.count("ingest_abandoned", usize::from(!rows.is_empty()));
    }

    /// Adds the changes of `rows` to the model. Their write began in the second `started`.
    fn record(&mut self, changes: &Changes, rows: Range<usize>, started: u64) {
        let ended = self.session.wall_seconds();
        for (&row, versions) in changes.range(rows) {
            for change in versions {
                let expiry = (change.ttl > 0).then(|| started + change.ttl..=ended + change.ttl);
                let value = change.value.clone().map(|bytes| Value { bytes, expiry });
                self.model.write(row, change.ts, value);
            }
        }
    }

    async fn get(&mut self, mut rows: Range<usize>) {
        let (ts, access, _pin) = self.begin_read().await;
        while !rows.is_empty() {
            let started = self.session.wall_seconds();
            let action = |rows: &Range<usize>| {
                let keys = rows.clone().map(|row| self.table.key(row)).collect();
                TableAction::Get { keys, ts }
            };
            let Some(served) = self.session.call(&rows, End::First, access, action).await else {
                return self.check_broken(&rows, ts);
            };
            rows.start = served.rows.end;
            self.check(served.rows.clone().collect(), &served, ts, started, false);
        }
    }

    async fn scan_randomly(&mut self, rows: Range<usize>) {
        let options = ScanOptions {
            limit: *self.rng.pick(&[1 + rows.len() / 4, usize::MAX]),
            reverse: self.rng.chance(0.5),
            key_only: self.rng.chance(0.2),
        };
        self.scan(rows, options).await;
    }

    /// Reads `rows` page by page. Each request names all remaining rows, so the store must stop at its region's boundary.
    async fn scan(&mut self, mut rows: Range<usize>, options: ScanOptions) {
        let (ts, access, _pin) = self.begin_read().await;
        let end = if options.reverse { End::Last } else { End::First };
        while !rows.is_empty() {
            let (started, range) = (self.session.wall_seconds(), self.table.range(&rows));
            let action = |_: &Range<usize>| {
                let range = range.clone();
                TableAction::Scan { range, options, ts }
            };
            let Some(served) = self.session.call(&rows, end, access, action).await else {
                return self.check_broken(&rows, ts);
            };
            self.status.count("scan_crossed_regions", usize::from(served.rows != rows));
            let mut page: Vec<usize> = served.rows.clone().collect();
            if options.reverse {
                page.reverse();
            }
            // A full page ends with the last row that the limit allows.
            let last = served.pairs.get(options.limit - 1).and_then(|(key, _)| self.table.row(key));
            if let Some(index) = page.iter().position(|&row| Some(row) == last) {
                page.truncate(index + 1);
            }
            match end {
                End::First => rows.start += page.len(),
                End::Last => rows.end -= page.len(),
            }
            self.check(page, &served, ts, started, options.key_only);
        }
        self.count(match end {
            End::First => ["raw_scan", "txn_scan"],
            End::Last => ["raw_reverse_scan", "txn_reverse_scan"],
        });
    }

    /// Chooses the timestamp of a read. Stale reads need a new one: range deletions and ingestions change the past, and a replica
    /// may serve the past without having applied them.
    async fn begin_read(&mut self) -> (Option<Ts>, Access, Option<Rc<Pin>>) {
        if self.table.kind == Kind::Raw {
            return (None, Access::Replica, None);
        }
        if let Some((ts, pin)) = self.snapshot.clone().filter(|_| self.rng.chance(0.5)) {
            self.status.count("read_of_old_snapshot", 1);
            return (Some(ts), Access::Replica, Some(pin));
        }
        let (ts, pin) = self.pinned_timestamp().await;
        (Some(ts), Access::Stale, Some(pin))
    }

    async fn toggle_snapshot(&mut self) {
        self.broken.clear();
        if self.snapshot.take().is_none() && self.table.kind == Kind::Txn {
            self.snapshot = Some(self.pinned_timestamp().await);
        }
    }

    async fn pinned_timestamp(&mut self) -> (Ts, Rc<Pin>) {
        let ts = self.session.timestamp().await;
        (ts, self.pins.hold(ts, &self.session.port))
    }

    fn check(&self, rows: Vec<usize>, served: &Served, ts: Option<Ts>, started: u64, key_only: bool) {
        let mut found = Vec::new();
        for (key, value) in &served.pairs {
            match self.table.row(key) {
                Some(row) => found.push((row, value.clone())),
                None => self
                    .session
                    .port
                    .report_violation(format!("a read returned the foreign key {key:?}")),
            }
        }
        let is_large = |(_, value): &&(usize, Bytes)| LARGE_VALUE_BYTES.contains(&(value.len() as u64));
        self.status.count("large_value_read", found.iter().filter(is_large).count());
        let read = Read {
            rows,
            ts: ts.unwrap_or_default(),
            during: started..=self.session.wall_seconds(),
            key_only,
            found,
        };
        match self.model.check(&read) {
            Ok(expired) => self.status.count("expired_value_hidden", expired),
            Err(violation) => self.session.port.report_violation(violation.to_string()),
        }
    }

    fn note_break(&mut self, rows: &Range<usize>) {
        if self.snapshot.is_some() {
            self.broken.push(rows.clone());
        }
    }

    /// Checks that a store was right to reject a read of `rows` because of a break in history.
    fn check_broken(&self, rows: &Range<usize>, ts: Option<Ts>) {
        let is_old = self.snapshot.as_ref().is_some_and(|(old, _)| Some(*old) == ts);
        let overlaps = |broken: &Range<usize>| broken.start < rows.end && rows.start < broken.end;
        if !(is_old && self.broken.iter().any(overlaps)) {
            let violation = format!("rows {rows:?} are unreadable at {ts:?}, although no later operation has changed them");
            self.session.port.report_violation(violation);
        }
    }

    /// Counts the first site in a raw table, and the second in a transactional one.
    fn count(&self, [raw, txn]: [&'static str; 2]) {
        self.status.count(if self.table.kind == Kind::Raw { raw } else { txn }, 1);
    }

    /// Most ranges are small. The engine deletes and ingests those through its memtables, and larger ones as whole files.
    fn draw_rows(&mut self) -> Range<usize> {
        let count_max = *self.rng.pick(&[1, 1, 2, 3, 3, 10, 10, 30, 30, self.table.rows / 2]);
        let count = 1 + self.rng.below(count_max);
        let start = self.rng.below(self.table.rows - count + 1);
        start..start + count
    }

    /// The versions of a row in a file: one at `recent`, or up to two old ones.
    fn draw_versions(&mut self, row: usize, recent: Option<Ts>) -> Vec<Change> {
        let mut timestamps = match recent {
            Some(ts) => vec![ts],
            None => {
                let count = *self.rng.pick(&[1, 1, 1, 2]);
                let old = (0..count).map(|_| Ts(self.rng.between(1, OLD_TS_MAX)));
                old.filter(|&ts| self.model.can_ingest(row, ts)).collect()
            }
        };
        timestamps.sort_by(|a, b| b.cmp(a));
        timestamps.dedup();
        timestamps.into_iter().map(|ts| self.draw_change(ts, 0.05)).collect()
    }

    fn draw_change(&mut self, ts: Ts, deletes: f64) -> Change {
        let value = (!self.rng.chance(deletes)).then(|| self.draw_value());
        let expires = value.is_some() && self.table.has_ttl() && self.rng.chance(0.3);
        let ttl = if expires { self.rng.between(1, 5) } else { 0 };
        Change { value, ts, ttl }
    }

    /// A unique label, and bytes that do not compress. The usual lengths surround the limit up to which a commit record holds its
    /// value.
    fn draw_value(&mut self) -> Bytes {
        let length = match self.rng.below(500) {
            0 => self.rng.between(LARGE_VALUE_BYTES.start, LARGE_VALUE_BYTES.end - 1),
            1..5 => self.rng.between(1_000, 4_000),
            5..100 => self.rng.between(250, 300),
            _ => self.rng.between(8, 250),
        } as usize;
        self.values += 1;
        let mut value = format!("#{:07}", self.values).into_bytes();
        while value.len() < length {
            value.extend(self.rng.seed().to_le_bytes());
        }
        value.truncate(length);
        value.into()
    }
}

fn changes_of<'a>(table: &'a Table, changes: &'a Changes, rows: &Range<usize>) -> impl Iterator<Item = (Bytes, &'a Change)> {
    let of_row = move |(&row, versions): (&usize, &'a Vec<Change>)| versions.iter().map(move |change| (table.key(row), change));
    changes.range(rows.clone()).flat_map(of_row)
}

fn raw_pairs(table: &Table, changes: &Changes, rows: &Range<usize>) -> Vec<RawPair> {
    let pair = |(key, change): (Bytes, &Change)| RawPair {
        key,
        value: change.value.clone(),
        ttl: change.ttl,
    };
    changes_of(table, changes, rows).map(pair).collect()
}

fn content(table: &Table, changes: &Changes, rows: &Range<usize>) -> Content {
    let version = |(key, change): (Bytes, &Change)| Version {
        key,
        value: change.value.clone(),
        ts: change.ts,
    };
    match table.kind {
        Kind::Raw => Content::Raw(raw_pairs(table, changes, rows)),
        Kind::Txn => Content::Txn(changes_of(table, changes, rows).map(version).collect()),
    }
}

fn prewrite(mutations: Vec<Mutation>, primary: Bytes, start_ts: Ts) -> TableAction {
    TableAction::Command(Command::Prewrite(Prewrite {
        txn_size: mutations.len() as u64,
        mutations,
        primary,
        start_ts,
        ttl_ms: LOCK_TTL_MS,
        for_update_ts: Ts(0),
        min_commit_ts: Ts(0),
        max_commit_ts: Ts(0),
        secondaries: None,
        one_phase: false,
        skip_constraint_check: false,
        assertion_level: AssertionLevel::Off,
        is_retry: false,
        generation: 0,
        txn_source: 0,
        reads: None,
        conflicts_after: Ts(0),
    }))
}

fn commit(keys: Vec<Key>, start_ts: Ts, commit_ts: Ts) -> TableAction {
    TableAction::Command(Command::Commit(Commit {
        keys,
        start_ts,
        commit_ts,
    }))
}
