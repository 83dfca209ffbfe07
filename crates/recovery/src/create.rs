//! Takes a backup. If a break in history makes its snapshot unreadable, it starts over at a new one.

mod digests;
mod exporter;
mod first_base;
mod raw;
mod restores;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::data_file::stored_files;
use backup::directory::{Directory, Listing};
use backup::log::clock;
use backup::ownership::{self, Ownership, mark_of};
use backup::stored::{Backup, is_removed};
use backup::summary::{BR_INDEX, MANIFEST, STARTED, Summary};
use backup::tikv::{self, TikvBackup};
use backup::{Coverage, Error, Location, Progress, ReadOptions, Report, Result, envelope, pruning, random_id, sections, span};
use base::Ts;
use base::level::gates;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use pd::jobs::{self, Work};
use proto::error_code::ErrorCode;
use proto::ferrite_backup::{Base, Family, Format, Manifest, RunningBackup};
use storage::ApiVersion;

use self::exporter::Contents;
pub(crate) use self::first_base::{Earlier, RawHistory};
use self::snapshot::Survey;
use crate::gc_hold::{GcHold, Scope};
use crate::kind::{self, Kind};
use crate::lease::Lease;
use crate::metadata::{Metadata, etcd};
use crate::owner::{Owner, marks};
use crate::tenants::{self, Tenants};
use crate::{Cluster, Outcome, Selection, history};

/// How long GC waits for the repetition of an interrupted backup.
const GC_HOLD_TTL: Duration = Duration::from_secs(3600);
const OF_COPY: &str = "it was taken by another copy of this cluster, or before a rollback of its disks";
const REQUESTS_AT_ONCE: usize = 16;
/// One command gives up after this many broken snapshots.
const SNAPSHOTS_MAX: usize = 4;

pub struct CreateOptions {
    pub to: Location,
    pub format: Format,
    /// The data to write in TiKV's format. The default is the only kind that the selected keys have.
    pub kind: Option<Kind>,
    /// Makes the backup incremental.
    pub base: Option<Location>,
    /// An incremental backup inherits its base's selection.
    pub selection: Selection,
    /// Bytes per second and store; 0 is unlimited. The default is each store's setting.
    pub rate_limit: Option<u64>,
    /// Protects the snapshot from GC for this long afterwards, so that it can be the base of an incremental backup.
    pub keep_history: Option<Duration>,
    /// Succeeds even if the selected keys have no data.
    pub allow_empty: bool,
    /// Writes plain text even if the cluster encrypts.
    pub allow_unencrypted: bool,
    /// The backup starts a change log, so it reads the present even where a standby has an earlier recovery point.
    pub is_log_base: bool,
    /// Records a failure in PD. A follower and a schedule report their failures themselves.
    pub records_failure: bool,
}

struct Job<'a> {
    cluster: &'a Cluster,
    options: &'a CreateOptions,
    earlier: Option<Earlier<'a>>,
    directory: Directory,
    /// Of the directory above, if that had an owner when the job started.
    owner: Option<Owner<'a>>,
    base: Option<Backup>,
    /// Without pieces.
    header: Manifest,
    /// The data files that this run has written, and those that it has adopted from an interrupted one.
    written_files: Mutex<u64>,
    resumed_files: Mutex<u64>,
    /// The IDs of the snapshots that were given up. A store may still write a file for one.
    abandoned: Vec<String>,
    /// The manifest can mark a keyspace as incomplete, so that a job on one keyspace does not fail the backup of all others.
    isolates_keyspaces: bool,
    /// The stores read only the keys that have changed since the base. See [`digests`].
    skips_unchanged: bool,
    /// Some keys are a standby or fenced, and the backup has their recovery point.
    has_fenced_keys: bool,
    /// The cluster level allows a snapshot of the [`raw`] keys.
    can_be_whole: bool,
    /// The copy of the raw keys has not reached its snapshot yet.
    reads_journal: bool,
    lost_copies: Mutex<raw::LostCopies>,
    /// About the current snapshot.
    warnings: Mutex<Vec<String>>,
}

