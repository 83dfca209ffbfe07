//! `import`: writes the records of a file or a pipe to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use backup::Coverage;
use base::{ByteSize, KeyRange, MonoTime, WallTime, codec};
use bytes::Bytes;
use futures::future::join_all;
use pd::role::Role;
use recovery::transfer::{Chunk, Dataset, Import, KeySet, Record, Totals, target};
use recovery::{Selection, breaks};
use storage::ApiVersion;
use tokio::sync::mpsc;

use super::file::{Encoding, Format, ReadOptions, Reader, Row};
use super::{Clock, connect, totals_fields};
use crate::kind::{Kind, KindFlags};
use crate::output::Output;
use crate::progress::Progress;

/// A store that takes longer to report its limit is left out.
const LIMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// What a Raft entry adds to any pair.
const PAIR_OVERHEAD_BYTES: usize = 24;
/// At most what an expiry and a keyspace prefix add, and what a transaction's lock adds.
const EXPIRY_OVERHEAD_BYTES: usize = 24;
const LOCK_OVERHEAD_BYTES: usize = 160;

/// The most keys of expired rows that wait for their deletion.
const EXPIRED_KEYS_MAX: usize = 1024;

const EXAMPLES: &str = r#"Examples:
  ferrite ctl data import users.csv
  ferrite ctl data import legacy.csv --no-header --separator ';' --charset windows-1252
  echo '{"key": "greeting", "value": "hello"}' | ferrite ctl data import -"#;

/// Load key-value pairs from CSV or JSON Lines, overwriting existing keys.
///
/// The fields are `key`, `value`, and optionally `ttl` (seconds) or `expires_at`, `encoding` and `kind`. Keys are transactional
/// unless their `kind` or a flag says otherwise. With --tuple, they are tuples, and so is a JSON array. A row that has expired
/// leaves its key absent.
///
/// If a key repeats, its last value wins. A file is validated before anything is written, but a pipe is not. An import is not
/// atomic, and is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// The file to read, or `-` for standard input.
    file: PathBuf,
    #[command(flatten)]
    kind: KindFlags,
    /// Validate and count the records without connecting to a cluster.
    #[arg(long)]
    dry_run: bool,
    /// Reject pairs that exceed this size [default: the stores' raft.entry-max, or its default with --dry-run].
    #[arg(long, value_name = "SIZE", value_parser = str::parse::<ByteSize>)]
    entry_max: Option<ByteSize>,
    #[command(flatten)]
    read: ReadOptions,
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &ImportArgs) -> anyhow::Result<bool> {
    let started = MonoTime::now();
    let mut options = args.read.clone();
    options.format = options.format.or(Format::from_extension(&args.file));
    options.encoding = options.encoding.or(global.hex.then_some(Encoding::Hex));
    options.has_tuples = global.tuple;
    let mut input = Input::open(&args.file, options).map_err(|error| anyhow!("cannot read {}: {error}", args.file.display()))?;
    input.rules.given = args.kind.given();
    let mut totals = Totals::default();
    let expired = if args.dry_run {
        let entry_max = args.entry_max.or(Some(raftstore::Config::default().entry_max));
        for kind in [Kind::Txn, Kind::Raw] {
            input.rules.checks.insert(
                kind,
                Checks {
                    entry_max,
                    is_txn: kind == Kind::Txn,
                    ..Checks::default()
                },
            );
        }
        input.read(None, &mut totals).await?
    } else {
        let (site, mut targets) = (crate::site(global), Targets::new());
        let first = connect(&site, !args.kind.raw).await?;
        let kinds = args.kind.kinds(first.pd(), global.keyspace.is_some()).await?;
        let entry_max = match args.entry_max {
            None => entry_max(&first).await?,
            given => given,
        };
        (input.rules.default, input.rules.clock) = (kinds[0], Clock::of(&first).await?);
        for kind in kinds {
            let cluster = connect(&site, kind == Kind::Txn).await?;
            input.rules.checks.insert(kind, Checks::of(&cluster, entry_max).await?);
            targets.insert(kind, cluster);
        }
        if input.extent.is_some() {
            input
                .validate(global, args.kind, &targets)
                .await
                .context("nothing was imported")?;
        }
        let outcome = input.read(Some(&targets), &mut totals).await;
        outcome.with_context(|| format!("the import stopped after {} pairs, and is safe to repeat", totals.pairs))?
    };
    let mut summary = totals_fields(totals, started);
    summary.insert(1, ("expired", expired.into()));
    out.card(summary)?;
    Ok(true)
}

