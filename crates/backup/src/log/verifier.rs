//! [`Verifier`]: reads a file of a backup or a log, and checks every pair. A command does that itself, and a schedule has the
//! stores do it.

use base::Ts;
use futures::{StreamExt, TryStreamExt};
use proto::ferrite_backup::{Contents, DataFile};

use super::changes;
use crate::blocking::unblock;
use crate::directory::Directory;
use crate::error::Defect;
use crate::migrate::newest_ts;
use crate::stored::{self, Backup};
use crate::{Progress, Report, Result, span};

pub trait Verifier {
    /// The number of files that keeps it busy.
    fn concurrency(&self) -> usize;

    /// The error is [a bad backup](crate::Error::is_bad_backup) if the file is missing or damaged.
    fn verify(&self, directory: &Directory, file: &DataFile, contents: Contents) -> impl Future<Output = Result<()>>;
}

/// Downloads the files to this process.
pub struct Local;

/// Checks every pair in the sections with these `numbers`, and stops at the first defect.
pub async fn verify_sections(backup: &Backup, numbers: Vec<usize>, verifier: &impl Verifier, report: Report<'_>) -> Result<()> {
    let mut progress = Progress::start("verify", backup.totals().bytes, report);
    let checks = backup.files_of(numbers).map(async |found| {
        let (directory, span, file) = found?;
        let contents = Contents {
            span: Some(span),
            ts: newest_ts(&backup.manifest).0,
            changes_after_ts: None,
        };
        verifier.verify(&directory, &file, contents).await.map(|()| file.bytes)
    });
    let mut checks = checks.buffer_unordered(verifier.concurrency());
    while let Some(bytes) = checks.try_next().await? {
        progress.advance(bytes, bytes, report);
    }
    Ok(())
}

impl Verifier for Local {
    fn concurrency(&self) -> usize {
        4
    }

    async fn verify(&self, directory: &Directory, file: &DataFile, contents: Contents) -> Result<()> {
        let (span, to) = (contents.span.unwrap_or_default(), Ts(contents.ts));
        let Some(from) = contents.changes_after_ts.map(Ts) else {
            return stored::verify_file(directory, span, file, to).await;
        };
        let body = directory.read_expected(file).await?;
        let checked = unblock(move || {
            let strays = changes::decode(&body, |version| {
                !span::contains(&span, version.key) || version.commit_ts <= from || version.commit_ts > to
            })?;
            let defect = Defect::Corrupt("a change is outside its range or interval");
            strays.is_empty().then_some(()).ok_or(defect)
        });
        checked.await.map_err(|defect| directory.defective(&file.name, defect))
    }
}