/// Takes a backup, or finishes the one that was interrupted at the same location.
pub async fn create(cluster: &Cluster, options: &CreateOptions, report: Report<'_>) -> Result<Outcome> {
    create_at(cluster, options, None, report).await
}

/// Like [`create`], but prefers an `earlier` snapshot to the present.
pub(crate) async fn create_at<'a>(
    cluster: &'a Cluster,
    options: &'a CreateOptions,
    earlier: Option<Earlier<'a>>,
    report: Report<'_>,
) -> Result<Outcome> {
    let directory = Directory::open(options.to.clone())?;
    let Listing { files, directories, .. } = directory.list().await?;
    if is_finished(&files) {
        return Err(Error::Exists {
            location: options.to.to_string(),
        });
    }
    if directories.iter().any(|name| name == ownership::DIRECTORY) && Ownership::read(&directory).await?.term().is_some() {
        let location = options.to.to_string();
        return Err(Error::NotForOneBackup { location });
    }
    if !options.allow_unencrypted {
        tenants::check_key(cluster, &options.to).await?;
    }
    let mut job = Job::plan(cluster, options, directory).await?;
    job.earlier = earlier;
    let is_resumed = files.contains_key(STARTED);
    if is_resumed {
        job.resume().await?;
    }
    let record = jobs::Job::new(job.work(), options.to.to_string(), job.header.spans.clone());
    Lease::hold(cluster, record, async |lease| {
        let report = |progress: Progress| {
            lease.set_progress(progress);
            report(progress);
        };
        if options.records_failure {
            lease.expect_success().await?;
        }
        run_until_readable(&mut job, lease, is_resumed, &report).await
    })
    .await
}

async fn run_until_readable(job: &mut Job<'_>, lease: &Lease<'_>, mut is_resumed: bool, report: Report<'_>) -> Result<Outcome> {
    let mut warnings = Vec::new();
    loop {
        if !is_resumed && job.options.format == Format::Ferrite {
            job.header.sections = exporter::plan(job.cluster, &job.header.spans).await?;
        }
        let mut survey = if is_resumed {
            job.survey(false).await?
        } else {
            job.choose_first_snapshot().await?
        };
        lease.advance(job.work());
        let has_snapshot = is_resumed && !raw::lacks_snapshot(&job.header);
        let reason = if has_snapshot && survey.is_restored_since(snapshot::oldest_ts(&job.header)) {
            "a restore has changed its keys since it started".to_owned()
        } else if is_resumed && job.cannot_become_whole().await? {
            "an earlier release has started it, without a snapshot of its raw and etcd keys".to_owned()
        } else {
            match Box::pin(run(job, lease, &mut survey, is_resumed, report)).await {
                Ok(summary) => {
                    warnings.extend(survey.warnings(&job.header));
                    warnings.append(&mut job.warnings.lock());
                    return Ok(Outcome {
                        summary,
                        resumed_files: is_resumed.then(|| *job.resumed_files.lock()),
                        selected_pairs: None,
                        verified_pairs: None,
                        warnings,
                    });
                }
                Err(error) if history::is_broken_read(&error) => error.to_string(),
                Err(Error::Unfinished(text)) if ErrorCode::decode(&text) == ErrorCode::BrokenHistory => {
                    ErrorCode::detach(&text).0.to_owned()
                }
                Err(error) => return Err(error),
            }
        };
        job.start_over(&reason).await?;
        if job.abandoned.len() == SNAPSHOTS_MAX {
            return Err(too_many_snapshots(&reason));
        }
        warnings.push(format!("the backup started over at a new snapshot ({reason})"));
        is_resumed = false;
    }
}

