//! `export`: writes a key range to a file or a pipe.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use base::{MonoTime, Ts};
use client::KeyRange;
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;

use super::file::{self, Format};
use super::origin::{Origin, Unready};
use super::safe_point::SafePoint;
use super::source::{Source, is_snapshot_broken};
use super::{Cluster, Record, Selection, Totals, TtlPolicy, replica};
use crate::output::Output;

/// How long a killed export delays GC.
const SAFE_POINT_TTL: Duration = Duration::from_secs(600);
/// An export takes a new snapshot if a break in history makes its snapshot unreadable before it has written a record.
const SNAPSHOTS_MAX: usize = 4;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl export users.csv --prefix user:
  ferrite ctl export --txn --format jsonl | gzip > data.jsonl.gz";

/// Write key-value pairs as CSV or JSON Lines, in key order.
///
/// Binary data, and text that a spreadsheet would run as a formula, is encoded as the row's `encoding` field says. `import`
/// restores the exact bytes.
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
    /// Replace the file if it exists.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &ExportArgs) -> anyhow::Result<bool> {
    let (started, range) = (MonoTime::now(), args.selection.range(out.form)?);
    let fallback = if out.is_json() { Format::Jsonl } else { Format::Csv };
    let format = args.format.or(Format::from_extension(&args.file)).unwrap_or(fallback);
    let is_stdout = args.file == Path::new("-") || args.file == Path::new("/dev/stdout");
    let failed = |error: io::Error| {
        if is_stdout {
            crate::pipe::of_output(error).into()
        } else {
            anyhow!("cannot write {}: {error}", args.file.display())
        }
    };
    let cluster = Cluster::from_args(global, args.selection.txn).await?;
    let mut destination = if is_stdout {
        Destination::stdout()?
    } else {
        Destination::create(&args.file, args.yes).map_err(failed)?
    };
    // A command that fails before its first record prints nothing.
    let mut header = file::header(format);
    let write = async |records: &[Record]| {
        destination.write(std::mem::take(&mut header)).await.map_err(failed)?;
        destination
            .write(&file::print(records, format, global.hex))
            .await
            .map_err(failed)
    };

    // A progress bar would mix with data that goes to the terminal.
    let label = (!is_stdout || !io::stdout().is_terminal()).then_some("export");
    let (totals, ts) = match args.from_store {
        Some(store) => {
            let keeps_ttl = args.selection.ttl != Some(TtlPolicy::Drop);
            (replica::copy(&cluster, store, range, keeps_ttl, write).await?, None)
        }
        None => copy_snapshot(&cluster, &args.selection, range, label, write).await?,
    };
    destination.write(header).await.map_err(failed)?;
    destination.finish(args.yes).await.map_err(failed)?;

    if totals.pairs == 0 && !out.is_json() {
        args.selection.report_empty();
    }
    let mut summary = totals.summary(started);
    summary.extend(ts.map(|ts| ("snapshot_ts", ts.0.into())));
    if is_stdout {
        out.redirect(io::stderr()).card(summary)?
    } else {
        out.card(summary)?
    }
    Ok(true)
}

/// Reads through the regions' leaders. Also returns the snapshot of transactional data.
async fn copy_snapshot(
    cluster: &Cluster,
    selection: &Selection,
    range: KeyRange,
    label: Option<&str>,
    mut write: impl AsyncFnMut(&[Record]) -> anyhow::Result<()>,
) -> anyhow::Result<(Totals, Option<Ts>)> {
    let origin = Origin::new(cluster, &range).await?;
    let mut source = Source::new(cluster, selection.ttl).await?;
    let was_complete = warn_if_incomplete(&origin).await?;
    let (mut snapshots, mut has_written) = (1, false);
    let totals = loop {
        let write = async |records: &[Record]| {
            has_written = true;
            write(records).await
        };
        let safe_point = SafePoint::new(&source, "export", SAFE_POINT_TTL);
        let outcome = safe_point.hold(source.copy(label, range.clone(), write)).await;
        safe_point.release().await;
        match outcome {
            Err(error) if is_snapshot_broken(&error) && !has_written && snapshots < SNAPSHOTS_MAX => snapshots += 1,
            outcome => break outcome?,
        }
        source.ts = cluster.pd().timestamp().await?;
    };
    if was_complete {
        match origin.check_since(source.ts).await {
            // The stores reject the reads of a snapshot that has changed, unless they are of release 0.3.0.
            Err(error) if selection.txn => eprintln!("warning: the export may be incomplete: {error:#}"),
            checked => checked.context("the exported data may be wrong; repeat the command")?,
        }
    }
    Ok((totals, selection.txn.then_some(source.ts)))
}

/// Returns true if there was nothing to warn about. An export is also how an operator saves what is left, so it does not fail.
async fn warn_if_incomplete(origin: &Origin) -> anyhow::Result<bool> {
    match origin.snapshot().await {
        Ok(snapshot) if !snapshot.is_recovery_point => return Ok(true),
        Ok(_) => eprintln!(
            "warning: the keys are a standby, so the export may hold part of a transaction; use `ferrite ctl backup create`"
        ),
        Err(error) if error.is::<Unready>() => eprintln!("warning: the export may be incomplete: {error}"),
        Err(error) => return Err(error),
    }
    Ok(false)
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
        let (file, partial) = file::create_partial(&path)?.into_parts();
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
