//! `import`: writes the records of a file or a pipe to the cluster.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use base::MonoTime;
use tokio::sync::mpsc;

use super::file::{Encoding, Format, ReadOptions, Reader};
use super::{Chunk, Cluster, Totals, target};
use crate::output::Output;
use crate::progress::Progress;

const EXAMPLES: &str = r#"Examples:
  ferrite ctl import users.csv
  ferrite ctl import legacy.csv --no-header --separator ';' --charset windows-1252
  echo '{"key": "greeting", "value": "hello"}' | ferrite ctl import - --txn"#;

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
    #[command(flatten)]
    read: ReadOptions,
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &ImportArgs) -> anyhow::Result<bool> {
    let started = MonoTime::now();
    let mut options = args.read.clone();
    options.format = options.format.or(Format::from_extension(&args.file));
    options.encoding = options.encoding.or(global.hex.then_some(Encoding::Hex));
    let mut input = Input::open(&args.file, options).map_err(|error| anyhow!("cannot read {}: {error}", args.file.display()))?;
    input.ttl_error = args
        .txn
        .then_some("transactional keys cannot have a TTL: remove it, or omit --txn");
    let mut totals = Totals::default();
    if args.dry_run {
        input.read(None, &mut totals).await?;
    } else {
        let cluster = Cluster::from_args(global, args.txn).await?;
        if cluster.supports_ttl().await? == Some(false) {
            input
                .ttl_error
                .get_or_insert("API V1 does not support TTL: remove it, or create the cluster with --api-version v1ttl or v2");
        }
        if input.extent.is_some() {
            input
                .read(None, &mut Totals::default())
                .await
                .context("nothing was imported")?;
        }
        let outcome = input.read(Some(&cluster), &mut totals).await;
        outcome.with_context(|| format!("the import stopped after {} pairs, and is safe to repeat", totals.pairs))?;
    }
    out.card(totals.summary(started))?;
    Ok(true)
}

struct Input {
    file: File,
    name: String,
    /// The offset and length of the data in a regular file. Other inputs can be read only once.
    extent: Option<(u64, u64)>,
    options: ReadOptions,
    /// Why records must not have a TTL.
    ttl_error: Option<&'static str>,
    has_warned: bool,
}

/// A chunk, and the number of input bytes read so far.
type Parsed = (Chunk, usize);

impl Input {
    fn open(path: &Path, options: ReadOptions) -> io::Result<Input> {
        let (mut file, name) = match path == Path::new("-") {
            true => (io::stdin().as_fd().try_clone_to_owned()?.into(), "standard input".to_owned()),
            false => (File::open(path)?, path.display().to_string()),
        };
        let metadata = file.metadata()?;
        let offset = metadata.is_file().then(|| file.stream_position()).transpose()?;
        let extent = offset.map(|offset| (offset, metadata.len().saturating_sub(offset)));
        Ok(Input {
            file,
            name,
            extent,
            options,
            ttl_error: None,
            has_warned: false,
        })
    }

    /// Reads all records, and writes them if there is a `cluster`. `totals` is updated even after a failure.
    async fn read(&mut self, cluster: Option<&Cluster>, totals: &mut Totals) -> anyhow::Result<()> {
        let file = self.rewind().map_err(|error| anyhow!("cannot read {}: {error}", self.name))?;
        let (options, ttl_error) = (self.options.clone(), self.ttl_error);
        let (sender, mut chunks) = mpsc::channel(1);
        let parser = base::thread::spawn("ctl-import", move || parse(Reader::new(file, options)?, ttl_error, &sender));

        let label = if cluster.is_some() { "import" } else { "validate" };
        let mut progress = Progress::start(label.to_owned(), self.extent.map_or(0, |(_, length)| length as usize));
        while let Some((chunk, position)) = chunks.recv().await {
            if let Some(cluster) = cluster {
                target::write(cluster, &chunk.records).await?;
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
fn parse(mut reader: Reader<File>, ttl_error: Option<&str>, sender: &mpsc::Sender<Parsed>) -> anyhow::Result<Vec<String>> {
    let mut chunk = Chunk::default();
    while let Some((line, record)) = reader.next_record()? {
        if let (Some(_), Some(error)) = (record.ttl, ttl_error) {
            bail!("line {line}: {error}");
        }
        chunk.push(record);
        if chunk.is_full() {
            sender.blocking_send((std::mem::take(&mut chunk), reader.position()))?;
        }
    }
    sender.blocking_send((chunk, reader.position()))?;
    Ok(reader.warnings)
}