async fn run<'a>(
    job: &mut Job<'a>,
    lease: &Lease<'_>,
    survey: &mut Survey<'a>,
    is_resumed: bool,
    report: Report<'_>,
) -> Result<Summary> {
    if let Some(link) = &job.header.base {
        backup::increments::mark(&job.directory, link).await?;
    }
    let (options, hold) = (job.options, job.gc_hold());
    job.reads_journal = raw::lacks_snapshot(&job.header);
    hold.set(job.held_ts(), GC_HOLD_TTL)
        .await
        .map_err(|error| match (&error, &job.base) {
            (Error::Collected(_), _) if is_resumed => job.cannot_resume(error.to_string()),
            (Error::Collected(_), Some(base)) => bad_base(base, format!("{error}; take a full backup with --keep-history")),
            _ => error,
        })?;
    let written = job.write(lease, survey, is_resumed, report).await;
    if let Err(error) = written {
        // There is nothing to resume in these cases.
        let is_final = matches!(error, Error::Base { .. } | Error::NoData(_) | Error::Removed { .. });
        if is_final || (!is_resumed && *job.written_files.lock() == 0) {
            job.abandon().await;
            hold.release_or_expire().await;
        }
        return Err(error);
    }
    match options.keep_history {
        Some(time) => hold.set(snapshot::oldest_ts(&job.header), time).await?,
        None => hold.release_or_expire().await,
    }
    Ok(match options.format {
        Format::Ferrite => Backup::read(job.directory.clone()).await?.summary(),
        Format::Tikv => TikvBackup::read(job.directory.clone(), &ReadOptions::default())
            .await?
            .summary(),
    })
}

impl<'a> Job<'a> {
    fn work(&self) -> Work {
        Work::Backup {
            snapshot_ts: Ts(self.header.snapshot_ts),
            allows: RunningBackup {
                allows_partial_restores: self.can_be_whole,
                isolates_keyspaces: self.can_be_whole && self.isolates_keyspaces,
            },
        }
    }

