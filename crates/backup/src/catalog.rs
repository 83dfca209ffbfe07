//! Reads finished backups without a cluster: [`list`], [`verify`], and the chain of an incremental backup.

use base::Ts;
use futures::{StreamExt, stream};
use proto::ferrite_backup::{DataFile, Family, Manifest, Span};

use crate::data_file::Decoder;
use crate::directory::{Directory, unblock};
use crate::error::Defect;
use crate::{Error, Location, Progress, Report, Result, span};

/// Written last. A backup without it is incomplete.
pub(crate) const MANIFEST: &str = "MANIFEST";
/// Written first: the manifest without its pieces.
pub(crate) const STARTED: &str = "STARTED";
/// The index of a backup that BR coordinated.
pub(crate) const BR_INDEX: &str = "backupmeta";
const FILES_AT_ONCE: usize = 4;

/// A description of one backup.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub location: String,
    pub snapshot_ts: Ts,
    pub api_version: String,
    /// The location of the base, for an incremental backup.
    pub base: Option<String>,
    pub totals: Totals,
}

/// Sums over data files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub files: u64,
    pub pairs: u64,
    /// Of keys and values.
    pub bytes: u64,
    /// After compression.
    pub stored_bytes: u64,
}

pub(crate) struct Backup {
    pub directory: Directory,
    pub manifest: Manifest,
    pub manifest_file: DataFile,
}

/// Describes the backup at `location`, or else those directly below it, oldest first.
pub async fn list(location: &Location) -> Result<Vec<(Location, Result<Summary>)>> {
    let describe = async |location: Location| match Backup::open(&location).await {
        Err(Error::Missing { .. }) => None,
        opened => Some((location, opened.map(|backup| backup.summary()))),
    };
    let children = Directory::open(location.clone())?.list().await?.directories;
    if let Some(only) = describe(location.clone()).await {
        return Ok(vec![only]);
    }
    let described = stream::iter(&children).map(|name| describe(location.join(name)));
    let mut found: Vec<_> = described.buffered(FILES_AT_ONCE).flat_map(stream::iter).collect().await;
    found.sort_by_key(|(_, summary)| summary.as_ref().map_or(Ts::MAX, |summary| summary.snapshot_ts));
    Ok(found)
}

/// Reads every pair of a backup and of its bases. Returns a summary with the totals of all of them, and the bad files.
pub async fn verify(location: &Location, report: Report<'_>) -> Result<(Summary, Vec<Error>)> {
    let chain = Backup::open_chain(location).await?;
    let files = || {
        chain
            .iter()
            .flat_map(|backup| backup.files().map(move |(span, file)| (backup, span, file)))
    };
    let totals = Totals::of(files().map(|(_, _, file)| file));
    let mut progress = Progress::start("verify", totals.bytes, report);
    let mut checks = stream::iter(files())
        .map(async |(backup, span, file)| (file.bytes, backup.verify_file(span, file).await))
        .buffered(FILES_AT_ONCE);
    let mut bad_files = Vec::new();
    while let Some((bytes, outcome)) = checks.next().await {
        match outcome {
            Err(error) if error.is_bad_backup() => bad_files.push(error),
            outcome => outcome?,
        }
        progress.advance(bytes, bytes, report);
    }
    Ok((
        Summary {
            totals,
            ..chain[0].summary()
        },
        bad_files,
    ))
}

impl Totals {
    pub(crate) fn of<'a>(files: impl Iterator<Item = &'a DataFile>) -> Totals {
        files.fold(Totals::default(), |sum, file| Totals {
            files: sum.files + 1,
            pairs: sum.pairs + file.pairs,
            bytes: sum.bytes + file.bytes,
            stored_bytes: sum.stored_bytes + file.size,
        })
    }
}

impl Backup {
    pub async fn open(location: &Location) -> Result<Backup> {
        let directory = Directory::open(location.clone())?;
        let location = location.to_string();
        let (mut manifest, manifest_file) = match directory.read_message::<Manifest>(MANIFEST).await {
            Err(Error::Missing { .. }) if directory.exists(STARTED).await? => return Err(Error::Incomplete { location }),
            Err(Error::Missing { .. }) if directory.exists(BR_INDEX).await? => return Err(Error::WrittenByBr { location }),
            read => read?,
        };
        let pieces = manifest.pieces.len();
        let gaps = span::arrange(&manifest.spans, &mut manifest.pieces);
        let knows_families = manifest.spans.iter().all(|span| Family::try_from(span.family).is_ok());
        if pieces == 0 || pieces != manifest.pieces.len() || !gaps.is_empty() || !knows_families {
            return Err(directory.defective(MANIFEST, Defect::Corrupt("its files do not cover its key ranges")));
        }
        Ok(Backup {
            directory,
            manifest,
            manifest_file,
        })
    }

    /// Opens a backup and its bases, newest first.
    pub async fn open_chain(location: &Location) -> Result<Vec<Backup>> {
        let mut chain = vec![Backup::open(location).await?];
        while let Some(increment) = chain.last()
            && let Some(link) = &increment.manifest.base
        {
            let location = increment.directory.location.join(&link.path);
            let unusable = |reason: String| Error::Base {
                location: location.to_string(),
                reason,
            };
            let base = match Backup::open(&location).await {
                Err(error) if error.is_bad_backup() => return Err(unusable(error.to_string())),
                opened => opened?,
            };
            if base.manifest.id != link.id || base.manifest.snapshot_ts >= increment.manifest.snapshot_ts {
                return Err(unusable(format!(
                    "{} was based on another backup",
                    increment.directory.location
                )));
            }
            chain.push(base);
        }
        Ok(chain)
    }

    pub fn files(&self) -> impl Iterator<Item = (Span, &DataFile)> {
        self.manifest
            .pieces
            .iter()
            .filter_map(|piece| Some((span::of(piece), piece.file.as_ref()?)))
    }

    pub fn summary(&self) -> Summary {
        let location = &self.directory.location;
        Summary {
            location: location.to_string(),
            snapshot_ts: Ts(self.manifest.snapshot_ts),
            api_version: self.manifest.api_version.clone(),
            base: self.manifest.base.as_ref().map(|base| location.join(&base.path).to_string()),
            totals: Totals::of(self.files().map(|(_, file)| file)),
        }
    }

    async fn verify_file(&self, span: Span, file: &DataFile) -> Result<()> {
        let body = self.directory.read_expected(file).await?;
        let (expected_pairs, snapshot_ts) = (file.pairs, Ts(self.manifest.snapshot_ts));
        let checked = unblock(move || {
            let (mut decoder, mut pairs) = (Decoder::new(&body, span.family())?, 0);
            while let Some(version) = decoder.read()? {
                if version.key < span.start || !span::is_before(version.key, &span.end) || version.commit_ts > snapshot_ts {
                    return Err(Defect::Corrupt("a pair is outside its range or snapshot"));
                }
                pairs += 1;
            }
            (pairs == expected_pairs)
                .then_some(())
                .ok_or(Defect::Corrupt("wrong number of pairs"))
        });
        checked.await.map_err(|defect| self.directory.defective(&file.name, defect))
    }
}
