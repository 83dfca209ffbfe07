//! `export`: writes a key range to a file or a pipe.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use base::MonoTime;
use recovery::transfer::{Error, Notice, Record, Totals, TtlPolicy, create_partial, export};
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;

use super::file::{self, Format};
use super::{Clock, Selection, connect, print_notices, replica, totals_fields};
use crate::kind::Kind;
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl data export users.csv --prefix user:
  ferrite ctl data export --format jsonl | gzip > data.jsonl.gz";

/// Write key-value pairs as CSV or JSON Lines, in key order.
///
/// The transactional keys come first, from one snapshot, and then the raw ones. Each row records its `kind`.
///
/// Binary data, and text that a spreadsheet would run as a formula, is encoded as the row's `encoding` field says.
/// `data import` restores the exact bytes.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    /// The file to create, or `-` for standard output. The summary then goes to standard error.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// File format [default: from the extension; otherwise jsonl with --json, and csv without].
    #[arg(long)]
    format: Option<Format>,
    #[command(flatten)]
    selection: Selection,
    /// Read only the replicas on this store, to save one side of a fork or a region without a quorum.
    ///
    /// The result is no snapshot, and lacks the regions that have no replica there.
    #[arg(long, value_name = "ID")]
    from_store: Option<u64>,
    /// On a standby or a fenced cluster, export its recovery point.
    #[arg(long, conflicts_with = "from_store")]
    stale: bool,
    /// Replace the file if it exists.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &ExportArgs) -> anyhow::Result<bool> {
    let is_stdout = args.file == Path::new("-") || args.file == Path::new("/dev/stdout");
    if is_stdout || args.file.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return write_all(global, out, args, is_stdout).await;
    }
    // Dropping the export deletes its partial file.
    let mut next_signal = crate::signals::signals()?;
    tokio::select! {
        outcome = write_all(global, out, args, is_stdout) => outcome,
        () = next_signal() => Err(anyhow!("the export was interrupted, so {} was not written", args.file.display())),
    }
}

async fn write_all(
    global: &crate::Args,
    out: &mut Output<impl Write>,
    args: &ExportArgs,
    is_stdout: bool,
) -> anyhow::Result<bool> {
    let (started, range) = (MonoTime::now(), args.selection.keys.range(out.form)?);
    let fallback = if out.is_json() { Format::Jsonl } else { Format::Csv };
    let format = args.format.or(Format::from_extension(&args.file)).unwrap_or(fallback);
    let failed = |error: io::Error| {
        if is_stdout {
            crate::pipe::of_output(error).into()
        } else {
            anyhow!("cannot write {}: {error}", args.file.display())
        }
    };
    let site = crate::site(global);
    let datasets = if args.from_store.is_some() {
        // Looking for keys would need a quorum.
        let mut datasets = Vec::new();
        for kind in args
            .selection
            .kind
            .kinds(crate::connect(global).await?.pd(), global.keyspace.is_some())
            .await?
        {
            datasets.push((kind, connect(&site, kind == Kind::Txn).await?));
        }
        datasets
    } else if args.stale && args.selection.kind.given().is_none() {
        anyhow::bail!("only transactional keys have a recovery point on a standby: pass --txn or --raw with --stale");
    } else {
        args.selection.connect(&site, &range).await?
    };
    let clock = Clock::of(&datasets[0].1).await?;
    let mut destination = if is_stdout {
        Destination::stdout()?
    } else {
        Destination::create(&args.file, args.yes).map_err(failed)?
    };
    // A command that fails before its first record prints nothing.
    let mut header = file::header(format);
    let mut write = async |kind: Kind, records: &[Record]| {
        destination.write(std::mem::take(&mut header)).await?;
        destination
            .write(&file::print(records, kind, clock.now(), format, global.hex))
            .await
    };

    // A progress bar would mix with data that goes to the terminal.
    let (shows_progress, print) = (!is_stdout || !io::stdout().is_terminal(), print_notices());
    let notify = |mut notice: Notice| {
        if let Notice::Scanning { progress, .. } = &mut notice {
            progress.phase = "export";
        }
        if shows_progress || !notice.is_progress() {
            print(notice);
        }
    };
    let (mut totals, mut is_complete, mut ts) = (Totals::default(), true, None);
    for (kind, cluster) in &datasets {
        let mut write = async |records: &[Record]| write(*kind, records).await;
        let part = match args.from_store {
            Some(store) => {
                let keeps_ttl = *kind == Kind::Txn || args.selection.ttl() != Some(TtlPolicy::Drop);
                let write = async |records: &[Record]| write(records).await.map_err(failed);
                let (part, is_whole) = replica::copy(cluster, store, range.clone(), keeps_ttl, write).await?;
                is_complete &= is_whole;
                part
            }
            None => match export(cluster, &range, args.selection.ttl(), args.stale, &notify, write).await {
                Err(Error::Output(error)) => return Err(failed(error)),
                exported => exported.inspect(|(_, snapshot)| ts = ts.or(*snapshot))?.0,
            },
        };
        (totals.pairs, totals.bytes) = (totals.pairs + part.pairs, totals.bytes + part.bytes);
    }
    destination.write(header).await.map_err(failed)?;
    destination.finish(args.yes).await.map_err(failed)?;

    if totals.pairs == 0 && !out.is_json() {
        eprintln!("found no keys");
    }
    let mut summary = totals_fields(totals, started);
    summary.extend(ts.map(|ts| ("snapshot_ts", ts.0.into())));
    if is_stdout {
        out.redirect(io::stderr()).card(summary)?
    } else {
        out.card(summary)?
    }
    Ok(is_complete)
}

/// Writes on another thread, so that a slow pipe does not block the renewal of the safe point.
struct Destination {
    file: tokio::fs::File,
    /// A regular file gets its final name only when it is complete.
    rename: Option<(TempPath, PathBuf)>,
}

impl Destination {
    fn stdout() -> io::Result<Destination> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?).into();
        Ok(Destination { file, rename: None })
    }

    fn create(path: &Path, replace: bool) -> io::Result<Destination> {
        let path = match path.metadata() {
            Ok(metadata) if !metadata.is_file() => {
                let file = File::options().write(true).open(path)?.into();
                return Ok(Destination { file, rename: None });
            }
            Ok(metadata) if metadata.len() > 0 && !replace => {
                return Err(io::Error::other("the file exists; pass --yes to replace it"));
            }
            Ok(_) => path.canonicalize()?,
            Err(_) => path.to_owned(),
        };
        let (file, partial) = create_partial(&path)?.into_parts();
        Ok(Destination {
            file: file.into(),
            rename: Some((partial, path)),
        })
    }

    async fn write(&mut self, text: &str) -> io::Result<()> {
        self.file.write_all(text.as_bytes()).await?;
        self.file.flush().await
    }

    async fn finish(self, replace: bool) -> io::Result<()> {
        if let Some((partial, path)) = self.rename {
            self.file.sync_all().await?;
            if !replace && path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                return Err(io::Error::other(
                    "the file was created during the export; pass --yes to replace it",
                ));
            }
            partial.persist(path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_appears_during_an_export_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out.csv");
        let destination = Destination::create(&path, false).unwrap();
        std::fs::write(&path, "other").unwrap();
        assert!(destination.finish(false).await.is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "other");
    }
}
