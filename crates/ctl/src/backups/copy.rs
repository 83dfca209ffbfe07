//! `backup copy`.

use std::io::Write;

use anyhow::Result;
use backup::Location;

use super::{bytes, progress_bars, source, warn};
use crate::Args;
use crate::backup_key::KeyArgs;
use crate::output::Output;

/// Copy backups and their logs to another location; exit code 1 if a finished backup was left out.
///
/// The copy restores what the source did when the command started, with the same key. Backups and logs may go on meanwhile. Repeat
/// the command to resume it, or to add what is new. It deletes nothing.
#[derive(Debug, clap::Args)]
pub struct CopyArgs {
    /// A schedule, a backup, a directory of backups, or a destination with its schedules.
    #[arg(value_name = "SCHEDULE|URL")]
    from: String,
    /// Where to write the copy: a directory, or s3://, gs:// or azure://BUCKET/PATH.
    #[arg(long, value_name = "URL")]
    to: String,
    #[command(flatten)]
    key: KeyArgs,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &CopyArgs) -> Result<bool> {
    let (from, _) = source::resolve(global, &args.from, &args.key).await?;
    let to = Location::parse(&args.to)?.with_key(from.key().cloned());
    let copied = backup::copy::copy(&from, &to, &progress_bars()).await?;
    copied.warnings.iter().for_each(|warning| warn(warning));
    copied.omitted.iter().for_each(|reason| eprintln!("left out {reason}"));
    out.card(vec![
        ("location", to.to_string().into()),
        ("backups", copied.backups.into()),
        ("logs", copied.logs.into()),
        ("files", copied.files.into()),
        ("stored_bytes", bytes(out, copied.bytes)),
        ("resumed_files", copied.resumed_files.into()),
    ])?;
    Ok(copied.omitted.is_empty())
}