/// The lowest limit of the stores that report one. TiKV's do not.
async fn entry_max(cluster: &Dataset) -> anyhow::Result<Option<ByteSize>> {
    let (connections, stores) = (&cluster.connections, cluster.pd().stores(true).await?);
    let limits = join_all(stores.iter().map(|store| connections.limits(store.id, LIMIT_TIMEOUT))).await;
    Ok(limits.iter().flatten().map(|limits| ByteSize(limits.entry_bytes_max)).min())
}

/// Returns `None` if there are none, the caller may not list them, or a region is unavailable. The stores reject fenced writes in
/// any case.
async fn fenced_ranges(cluster: &Dataset, range: &KeyRange) -> Option<KeySet> {
    let span = Selection::client_span(cluster.keyspace_id, range, cluster.is_txn());
    let (connections, spans) = (&cluster.connections, [span]);
    let listed = tokio::time::timeout(LIMIT_TIMEOUT, Box::pin(breaks::list(connections, &spans))).await;
    let fences = listed.ok().and_then(Result::ok).unwrap_or_default().fences;
    let api = cluster.keyspace_id.map_or(ApiVersion::V1, |_| ApiVersion::V2);
    let mut fenced: Option<KeySet> = None;
    // A standby has no fence if its follower is no admin.
    let roles = tokio::time::timeout(LIMIT_TIMEOUT, Box::pin(recovery::lease::roles(connections))).await;
    let roles = roles.ok().and_then(Result::ok).unwrap_or_default();
    let standbys = roles.entries().iter().filter(|entry| entry.role == Role::Standby);
    let standbys = standbys.filter_map(|entry| backup::span::select(&entry.span, &spans));
    for span in fences.into_iter().map(|fence| fence.span).chain(standbys) {
        fenced.get_or_insert_default().insert(&Coverage::of(api, &[span]).range);
    }
    fenced
}

type Targets = BTreeMap<Kind, Dataset>;

/// Decides where a row goes.
#[derive(Clone)]
struct Rules {
    /// The kind of a flag, which overrides that of the rows.
    given: Option<Kind>,
    default: Kind,
    checks: BTreeMap<Kind, Checks>,
    clock: Clock,
    /// The first kind that a row has named.
    named: Option<Kind>,
}

impl Rules {
    /// Also returns true if the row has expired.
    fn admit(&mut self, Row { kind, mut record, .. }: Row) -> anyhow::Result<(Kind, Record, bool)> {
        let first = *self.named.get_or_insert(kind.unwrap_or(self.default));
        ensure!(
            self.given.is_none() || kind.is_none_or(|kind| kind == first),
            "the file has both kinds of keys, which could overwrite each other: omit --txn and --raw"
        );
        let kind = self.given.or(kind).unwrap_or(self.default);
        let left_ms = record.expires_at.ms().map(|ms| ms.saturating_sub(self.clock.now().0));
        match left_ms {
            Some(0) => record = Record::new(record.key, Bytes::new()),
            Some(ms) => record.ttl = Some(Duration::from_millis(ms)),
            None => {}
        }
        let checks = self
            .checks
            .get(&kind)
            .context("the key is transactional, but API V1TTL has only raw keys: pass --raw")?;
        checks.check(&record)?;
        Ok((kind, record, left_ms == Some(0)))
    }
}

/// What the target requires of a record.
#[derive(Clone, Default)]
struct Checks {
    /// Why records must not have a TTL.
    ttl_error: Option<&'static str>,
    entry_max: Option<ByteSize>,
    is_txn: bool,
    /// Raw keys are stored in their memcomparable form.
    is_encoded: bool,
    /// Raw values are stored with an expiry.
    has_expiry: bool,
    /// The user keys of standbys.
    fenced: KeySet,
}

