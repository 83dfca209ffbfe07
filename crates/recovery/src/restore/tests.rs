//! Lists, prunes and plans the restore of generated backups with sections. They have indexes, but no data.

use std::fs;
use std::time::Duration;

use backup::catalog::Cache;
use backup::directory::Directory;
use backup::log::verifier::Verifier;
use backup::prune::{self, Verdict};
use backup::sections::{self, Section};
use backup::stored::Backup;
use backup::summary::MANIFEST;
use backup::{envelope, span};
use base::WallTime;
use futures::TryStreamExt;
use proto::ferrite_backup::{self, Base, Contents, DataFile, Family, Manifest, Piece, Span};
use storage::ApiVersion;

use super::batches::{Batches, Mapping};
use super::source::Source;
use super::*;

/// All pieces of a section name this one empty file.
const DATA: &str = "shared.data";

/// Each backup has its day as its name and its ID.
struct Generated(tempfile::TempDir);

/// The generated files have no pairs to read.
struct Unread;

impl Verifier for Unread {
    fn concurrency(&self) -> usize {
        1
    }

    async fn verify(&self, _: &Directory, _: &DataFile, _: Contents) -> Result<()> {
        Ok(())
    }
}

/// The first key of a file, in 36 bytes.
fn key(file: usize) -> Bytes {
    if file == 0 {
        Bytes::new()
    } else {
        format!("{file:036}").into()
    }
}

impl Generated {
    fn new() -> Generated {
        Generated(tempfile::tempdir().unwrap())
    }

    fn directory(&self, name: &str) -> Directory {
        Directory::open(Location::parse(self.0.path().join(name).to_str().unwrap()).unwrap()).unwrap()
    }

    async fn add(&self, day: u64, is_increment: bool, files: usize, files_per_section: usize) -> Manifest {
        let firsts = (0..files).step_by(files_per_section);
        let mut manifest = header(day, is_increment);
        manifest.sections.extend(firsts.clone().map(|first| ferrite_backup::Section {
            start: key(first),
            ..Default::default()
        }));
        let directory = self.directory(&manifest.id);
        for (number, first) in firsts.enumerate() {
            let mut section = Section::empty(&directory, &manifest, number).unwrap();
            section
                .pieces
                .to_mut()
                .extend((first..files.min(first + files_per_section)).map(|file| Piece {
                    span: Some(span::new_span(Family::Txn, key(file), key((file + 1) % files))),
                    file: Some(DataFile {
                        name: DATA.to_owned(),
                        pairs: 1,
                        ..DataFile::default()
                    }),
                    ..Piece::default()
                }));
            section.directory.write(DATA, Bytes::new()).await.unwrap();
            manifest.sections[number] = section.write(&manifest.id, key(first)).await.unwrap();
        }
        directory
            .create(MANIFEST, envelope::of_manifest(&manifest).into())
            .await
            .unwrap();
        manifest
    }

    /// Adds a backup whose files are hard links to those of `original`.
    #[cfg(target_os = "linux")]
    async fn add_like(&self, day: u64, is_increment: bool, original: &Manifest) {
        let mut manifest = Manifest {
            sections: original.sections.clone(),
            ..header(day, is_increment)
        };
        for (number, section) in manifest.sections.iter_mut().enumerate() {
            let [from, to] = [&original.id, &manifest.id].map(|id| self.0.path().join(format!("{id}/SECTIONS/{id}_{number}")));
            fs::create_dir_all(&to).unwrap();
            let name = &mut section.index.as_mut().unwrap().name;
            let old = std::mem::replace(name, format!("{day}_0.index"));
            fs::hard_link(from.join(old), to.join(name)).unwrap();
            fs::hard_link(from.join(DATA), to.join(DATA)).unwrap();
        }
        self.directory(&manifest.id)
            .create(MANIFEST, envelope::of_manifest(&manifest).into())
            .await
            .unwrap();
    }

