//! `import`: writes the records of a file or a pipe to the cluster.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use backup::Coverage;
use base::{ByteSize, KeyRange, MonoTime, codec};
use bytes::Bytes;
use futures::future::join_all;
use pd::role::Role;
use recovery::transfer::{Chunk, Dataset, KeySet, Record, Totals, target};
use recovery::{Selection, breaks};
use storage::ApiVersion;
use tokio::sync::mpsc;

use super::file::{Encoding, Format, ReadOptions, Reader};
use super::{connect, totals_fields};
use crate::output::Output;
use crate::progress::Progress;

/// A store that takes longer to report its limit is left out.
const LIMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// What a Raft entry adds to any pair.
const PAIR_OVERHEAD_BYTES: usize = 24;
/// At most what an expiry and a keyspace prefix add, and what a transaction's lock adds.
const EXPIRY_OVERHEAD_BYTES: usize = 24;
const LOCK_OVERHEAD_BYTES: usize = 160;

const EXAMPLES: &str = r#"Examples:
  ferrite ctl data import users.csv
  ferrite ctl data import legacy.csv --no-header --separator ';' --charset windows-1252
  echo '{"key": "greeting", "value": "hello"}' | ferrite ctl data import - --txn"#;

/// Load key-value pairs from CSV or JSON Lines, overwriting existing keys.
///
/// The fields are `key`, `value`, and optionally `ttl` (seconds) and `encoding`. If a key repeats, its last value wins. A
/// file is validated before anything is written, but a pipe is not. An import is not atomic, and is safe to repeat.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// The file to read, or `-` for standard input.
    file: PathBuf,
    /// Write transactional data, with one transaction per batch [default: raw data].
    #[arg(long)]
    txn: bool,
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
    let mut input = Input::open(&args.file, options).map_err(|error| anyhow!("cannot read {}: {error}", args.file.display()))?;
    input.checks.is_txn = args.txn;
    let mut totals = Totals::default();
    if args.dry_run {
        input.checks.entry_max = args.entry_max.or(Some(raftstore::Config::default().entry_max));
        input.read(None, &mut totals).await?;
    } else {
        let cluster = connect(&crate::site(global), args.txn).await?;
        input.checks.entry_max = match args.entry_max {
            None => entry_max(&cluster).await?,
            given => given,
        };
        input.checks.is_encoded = cluster.keyspace_id.is_some();
        input.checks.has_expiry = cluster.supports_ttl().await? != Some(false);
        input.checks.ttl_error = if args.txn {
            let error = "TiKV does not support TTL on transactional keys: remove it";
            cluster.pd().is_tikv().then_some(error)
        } else {
            let error = "API V1 does not support TTL on raw keys: remove it, pass --txn, or create the cluster with \
                         --api-version v1ttl or v2";
            (!input.checks.has_expiry).then_some(error)
        };
        if input.extent.is_some() {
            input.validate(&cluster).await.context("nothing was imported")?;
        }
        let outcome = input.read(Some(&cluster), &mut totals).await;
        outcome.with_context(|| format!("the import stopped after {} pairs, and is safe to repeat", totals.pairs))?;
    }
    out.card(totals_fields(totals, started))?;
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
    checks: Checks,
    has_warned: bool,
    /// The lowest and the highest key that were validated.
    bounds: Option<(Bytes, Bytes)>,
}

/// A chunk, and the number of input bytes read so far.
type Parsed = (Chunk, usize);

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
            checks: Checks::default(),
            has_warned: false,
            bounds: None,
        })
    }

    /// Checks all records. Listing fences takes a request per region, so it is limited to the range of the file's keys.
    async fn validate(&mut self, cluster: &Dataset) -> anyhow::Result<()> {
        self.read(None, &mut Totals::default()).await?;
        let Some((start, last)) = self.bounds.take() else {
            return Ok(());
        };
        let end = KeyRange::key(last).end;
        if let Some(fenced) = fenced_ranges(cluster, &KeyRange { start, end }).await {
            self.checks.fenced = fenced;
            self.read(None, &mut Totals::default()).await?;
        }
        Ok(())
    }

    /// Reads all records, and writes them if there is a `cluster`. `totals` is updated even after a failure.
    async fn read(&mut self, cluster: Option<&Dataset>, totals: &mut Totals) -> anyhow::Result<()> {
        let file = self.rewind().map_err(|error| anyhow!("cannot read {}: {error}", self.name))?;
        let (options, checks) = (self.options.clone(), self.checks.clone());
        let (sender, mut chunks) = mpsc::channel(1);
        let parser = base::thread::spawn("ctl-import", move || parse(Reader::new(file, options)?, checks, &sender));

        let label = if cluster.is_some() { "import" } else { "validate" };
        let mut progress = Progress::start(label.to_owned(), self.extent.map_or(0, |(_, length)| length as usize));
        while let Some((chunk, position)) = chunks.recv().await {
            if let Some(cluster) = cluster {
                target::write(cluster, &chunk.records).await?;
            } else {
                let known = self.bounds.iter().flat_map(|(first, last)| [first, last]);
                let keys = chunk.records.iter().map(|record| &record.key).chain(known);
                self.bounds = keys.clone().min().cloned().zip(keys.max().cloned());
            }
            totals.add(&chunk);
            progress.add_bytes(chunk.bytes as u64);
            progress.set(position);
        }
        drop(progress);
        let warnings = parser.join().expect("the parser does not panic").context(self.name.clone())?;
        if !std::mem::replace(&mut self.has_warned, true) {
            warnings.iter().for_each(|warning| eprintln!("{}: {warning}", self.name));
        }
        Ok(())
    }

    fn rewind(&mut self) -> io::Result<File> {
        if let Some((offset, _)) = self.extent {
            self.file.seek(SeekFrom::Start(offset))?;
        }
        self.file.try_clone()
    }
}

/// Sends all records, waiting while the queue is full, and returns the reader's warnings.
fn parse(mut reader: Reader<File>, checks: Checks, sender: &mpsc::Sender<Parsed>) -> anyhow::Result<Vec<String>> {
    let mut chunk = Chunk::default();
    while let Some((line, record)) = reader.next_record()? {
        checks.check(&record).with_context(|| format!("line {line}"))?;
        chunk.push(record);
        if chunk.is_full() {
            sender.blocking_send((std::mem::take(&mut chunk), reader.position()))?;
        }
    }
    sender.blocking_send((chunk, reader.position()))?;
    Ok(reader.warnings)
}