impl Checks {
    async fn of(cluster: &Dataset, entry_max: Option<ByteSize>) -> anyhow::Result<Checks> {
        let (is_txn, has_expiry) = (cluster.is_txn(), cluster.supports_ttl().await? != Some(false));
        let ttl_error = if is_txn {
            cluster
                .pd()
                .is_tikv()
                .then_some("TiKV does not support TTL on transactional keys: remove it")
        } else {
            let error = "API V1 does not support TTL on raw keys: remove it, pass --txn, or create the cluster with \
                         --api-version v1ttl or v2";
            (!has_expiry).then_some(error)
        };
        Ok(Checks {
            ttl_error,
            entry_max,
            is_txn,
            is_encoded: cluster.keyspace_id.is_some(),
            has_expiry,
            fenced: KeySet::default(),
        })
    }

    fn check(&self, record: &Record) -> anyhow::Result<()> {
        ensure!(
            !self.fenced.contains(&record.key),
            "the key belongs to a standby or is fenced; import into the primary, which `ferrite ctl status` names"
        );
        if let (Some(_), Some(error)) = (record.ttl, self.ttl_error) {
            bail!("{error}");
        }
        let Some(limit) = self.entry_max else { return Ok(()) };
        let key = record.key.len();
        let key_and_metadata = match self {
            // The key is stored with the value and with the lock, which also names it as the primary.
            Checks { is_txn: true, .. } => 3 * codec::encoded_len(key) + LOCK_OVERHEAD_BYTES,
            Checks { is_encoded: true, .. } => codec::encoded_len(key) + EXPIRY_OVERHEAD_BYTES,
            Checks { has_expiry: true, .. } => key + EXPIRY_OVERHEAD_BYTES,
            _ => key,
        };
        let overhead = key_and_metadata + PAIR_OVERHEAD_BYTES;
        let (size, available) = (record.value.len(), limit.0.saturating_sub(overhead as u64));
        ensure!(
            size as u64 <= available,
            "the value has {size} bytes, but only {available} fit into one write of {limit}: split the value, or see \
             raft.entry-max and --entry-max"
        );
        Ok(())
    }
}

struct Input {
    file: File,
    name: String,
    /// The offset and length of the data in a regular file. Other inputs can be read only once.
    extent: Option<(u64, u64)>,
    options: ReadOptions,
    rules: Rules,
    has_warned: bool,
    /// True if a row has a `kind`.
    names_kinds: bool,
    /// The lowest and the highest key of each kind that were validated.
    bounds: BTreeMap<Kind, (Bytes, Bytes)>,
}

/// Consecutive rows of one kind.
#[derive(Default)]
struct Rows {
    chunk: Chunk,
    /// The keys whose last row has expired. They are deleted, as if they had expired right after the import.
    expired: BTreeSet<Bytes>,
}

impl Rows {
    fn is_full(&self) -> bool {
        self.chunk.bytes >= Import::CHUNK_BYTES
            || self.chunk.records.len() >= Import::CHUNK_RECORDS
            || self.expired.len() >= EXPIRED_KEYS_MAX
    }
}

/// Rows, and the number of input bytes read so far.
type Parsed = (Kind, Rows, usize);

impl Input {
    fn open(path: &Path, options: ReadOptions) -> io::Result<Input> {
        let (mut file, name) = if path == Path::new("-") {
            (io::stdin().as_fd().try_clone_to_owned()?.into(), "standard input".to_owned())
        } else {
            (File::open(path)?, path.display().to_string())
        };
        let metadata = file.metadata()?;
        let offset = metadata.is_file().then(|| file.stream_position()).transpose()?;
        let extent = offset.map(|offset| (offset, metadata.len().saturating_sub(offset)));
        Ok(Input {
            file,
            name,
            extent,
            options,
            rules: Rules {
                given: None,
                default: Kind::Txn,
                checks: BTreeMap::new(),
                clock: Clock::at(WallTime::now()),
                named: None,
            },
            has_warned: false,
            names_kinds: false,
            bounds: BTreeMap::new(),
        })
    }