    async fn plan_latest(&self, selected: Span) -> Batches {
        let source = Source::at(
            &self.directory("").location,
            &backup::catalog::Query::new(Target::Latest, &Selection::default()),
        )
        .await
        .unwrap();
        let mapping = Mapping {
            excepted: Vec::new(),
            api: ApiVersion::V1,
            selected: vec![selected],
            rewrite: None,
            removed: Vec::new(),
        };
        Batches::new(source.files, mapping, &|_| {}).await.unwrap()
    }

    async fn prune(&self) -> Vec<Verdict> {
        let location = self.directory("").location;
        let reader = prune::Reader {
            verifier: &Unread,
            has_read_latest: false,
        };
        let plan = prune::run_with(&location, Duration::ZERO, WallTime(1000), &reader, &|_| {}, async |_| {
            Ok::<_, Error>(())
        })
        .await;
        plan.unwrap().decisions.iter().map(|decision| decision.verdict).collect()
    }
}

fn header(day: u64, is_increment: bool) -> Manifest {
    Manifest {
        id: day.to_string(),
        snapshot_ts: day,
        base: is_increment.then(|| Base {
            id: (day - 1).to_string(),
            path: format!("../{}", day - 1),
        }),
        spans: vec![Span::default()],
        ..Manifest::default()
    }
}

#[tokio::test]
async fn batches_have_each_key_of_each_layer_once_and_resume_anywhere() {
    let backups = Generated::new();
    backups.add(1, false, 12, 7).await;
    backups.add(2, true, 20, 2).await;
    let selected = span::new_span(Family::Txn, key(3), key(18));
    let batches = backups.plan_latest(selected.clone()).await;
    let from = async |done| {
        let parts: Vec<_> = batches.parts_from(done).try_concat().await.unwrap();
        Vec::from_iter(parts.into_iter().map(|part| (part.layer, part.span)))
    };
    let all = from(0).await;
    for layer in [0, 1] {
        let own = all.iter().filter(|(own, _)| *own == layer);
        let pieces = Vec::from_iter(own.map(|(_, span)| Piece {
            span: Some(span.clone()),
            ..Piece::default()
        }));
        backup::invariants::check_manifest(std::slice::from_ref(&selected), &pieces);
    }
    assert_eq!(batches.totals.files, 9 + 15);
    assert!(batches.all.iter().all(|batch| batch.parts <= 8));
    for done in 0..=all.len() {
        assert_eq!(from(done).await, all[done..]);
        assert_eq!(batches.remaining(done).await.unwrap().files as usize, all.len() - done);
    }
}

#[tokio::test]
async fn a_prune_relies_on_no_backup_that_lacks_a_file_of_a_section() {
    let backups = Generated::new();
    for day in 1..=3 {
        backups.add(day, day == 3, 4, 2).await;
    }
    let file = backups.0.path().join("2/SECTIONS/2_1").join(DATA);
    fs::remove_file(&file).unwrap();
    assert_eq!(
        backups.prune().await,
        [Verdict::KeepLatest, Verdict::KeepBroken, Verdict::KeepBroken]
    );
    fs::write(file, "").unwrap();
    assert_eq!(
        backups.prune().await,
        [Verdict::Delete, Verdict::KeepBase, Verdict::KeepLatest]
    );
    assert_eq!(
        Vec::from_iter(backups.directory("1/SECTIONS/1_1").names().await.unwrap().files),
        [DATA]
    );
}

#[tokio::test]
async fn latest_names_an_older_backup_if_a_section_of_the_chain_lacks_a_file() {
    let backups = Generated::new();
    for day in 1..=3 {
        backups.add(day, day == 3, 4, 2).await;
    }
    fs::remove_file(backups.0.path().join("2/SECTIONS/2_1").join(DATA)).unwrap();
    let found = backup::catalog::find(
        &backups.directory("").location,
        &backup::catalog::Query::new(Target::Latest, &Selection::default()),
    )
    .await;
    assert!(matches!(found, Err(Error::NotLatest { ts: base::Ts(1), .. })));
}