    fn gc_hold(&self) -> GcHold<'a> {
        GcHold::new(
            self.cluster,
            Scope::of(&self.header.spans),
            format!("backup-{}", self.header.id),
        )
    }

    /// Returns the oldest timestamp whose history the backup still needs.
    fn held_ts(&self) -> Ts {
        let oldest = snapshot::oldest_ts(self.base.as_ref().map_or(&self.header, |base| &base.manifest));
        let journal = self.header.raw.filter(|_| self.reads_journal);
        journal.map_or(oldest, |raw| oldest.min(Ts(raw.copied_after_ts)))
    }

    async fn holding_gc<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let hold = self.gc_hold();
        tokio::select! {
            biased;
            error = Box::pin(hold.keep_renewing(self.held_ts(), GC_HOLD_TTL)) => Err(error),
            outcome = Box::pin(work) => outcome,
        }
    }

    /// The snapshot is final unless there are raw keys to copy.
    async fn choose_first_snapshot(&mut self) -> Result<Survey<'a>> {
        if !self.can_be_whole {
            return self.survey(true).await;
        }
        let deletions = raw::Deletions::read(self.cluster).await?;
        let survey = self.survey(true).await?;
        self.header.raw = Some(raw::plan(self.cluster, &self.header.spans, deletions, survey.now).await?);
        if raw::lacks_snapshot(&self.header) {
            self.header.etcd = None;
        }
        Ok(survey)
    }

    /// Checks that the keys can be backed up. With `chooses`, gives the header a new snapshot.
    async fn survey(&mut self, chooses: bool) -> Result<Survey<'a>> {
        self.wait_for_restores().await?;
        let now = if chooses {
            self.header.incomplete_keyspaces.clear();
            self.warnings.lock().clear();
            self.read_etcd_keys().await?
        } else {
            self.cluster.timestamp().await?
        };
        let mut survey = Survey::take(self.cluster, &self.header.spans, now).await?;
        self.has_fenced_keys = survey.has_fenced_keys;
        if self.isolates_keyspaces {
            survey.isolate_keyspaces(&mut self.header.incomplete_keyspaces, !self.options.is_log_base);
        } else {
            survey.check_keyspaces_are_whole(&self.header.spans)?;
        }
        survey.check_restores()?;
        survey.check_flashbacks()?;
        if chooses {
            let ts = Box::pin(self.earliest_snapshot(&survey)).await?;
            survey.choose(&mut self.header, ts, !self.options.is_log_base).await?;
            if let Some(base) = &self.base {
                survey.check_increment(&self.header, base)?;
            }
            self.header.lineage = Some(marks::extend_lineage(self.cluster).await?);
        }
        if let Some(base) = &self.base {
            let is_in_doubt = survey.may_have_changed(snapshot::oldest_ts(&base.manifest));
            // A base that the cluster does not remember may be that of a copy. The digests of all keys then decide.
            let lineage = self.header.lineage.as_ref().zip(mark_of(&base.manifest));
            let is_own = lineage.is_some_and(|(lineage, mark)| lineage.marks.contains(mark));
            self.skips_unchanged = is_own && !is_in_doubt;
        }
        Ok(survey)
    }

    /// Returns a new timestamp. A backup of the whole cluster gets the clients' etcd keys as they were then.
    async fn read_etcd_keys(&mut self) -> Result<Ts> {
        if !self.header.spans.iter().all(span::is_unbounded) {
            return self.cluster.timestamp().await;
        }
        let state = etcd::read_state(self.cluster).await?;
        if self.options.format == Format::Ferrite {
            if !state.is_exact {
                self.warn("the etcd keys change without a pause, so the backup has them as they were just before its snapshot");
            }
            self.header.etcd = Some(state.keys);
        } else if let count @ 1.. = state.keys.pairs.len() {
            self.warn(format!(
                "TiKV's format cannot store the {count} etcd keys of clients; Ferrite's format does"
            ));
        }
        Ok(state.ts)
    }

    /// Returns true if the backup was started without a snapshot of keys that the cluster has.
    async fn cannot_become_whole(&self) -> Result<bool> {
        let Manifest { spans, raw, etcd, .. } = &self.header;
        let lacks_etcd = etcd.is_none() && self.options.format == Format::Ferrite && spans.iter().all(span::is_unbounded);
        Ok(raw.is_none()
            && ((self.can_be_whole && raw::has_keys(self.cluster, spans).await?)
                || (lacks_etcd && !etcd::read_state(self.cluster).await?.keys.pairs.is_empty())))
    }

    /// The header gets its snapshot later, because the wait for the lease may outlast a restore.
    async fn plan(cluster: &'a Cluster, options: &'a CreateOptions, directory: Directory) -> Result<Job<'a>> {
        let now = cluster.timestamp().await?;
        let mut metadata = Metadata::of_cluster(cluster).await?;
        let mut spans = options.selection.spans(cluster.api, &metadata.keyspaces)?;
        if options.format == Format::Tikv {
            if options.to.key().is_some() {
                return Err(Error::Unsupported("encrypting a backup in TiKV's format"));
            }
            if options.base.is_some() {
                return Err(Error::Unsupported("an incremental backup in TiKV's format"));
            }
            spans = kind::narrow(cluster, spans, options.kind).await?;
            kind::check_no_expiries(cluster, &spans, now).await?;
        }
        let (mut base, mut link) = (None, None);
        if let Some(location) = &options.base {
            let base = base.insert(Backup::open(location).await?);
            if base.manifest.cluster_id != cluster.id() || base.manifest.snapshot_ts >= now.0 {
                return Err(bad_base(base, "it is a backup of another cluster"));
            }
            if is_of_copy(cluster, &base.manifest).await? {
                return Err(bad_base(base, format!("{OF_COPY}; take a full backup")));
            }
            if !options.selection.is_everything() && spans != base.manifest.spans {
                return Err(bad_base(base, "it covers other keys"));
            }
            let path = options
                .to
                .path_to(location)
                .ok_or_else(|| bad_base(base, "it must be in the same bucket as the new backup"))?;
            check_base(base, directory.join(&path)?).await?;
            link = Some(Base {
                id: base.manifest.id.clone(),
                path,
            });
            spans = base.manifest.spans.clone();
        }
        metadata.narrow(cluster.api, &spans);
        let has_all_keyspaces = cluster.api == ApiVersion::V2 && spans.iter().all(span::is_unbounded);
        let isolates_keyspaces = has_all_keyspaces && options.format == Format::Ferrite;
        let owner = Owner::of_parent(cluster, &directory).await?;
        let level = backup::remote::retry(async || Ok(cluster.pd().cluster_level().await?)).await?;
        let header = Manifest {
            branch: owner.as_ref().map_or(0, |owner| owner.branch().0),
            id: random_id(),
            cluster_id: cluster.id(),
            api_version: cluster.api.name().to_owned(),
            base: link,
            spans,
            keyspaces: metadata.keyspaces,
            rules: metadata.rules,
            rule_groups: metadata.rule_groups,
            placement: Some(metadata.placement).filter(|placement| placement.replicas > 0),
            format: options.format.into(),
            ..Manifest::default()
        };
        Ok(Job {
            cluster,
            options,
            directory,
            owner,
            base,
            header,
            written_files: Mutex::default(),
            resumed_files: Mutex::default(),
            abandoned: Vec::new(),
            earlier: None,
            isolates_keyspaces,
            skips_unchanged: false,
            has_fenced_keys: false,
            can_be_whole: level.has(gates::WHOLE_BACKUPS),
            reads_journal: false,
            lost_copies: Mutex::default(),
            warnings: Mutex::default(),
        })
    }

    /// Adopts the snapshot and the sections of an interrupted run.
    async fn resume(&mut self) -> Result<()> {
        let (mut started, _) = self.directory.read_message::<Manifest>(STARTED).await?;
        if raw::lacks_snapshot(&started) {
            match self.directory.read_message(&raw::header_file(&started.id)).await {
                Ok((header, _)) => started = header,
                Err(Error::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if started.format != self.header.format {
            return Err(self.cannot_resume("it has another format".to_owned()));
        }
        if started.cluster_id != self.header.cluster_id || started.spans != self.header.spans || started.base != self.header.base
        {
            return Err(self.cannot_resume("it has another cluster, key range or base".to_owned()));
        }
        if is_of_copy(self.cluster, &started).await? {
            return Err(self.cannot_resume(OF_COPY.to_owned()));
        }
        if started.branch != self.header.branch {
            return Err(self.cannot_resume("its directory was claimed since it started".to_owned()));
        }
        self.header = started;
        Ok(())
    }

    /// Deletes what was written, and takes a new ID, so that no checkpoint of the old snapshot can be adopted.
    async fn start_over(&mut self, reason: &str) -> Result<()> {
        self.abandon().await;
        self.gc_hold().release_or_expire().await;
        if self.directory.exists(STARTED).await? {
            return Err(self.cannot_resume(reason.to_owned()));
        }
        self.abandoned.push(std::mem::replace(&mut self.header.id, random_id()));
        (self.written_files, self.resumed_files, self.lost_copies) = Default::default();
        (self.header.raw, self.earlier) = (None, None);
        Ok(())
    }

    /// `survey` is replaced if the snapshot is.
    async fn write(
        &mut self,
        lease: &Lease<'_>,
        survey: &mut Survey<'a>,
        mut is_resumed: bool,
        report: Report<'_>,
    ) -> Result<()> {
        if !is_resumed {
            self.directory
                .create(STARTED, envelope::of_manifest(&self.header).into())
                .await?;
        }
        let (_, marker) = self.directory.read(STARTED).await?;
        self.holding_gc(self.cluster.check_access(&self.options.to, &marker)).await?;
        if self.reads_journal {
            *survey = Box::pin(self.read_raw_keys(is_resumed, report)).await?;
            (self.reads_journal, is_resumed) = (false, false);
            self.gc_hold().set(self.held_ts(), GC_HOLD_TTL).await?;
            lease.advance(self.work());
        }
        self.release_journals().await;
        let contents = self.holding_gc(exporter::export_all(self, is_resumed, report)).await?;
        let incomplete = contents.restored_keyspaces.iter().chain(&self.header.incomplete_keyspaces);
        self.header.incomplete_keyspaces = BTreeSet::from_iter(incomplete.copied()).into_iter().collect();
        self.holding_gc(self.commit(contents, report)).await
    }

    /// Writes the manifest if the backup is whole.
    async fn commit(&self, contents: Contents, report: Report<'_>) -> Result<()> {
        let families = contents.families();
        let Contents {
            mut pieces, sections, ..
        } = contents;
        if self.header.raw.is_none() && families.iter().any(|family| *family != i32::from(Family::Txn)) {
            self.warn("the raw keys are not from one snapshot, which requires `ferrite ctl upgrade finish`");
        }
        let mut manifest = Manifest {
            sections,
            ..self.final_header().await?
        };
        let matches_base = self
            .base
            .as_ref()
            .is_none_or(|base| digests::complete(&mut pieces, digests::of(&base.manifest)));
        // An increment without changes has no files either, but its snapshot has a digest.
        if !self.options.allow_empty && families.is_empty() && pieces.iter().all(|piece| piece.digest == 0) {
            return Err(Error::NoData(Coverage::of(self.cluster.api, &self.header.spans)));
        }
        if let Some(base) = self.base.as_ref().filter(|_| !matches_base) {
            return Err(bad_base(
                base,
                "a range deletion, restore or bulk import has changed its snapshot, or a keyspace was removed; take a full \
                 backup",
            ));
        }
        // A prune that had not seen this backup yet may delete its base.
        if let (Some(base), Some(link)) = (&self.base, &self.header.base) {
            check_base(base, self.directory.join(&link.path)?).await?;
        }
        for (section, sum) in manifest.sections.iter_mut().zip(&pieces) {
            section.digest = sum.digest;
        }
        if manifest.sections.is_empty() {
            manifest.pieces = pieces;
        }
        sections::check_files_exist(&self.directory, &manifest, report).await?;
        if is_finished(&self.directory.list().await?.files) {
            return Err(Error::Exists {
                location: self.options.to.to_string(),
            });
        }
        // A log is replayed from `snapshot_ts`, so it cannot continue keys that were read earlier. It requires a `finished_ts`.
        if snapshot::oldest_ts(&self.header).0 == self.header.snapshot_ts {
            manifest.finished_ts = self.exact_from(&manifest).await?.0;
        }
        // The directory may have got its owner, or another term, since the job started.
        if let Some(owner) = Owner::of_parent(self.cluster, &self.directory).await? {
            owner.confirm().await?;
            manifest.branch = owner.branch().0;
        }
        match self.options.format {
            Format::Ferrite => {
                self.directory
                    .create(MANIFEST, envelope::of_manifest(&manifest).into())
                    .await?
            }
            Format::Tikv => {
                let index = tikv::encode_index(self.cluster.api, &manifest);
                self.directory.create(BR_INDEX, index).await?;
            }
        }
        let _left_behind = self.discard_unused(&manifest).await;
        if raw::is_copied(&manifest) {
            self.directory.discard(&raw::header_file(&manifest.id)).await;
        }
        self.directory.discard(STARTED).await;
        Ok(())
    }

    /// Returns the header with the keyspaces and grants of its snapshot. Call it after the last export.
    ///
    /// The stores destroy a removed keyspace without failing a read, but only after PD has recorded the removal. So the backup
    /// has all keys of a keyspace that still exists now, and any other that it should have is incomplete.
    async fn final_header(&self) -> Result<Manifest> {
        let (header, current) = (&self.header, Tenants::of_backup(self.cluster, &self.header).await?);
        let (record, only) = (current.into_record(&header.spans), span::keyspace_of(&header.spans));
        let earlier = BTreeSet::from_iter(header.keyspaces.iter().filter(|own| is_removed(own)).map(|own| own.id));
        let mut incomplete = BTreeSet::from_iter(header.incomplete_keyspaces.iter().copied());
        for keyspace in record.keyspaces.iter().filter(|keyspace| is_removed(keyspace)) {
            let existed = clock::of_seconds(keyspace.created_at).0 <= header.snapshot_time_ms && !earlier.contains(&keyspace.id);
            if (existed && self.options.format == Format::Tikv) || (only == Some(keyspace.id) && !self.options.is_log_base) {
                return Err(tenants::removed(keyspace));
            }
            if existed {
                let name = &keyspace.name;
                self.warn(format!(
                    "keyspace `{name}` was removed during the backup, which therefore lacks it"
                ));
                incomplete.insert(keyspace.id);
            }
        }
        Ok(Manifest {
            keyspaces: record.keyspaces,
            policy: record.policy,
            incomplete_keyspaces: incomplete.into_iter().collect(),
            ..header.clone()
        })
    }

    fn warn(&self, text: impl Into<String>) {
        self.warnings.lock().push(text.into());
    }

    /// Deletes this backup's files, unless another run has finished it or owns the location.
    async fn abandon(&self) {
        self.release_journals().await;
        if let Ok((started, _)) = self.directory.read_message::<Manifest>(STARTED).await
            && started.id == self.header.id
            && let Ok(listing) = self.directory.list().await
            && !is_finished(&listing.files)
        {
            self.discard(&self.directory, listing.files.keys()).await;
            // The marker goes last, so that an interrupted call leaves a backup that can be listed and pruned.
            if self.header.sections.is_empty() || sections::delete(&self.directory, &self.header.id, &|_| {}).await.is_ok() {
                self.directory.discard(STARTED).await;
            }
        }
    }

    /// Deletes the checkpoints of a finished backup, and the files of failed attempts.
    async fn discard_unused(&self, manifest: &Manifest) -> Result<()> {
        let mut all = sections::read_all(&self.directory, manifest).enumerate();
        while let Some((number, section)) = all.next().await {
            let section = section?;
            let files = section
                .files()
                .map(|(_, file)| file)
                .chain(sections::index_of(manifest, number));
            let used = BTreeSet::from_iter(files.flat_map(stored_files).map(|(name, _)| name));
            let names = section.directory.names().await?.files;
            self.discard(&section.directory, names.iter().filter(|name| !used.contains(name.as_str())))
                .await;
        }
        for id in &self.abandoned {
            sections::delete(&self.directory, id, &|_| {}).await?;
        }
        Ok(())
    }

    /// Deletes those of the files that this job has written.
    async fn discard(&self, directory: &Directory, names: impl Iterator<Item = &String>) {
        let is_abandoned = |name: &str| self.abandoned.iter().any(|id| name.starts_with(id.as_str()));
        let own = names.filter(|name| self.owns(name) || is_abandoned(name));
        stream::iter(own)
            .for_each_concurrent(REQUESTS_AT_ONCE, |name| directory.discard(name))
            .await;
    }

    fn owns(&self, name: &str) -> bool {
        name.split_once('_').is_some_and(|(id, _)| id == self.header.id)
    }

    fn cannot_resume(&self, reason: String) -> Error {
        Error::CannotResume {
            location: self.options.to.to_string(),
            reason,
        }
    }
}

/// Opens `base` as a restore of the new backup would: through `linked`, which has that backup's service and credentials.
async fn check_base(base: &Backup, linked: Directory) -> Result<()> {
    const ADVICE: &str = "it must be complete, and in the same bucket of the same service as the new backup";
    // This comes first, because a prune removes its marker after the backup's files.
    if let Some(path) = pruning::find(&linked, &base.manifest.id).await? {
        let reason = format!("`backup prune` is deleting it; take a full backup, or delete {path} if no prune is running");
        return Err(bad_base(base, reason));
    }
    match Backup::open_whole_chain(linked).await {
        Ok(chain) if chain[0].manifest.id == base.manifest.id => Ok(()),
        Ok(_) => Err(bad_base(base, ADVICE)),
        Err(error) if error.is_bad_backup() => Err(bad_base(base, format!("{error}; {ADVICE}"))),
        Err(error) => Err(error),
    }
}

/// Returns true if the cluster would remember `backup` if it had started it, and does not.
async fn is_of_copy(cluster: &Cluster, backup: &Manifest) -> Result<bool> {
    let lineage = marks::lineage(cluster).await?;
    Ok(mark_of(backup).is_some_and(|mark| lineage.lacks(mark)))
}

/// Makes the backup start over, as a read does that a store has rejected because of a break.
fn lost_snapshot(reason: &str) -> Error {
    Error::Unfinished(ErrorCode::BrokenHistory.attach(reason))
}

fn too_many_snapshots(reason: &str) -> Error {
    Error::Unfinished(format!(
        "the backup has lost {SNAPSHOTS_MAX} snapshots in a row ({reason}); repeat the command when that has stopped"
    ))
}

fn is_finished(files: &BTreeMap<String, u64>) -> bool {
    files.contains_key(MANIFEST) || files.contains_key(BR_INDEX)
}

fn bad_base(base: &Backup, reason: impl Into<String>) -> Error {
    Error::Base {
        location: base.directory.location.to_string(),
        reason: reason.into(),
    }
}