    /// Checks all records. Listing fences takes a request per region, so it is limited to the range of the file's keys.
    async fn validate(&mut self, global: &crate::Args, flags: KindFlags, targets: &Targets) -> anyhow::Result<()> {
        self.read(None, &mut Totals::default()).await?;
        let mut is_fenced = false;
        for (kind, (start, last)) in std::mem::take(&mut self.bounds) {
            let range = KeyRange {
                start,
                end: KeyRange::key(last).end,
            };
            if kind == Kind::Txn && !self.names_kinds {
                flags.check(global, &range).await?;
            }
            if let Some(fenced) = fenced_ranges(&targets[&kind], &range).await {
                self.rules.checks.entry(kind).or_default().fenced = fenced;
                is_fenced = true;
            }
        }
        if is_fenced {
            self.read(None, &mut Totals::default()).await?;
        }
        Ok(())
    }

    /// Reads all records, and writes them if there are `targets`. `totals` is updated even after a failure. Returns the number of
    /// rows that have expired.
    async fn read(&mut self, targets: Option<&Targets>, totals: &mut Totals) -> anyhow::Result<u64> {
        let file = self.rewind().map_err(|error| anyhow!("cannot read {}: {error}", self.name))?;
        let (options, rules) = (self.options.clone(), self.rules.clone());
        let (sender, mut chunks) = mpsc::channel(1);
        let parser = base::thread::spawn("ctl-import", move || parse(Reader::new(file, options)?, rules, &sender));

        let label = if targets.is_some() { "import" } else { "validate" };
        let mut progress = Progress::start(label.to_owned(), self.extent.map_or(0, |(_, length)| length as usize));
        let mut imports = BTreeMap::new();
        while let Some((kind, Rows { mut chunk, expired }, position)) = chunks.recv().await {
            chunk.records.retain(|record| !expired.contains(&record.key));
            if let Some(targets) = targets {
                let import = imports.entry(kind).or_insert_with(|| Import::new(&targets[&kind]));
                import.write(&chunk.records).await?;
                target::delete(&targets[&kind], Vec::from_iter(expired)).await?;
            } else {
                let known = self.bounds.get(&kind).into_iter().flat_map(|(first, last)| [first, last]);
                let keys = chunk.records.iter().map(|record| &record.key).chain(&expired).chain(known);
                let bounds = keys.clone().min().cloned().zip(keys.max().cloned());
                self.bounds.extend(bounds.map(|bounds| (kind, bounds)));
            }
            totals.add(&chunk);
            progress.add_bytes(chunk.bytes as u64);
            progress.set(position);
        }
        drop(progress);
        let Report {
            warnings,
            expired,
            names_kinds,
        } = parser.join().expect("the parser does not panic").context(self.name.clone())?;
        if !std::mem::replace(&mut self.has_warned, true) {
            warnings.iter().for_each(|warning| eprintln!("{}: {warning}", self.name));
        }
        self.names_kinds = names_kinds;
        Ok(expired)
    }

    fn rewind(&mut self) -> io::Result<File> {
        if let Some((offset, _)) = self.extent {
            self.file.seek(SeekFrom::Start(offset))?;
        }
        self.file.try_clone()
    }
}

/// What the parser has found besides the records.
#[derive(Default)]
struct Report {
    warnings: Vec<String>,
    expired: u64,
    names_kinds: bool,
}

/// Sends all records, waiting while the queue is full.
fn parse(mut reader: Reader<File>, mut rules: Rules, sender: &mpsc::Sender<Parsed>) -> anyhow::Result<Report> {
    let (mut chunks, mut report) = (BTreeMap::<Kind, Rows>::new(), Report::default());
    while let Some(row) = reader.next_row()? {
        let line = row.line;
        report.names_kinds |= row.kind.is_some();
        let (kind, record, is_expired) = rules.admit(row).with_context(|| format!("line {line}"))?;
        let rows = chunks.entry(kind).or_default();
        if is_expired {
            report.expired += 1;
            rows.expired.insert(record.key);
        } else {
            rows.expired.remove(&record.key);
            rows.chunk.push(record);
        }
        if rows.is_full() {
            sender.blocking_send((kind, std::mem::take(rows), reader.position()))?;
        }
    }
    for (kind, rows) in chunks {
        sender.blocking_send((kind, rows, reader.position()))?;
    }
    Ok(Report {
        warnings: reader.warnings,
        ..report
    })
}