#[tokio::test]
async fn a_cache_reads_a_backup_again_only_after_a_change() {
    let (backups, cache) = (Generated::new(), Cache::default());
    backups.add(1, false, 4, 2).await;
    let location = backups.directory("").location;
    let files = async |cache: &Cache| {
        let entry = cache.list(&location).await.unwrap().remove(0);
        entry.broken.is_none().then_some(entry.summary.unwrap().totals.files)
    };
    assert_eq!(files(&cache).await, Some(4));
    sections::delete(&backups.directory("1"), "1_", &|_| {}).await.unwrap();
    assert_eq!([files(&cache).await, files(&Cache::default()).await], [Some(4), None]);
    fs::remove_dir_all(backups.0.path().join("1")).unwrap();
    backups.add(1, false, 6, 2).await;
    assert_eq!(files(&cache).await, Some(6));
}

#[tokio::test]
async fn each_section_is_reread_in_its_turn_and_a_modified_one_at_once() {
    let backups = Generated::new();
    backups.add(1, false, 10, 2).await;
    let backup = Backup::read(backups.directory("1")).await.unwrap();
    let chosen = async |turn, turns| backup.sections_to_reread(turn, turns).await.unwrap();
    assert_eq!(chosen(2, 1).await, [0, 1, 2, 3, 4]);
    for (turn, expected) in [(0, vec![0, 3]), (1, vec![1, 4]), (2, vec![2]), (3, vec![0, 3])] {
        assert_eq!(chosen(turn, 3).await, expected);
    }
    let file = fs::File::create(backups.0.path().join("1/SECTIONS/1_4").join(DATA)).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() + Duration::from_secs(2))
        .unwrap();
    let files: Vec<_> = backup.files_of(chosen(2, 3).await).try_collect().await.unwrap();
    assert_eq!(
        Vec::from_iter(files.into_iter().map(|(_, span, _)| span.start)),
        [4, 5, 8, 9].map(key)
    );
}

/// Generates two chains, and returns how far each step has raised the peak of the resident memory, in MiB.
#[cfg(target_os = "linux")]
async fn peak_mib(chain_len: u64, regions: usize, regions_per_section: usize) -> [u64; 3] {
    use backup::catalog::Catalog;
    const FILES_PER_REGION: usize = 3;

    let peak = || {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let mut words = status.split_whitespace().skip_while(|word| *word != "VmHWM:");
        words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
    };
    let (backups, files) = (Generated::new(), regions * FILES_PER_REGION);
    let first = backups.add(1, false, files, regions_per_section * FILES_PER_REGION).await;
    for day in 2..=2 * chain_len {
        backups.add_like(day, day != chain_len + 1, &first).await;
    }
    let before = peak();
    let listed = Catalog::discover(&backups.directory("").location, &ReadOptions::default())
        .await
        .unwrap();
    assert_eq!(
        listed[0].backups.iter().filter_map(|entry| entry.restorable_header()).count() as u64,
        2 * chain_len
    );
    let list = peak();
    assert_eq!(
        backups
            .prune()
            .await
            .iter()
            .filter(|verdict| **verdict == Verdict::Delete)
            .count() as u64,
        chain_len
    );
    let prune = peak();
    let batches = backups.plan_latest(Span::default()).await;
    // In place of the checksums that the stores would return.
    let sums: Vec<u64> = verify::segments(&batches)
        .map_ok(|(_, parts)| parts.len() as u64)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(sums.iter().sum::<u64>(), chain_len * files as u64);
    let peaks = [list, prune, peak()].map(|mib| mib.saturating_sub(before));
    println!("{regions} regions: list, prune and plan have added {peaks:?} MiB to {before} MiB");
    peaks
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn memory_follows_the_size_of_a_section() {
    if !testkit::passed_alone() {
        // All parts at once would take more than 30 MiB.
        assert!(peak_mib(2, 8192, 128).await.iter().all(|mib| *mib < 16));
    }
}

// It takes minutes, so only the nightly run includes it.
#[ignore]
#[tokio::test]
#[cfg(target_os = "linux")]
async fn sixteen_backups_of_a_million_regions() {
    assert!(peak_mib(8, 1_000_000, 1024).await.iter().all(|mib| *mib < 200));
}
