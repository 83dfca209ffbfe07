//! [`Batches`]: the files of a restore, one key range at a time.
//!
//! A batch overlaps only a few [sections](backup::sections) of each backup in the chain. Each phase of a restore reads their
//! indexes again, so the command never holds an entry for every file. The order of the parts is the same in each run, and a
//! checkpoint is a position in it.

use std::collections::{BTreeMap, BTreeSet};

use backup::rewrite::Prefixes;
use backup::sections::{self, Section};
use backup::stored::Backup;
use backup::summary::Totals;
use backup::{Progress, Report, Result, invariants, span};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{Stream, StreamExt, stream};
use proto::ferrite_backup::{Family, Rewrite, Span};
use storage::ApiVersion;

use super::replay::Layers;
use super::source::Part;

/// The data of a backup or of a point in time.
#[derive(Default)]
pub struct Files {
    /// The oldest first, so the position of a backup is its layer.
    pub chain: Vec<Backup>,
    /// A backup in TiKV's format has one index for all its files.
    pub of_tikv: Vec<Part>,
    pub log: Option<Layers>,
}

/// Which keys a restore takes, and where it puts them.
pub struct Mapping {
    pub api: ApiVersion,
    pub selected: Vec<Span>,
    pub rewrite: Option<Rewrite>,
    /// The keys of removed and of excepted keyspaces, which get no data.
    pub removed: Vec<Span>,
    /// The keyspaces that are no part of the target range.
    pub excepted: Vec<u32>,
}

pub struct Batches {
    files: Files,
    mapping: Mapping,
    /// In key order. They cover the target range.
    pub all: Vec<Batch>,
    /// Counts each file once, even if it is in several batches.
    pub totals: Totals,
    pub bytes_by_family: BTreeMap<i32, u64>,
}

pub struct Batch {
    /// Its keys in the backup.
    source: Vec<Span>,
    /// Its keys in the target.
    pub spans: Vec<Span>,
    /// The number of its parts, and their sums.
    pub parts: usize,
    pub totals: Totals,
}

impl Mapping {
    /// Returns the place in the target of the selected keys of `span`.
    pub fn translate(&self, span: &Span) -> Option<Span> {
        let span = span::select(span, &self.selected)?;
        match &self.rewrite {
            Some(rewrite) => Prefixes::new(rewrite, self.api, span.family()).rewrite_span(&span),
            None => Some(span),
        }
    }

    /// Returns the places in the target that `part` fills within the `source` keys of a batch.
    fn targets(&self, part: &Part, source: &[Span]) -> Vec<Span> {
        let target = span::select(&part.span, source).and_then(|span| self.translate(&span));
        target.map(|span| span::outside(&span, &self.removed)).unwrap_or_default()
    }
}

impl Batches {
    /// Reads the indexes of the selected keys once.
    pub async fn new(files: Files, mapping: Mapping, report: Report<'_>) -> Result<Batches> {
        let ranges = files.divide(&mapping.selected);
        let mut progress = Progress::start("plan", ranges.len() as u64, report);
        let mut batches = Batches {
            files,
            mapping,
            all: Vec::new(),
            totals: Totals::default(),
            bytes_by_family: BTreeMap::new(),
        };
        for source in ranges {
            let parts = batches.files.overlapping(&source).await?;
            batches.add(source, &parts);
            progress.advance(1, 0, report);
        }
        Ok(batches)
    }

    pub fn part_count(&self) -> usize {
        self.all.iter().map(|batch| batch.parts).sum()
    }

    /// Returns the parts of a batch in ascending order of layer. Their spans are within its target keys.
    pub async fn load(&self, batch: &Batch) -> Result<Vec<Part>> {
        let mut parts = Vec::with_capacity(batch.parts);
        for part in self.files.overlapping(&batch.source).await? {
            let targets = self.mapping.targets(&part, &batch.source);
            parts.extend(targets.into_iter().map(|span| Part { span, ..part.clone() }));
        }
        invariants::check_layers(parts.iter().map(|part| part.layer));
        assert_eq!(parts.len(), batch.parts, "a batch has the same parts each time");
        Ok(parts)
    }

    /// Loads one batch after another, without the first `done` parts.
    pub fn parts_from(&self, done: usize) -> impl Stream<Item = Result<Vec<Part>>> + Unpin {
        Box::pin(stream::iter(self.after(done)).then(move |(batch, skipped)| async move {
            let mut parts = self.load(batch).await?;
            parts.drain(..skipped);
            Ok(parts)
        }))
    }

