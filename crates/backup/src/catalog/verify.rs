//! Reads every file of a backup, or of all backups and logs at a location, and checks that they add up to a restorable point.

use std::collections::BTreeSet;

use futures::{Stream, StreamExt, stream};

use super::{Catalog, FILES_AT_ONCE};
use crate::directory::Directory;
use crate::log::{self, Log, LogSummary};
use crate::migrate::newest_ts;
use crate::stored::{Backup, verify_file};
use crate::summary::{MANIFEST, Summary};
use crate::tikv::TikvBackup;
use crate::{Error, Location, Progress, ReadOptions, Report, Result};

/// The verification of a backup stops after this many.
const BAD_FILES_MAX: usize = 1000;

/// What [`verify_all`] has found in one directory.
pub enum Verified {
    /// With its bad files.
    Backup(Summary, Vec<Error>),
    Log(LogSummary),
    /// Its manifest, its header or its base is damaged or missing.
    Unreadable(Error),
    /// One of several backups has not finished, and may still be running.
    Unfinished,
    /// One of several backups is in an archive tier.
    Archived,
    /// All files of a directory are valid, but they do not restore its latest point.
    Unrestorable(Error),
}

impl Verified {
    pub fn errors(&self) -> &[Error] {
        match self {
            Verified::Backup(_, errors) | Verified::Log(LogSummary { errors, .. }) => errors,
            Verified::Unreadable(error) | Verified::Unrestorable(error) => std::slice::from_ref(error),
            Verified::Unfinished | Verified::Archived => &[],
        }
    }

    /// Fails if the files could not be checked, as opposed to being bad.
    fn of_error(error: Error) -> Result<Verified> {
        if error.is_bad_backup() || matches!(error, Error::Archived { .. }) {
            Ok(Verified::Unreadable(error))
        } else {
            Err(error)
        }
    }
}

/// Verifies the backup or the log at `location`, or else all that [`Catalog::discover`] finds there.
pub async fn verify_all(location: &Location, options: &ReadOptions, report: Report<'_>) -> Result<Vec<(Location, Verified)>> {
    let only = |verified| Ok(vec![(location.clone(), verified)]);
    if let Some(log) = verify_log(location, report).await? {
        let is_valid = log.errors().is_empty();
        let mut results = vec![(location.clone(), log)];
        if is_valid && !has_window(location, options).await? {
            let error = Error::NoWindow {
                location: location.to_string(),
            };
            results.push((location.join(".."), Verified::Unrestorable(error)));
        }
        return Ok(results);
    }
    let catalogs = match Catalog::discover(location, options).await {
        Ok(catalogs) => catalogs,
        Err(error) => return only(Verified::of_error(error)?),
    };
    if catalogs.iter().all(Catalog::is_empty) {
        let path = catalogs[0].directory.show(MANIFEST);
        return only(Verified::Unreadable(Error::Missing { path }));
    }
    let has_finished = catalogs
        .iter()
        .flat_map(|catalog| &catalog.backups)
        .any(|entry| entry.summary.is_ok());
    let (mut results, mut valid) = (Vec::new(), BTreeSet::new());
    for mut catalog in catalogs {
        let (unrestorable, first) = (catalog.check_latest().await?, results.len());
        for entry in catalog.backups {
            let verified = match entry.summary {
                Err(Error::Incomplete { .. }) if has_finished => Verified::Unfinished,
                Err(Error::Archived { .. }) if has_finished => Verified::Archived,
                Err(error) => Verified::of_error(error)?,
                Ok(_) => match verify_chain(&entry.location, options, &valid, report).await {
                    Ok((summary, errors)) => {
                        valid.extend(errors.is_empty().then(|| summary.location.clone()));
                        Verified::Backup(summary, errors)
                    }
                    Err(error) => Verified::of_error(error)?,
                },
            };
            results.push((entry.location, verified));
        }
        if let Some(location) = catalog.log.map(|log| log.directory.location) {
            results.extend(verify_log(&location, report).await?.map(|verified| (location, verified)));
        }
        // A bad file explains more than its consequence does.
        if results[first..].iter().all(|(_, verified)| verified.errors().is_empty()) {
            results.extend(unrestorable.map(|error| (catalog.directory.location, Verified::Unrestorable(error))));
        }
    }
    Ok(results)
}

/// Reads every pair of a backup and of its bases. Returns a summary with the totals of all of them, and the bad files.
pub async fn verify(location: &Location, options: &ReadOptions, report: Report<'_>) -> Result<(Summary, Vec<Error>)> {
    verify_chain(location, options, &BTreeSet::new(), report).await
}

/// Does not read the files of the bases at the `valid` locations again.
async fn verify_chain(
    location: &Location,
    options: &ReadOptions,
    valid: &BTreeSet<String>,
    report: Report<'_>,
) -> Result<(Summary, Vec<Error>)> {
    let chain = match Backup::open_chain(location).await {
        Err(Error::WrittenByBr { .. }) => {
            let backup = TikvBackup::read(Directory::open(location.clone())?, options).await?;
            let checks = backup.files().map(|(_, file)| (file.bytes, backup.verify_file(file)));
            return run_checks(backup.summary(), stream::iter(checks), report).await;
        }
        chain => chain?,
    };
    let unchecked = chain
        .iter()
        .filter(|backup| !valid.contains(&backup.directory.location.to_string()));
    let checks = stream::iter(unchecked).flat_map(|backup| {
        let ts = newest_ts(&backup.manifest);
        backup.files().map(move |file| {
            let bytes = file.as_ref().map_or(0, |(.., file)| file.bytes);
            let check = async move {
                let (directory, span, file) = file?;
                verify_file(&directory, span, &file, ts).await
            };
            (bytes, check)
        })
    });
    let totals = chain.iter().map(Backup::totals).sum();
    run_checks(
        Summary {
            totals,
            ..chain[0].summary()
        },
        checks,
        report,
    )
    .await
}

/// Each check comes with the size of its keys and values.
async fn run_checks(
    summary: Summary,
    checks: impl Stream<Item = (u64, impl Future<Output = Result<()>>)> + Unpin,
    report: Report<'_>,
) -> Result<(Summary, Vec<Error>)> {
    let mut progress = Progress::start("verify", summary.totals.bytes, report);
    let mut checks = checks
        .map(|(bytes, check)| async move { (bytes, check.await) })
        .buffered(FILES_AT_ONCE);
    let mut bad_files = Vec::new();
    while bad_files.len() < BAD_FILES_MAX
        && let Some((bytes, outcome)) = checks.next().await
    {
        match outcome {
            Err(error) if error.is_bad_backup() => bad_files.push(error),
            outcome => outcome?,
        }
        progress.advance(bytes, bytes, report);
    }
    Ok((summary, bad_files))
}

/// Returns true if the log at `location` continues one of the backups next to it.
async fn has_window(location: &Location, options: &ReadOptions) -> Result<bool> {
    let log = Log::read(Directory::open(location.clone())?).await?;
    let mut catalog = Catalog::read(&location.join(".."), options).await?;
    catalog.check_files_exist(&|_| {}).await;
    Ok(log.is_some_and(|log| !log.windows(&catalog.backups).is_empty()))
}

/// Returns `None` if `location` is not a log.
async fn verify_log(location: &Location, report: Report<'_>) -> Result<Option<Verified>> {
    match log::verify(location, report).await {
        Ok(summary) => Ok(summary.map(Verified::Log)),
        Err(error) => Verified::of_error(error).map(Some),
    }
}