    /// The sums over all but the first `done` parts.
    pub async fn remaining(&self, done: usize) -> Result<Totals> {
        let mut totals = Vec::new();
        for (batch, skipped) in self.after(done) {
            totals.push(match skipped {
                0 => batch.totals,
                _ => Totals::of(self.load(batch).await?[skipped..].iter().map(|part| &part.file)),
            });
        }
        Ok(totals.into_iter().sum())
    }

    /// The batches with parts after the first `done`, each with the number of its parts that are among those.
    fn after(&self, mut done: usize) -> impl Iterator<Item = (&Batch, usize)> {
        self.all.iter().filter_map(move |batch| {
            let skipped = done.min(batch.parts);
            done -= skipped;
            (skipped < batch.parts).then_some((batch, skipped))
        })
    }

    fn add(&mut self, source: Vec<Span>, parts: &[Part]) {
        let (mut files, mut new_files) = (Vec::new(), Vec::new());
        for part in parts {
            let (file, count) = (&part.file, self.mapping.targets(part, &source).len());
            files.extend(std::iter::repeat_n(file, count));
            let start_in = |spans: &[Span]| span::select(&part.span, spans).map(|span| span.start);
            if count > 0 && start_in(&source) == start_in(&self.mapping.selected) {
                new_files.push(file);
                *self.bytes_by_family.entry(part.span.family).or_default() += file.bytes;
            }
        }
        self.totals = [self.totals, Totals::of(new_files.into_iter())].into_iter().sum();
        let bounds = Vec::from_iter(source.iter().filter_map(|span| self.mapping.translate(span)));
        self.all.push(Batch {
            spans: span::without_keyspaces(&bounds, &self.mapping.excepted),
            source,
            parts: files.len(),
            totals: Totals::of(files.into_iter()),
        });
    }
}

impl Files {
    /// Cuts `selected` at each section of the full backup, and wherever a batch would reach a third section of an increment.
    fn divide(&self, selected: &[Span]) -> Vec<Vec<Span>> {
        let mut starts = Vec::new();
        for (layer, backup) in self.chain.iter().enumerate() {
            starts.extend(backup.manifest.sections.iter().map(|section| (&section.start, layer)));
        }
        starts.sort();
        let (mut bounds, mut crossed) = (vec![Bytes::new()], BTreeSet::new());
        for (start, layer) in starts {
            if bounds.last() != Some(start) && (layer == 0 || !crossed.insert(layer)) {
                bounds.push(start.clone());
                crossed.clear();
            }
        }
        bounds.push(Bytes::new());
        let clip = |pair: &[Bytes]| Vec::from_iter(selected.iter().filter_map(|span| span::clip(span, &pair[0], &pair[1])));
        bounds.windows(2).map(clip).filter(|spans| !spans.is_empty()).collect()
    }

    /// Returns the parts that overlap `spans`, in ascending order of layer.
    async fn overlapping(&self, spans: &[Span]) -> Result<Vec<Part>> {
        let overlaps = |part: &&Part| span::select(&part.span, spans).is_some();
        let layers = try_join_all((0..self.chain.len()).map(|layer| self.of_layer(layer, spans))).await?;
        let base = layers
            .into_iter()
            .flatten()
            .chain(self.of_tikv.iter().filter(overlaps).cloned());
        Ok(match &self.log {
            Some(log) => base
                .flat_map(|part| log.cut(part))
                .chain(log.parts.iter().filter(overlaps).cloned())
                .collect(),
            None => base.collect(),
        })
    }

    async fn of_layer(&self, layer: usize, spans: &[Span]) -> Result<Vec<Part>> {
        let Backup { directory, manifest, .. } = &self.chain[layer];
        // Every backup has all raw data, so only that of the newest one is used.
        let mut spans = spans.to_vec();
        spans.retain(|span| span.family() == Family::Txn || layer + 1 == self.chain.len());
        let mut parts = Vec::new();
        for number in BTreeSet::from_iter(spans.iter().flat_map(|span| sections::overlapping(manifest, span))) {
            let section = Section::read(directory, manifest, number).await?;
            parts.extend(section.pieces.iter().filter_map(|piece| {
                Some(Part {
                    layer,
                    span: piece.span.clone().filter(|span| span::select(span, &spans).is_some())?,
                    file: piece.file.clone()?,
                    location: section.directory.location.clone(),
                    starts_region: piece.starts_region,
                    chunk: None,
                })
            }));
        }
        Ok(parts)
    }
}
