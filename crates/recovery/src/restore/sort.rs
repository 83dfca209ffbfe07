//! Has the stores reduce a log to the latest change of each key (RFC 41). The command only plans their tasks.
//!
//! 1. Each task of the first step sorts some consecutive change files into a temporary *run* on its store.
//! 2. Each task of the second step merges one key range of all those runs into a new one.
//!
//! The pieces of the second step are restored like files, except that a store fetches them from another store. A task always has the
//! same result, so a run that is lost with its store is made again when it is needed.
//!
//! If the log has too many replaced ranges for one request, the command sorts all files into one run, and sends the pieces within
//! its requests.

mod files;
mod holders;
mod tasks;

use std::sync::Arc;

use backup::blocking::unblock;
use backup::directory::Directory;
use backup::rewrite::Prefixes;
use backup::sort::{self, Filter, RESPONSE_BYTES_MAX, Run, Sorter};
use backup::{Error, Progress, Report, Result, span};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{DataFile, Family, Piece, Rewrite, RunSlice, SortRequest, SortResponse, Span};

pub use self::files::FileList;
use self::holders::{Holder, Holders};
use self::tasks::Sizes;
use crate::Cluster;

const LOCAL_MEMORY_BYTES: u64 = 128 << 20;
const FILES_PER_REPORT: usize = 32;
/// All replaced ranges may fall into one task, whose request a store must accept.
const REPLACED_BYTES_MAX: usize = 32 << 20;

/// The changes of one family that a restore replays.
pub struct Changes<'a> {
    pub directory: &'a Directory,
    /// Of two changes with the same key and timestamp, that of the later file wins.
    pub files: &'a FileList,
    pub filter: Filter,
    /// The number of files of the base, which estimates the target's regions.
    pub base_files: u64,
}

/// A piece of the sorted changes.
#[derive(Clone)]
pub struct Chunk {
    /// In the keys of the source.
    span: Span,
    place: Place,
}

#[derive(Clone)]
enum Place {
    Command(Arc<Run>),
    Stores(Arc<Task>),
}

struct Task {
    /// It lacks the files, and the slices, whose holders can change.
    request: SortRequest,
    files: FileList,
    /// The tasks of the first step that have keys in its span.
    inputs: Vec<Arc<Task>>,
    /// Selects the first store to try.
    turn: usize,
    holders: Arc<Holders>,
    /// Its latest run, and the number of changes in that. It is locked while the task runs, before those of its inputs.
    result: futures::lock::Mutex<Option<(Holder, u64)>>,
}

impl Changes<'_> {
    /// Returns ascending pieces.
    pub async fn sort(self, cluster: &Cluster, report: Report<'_>) -> Result<Vec<(Piece, Chunk)>> {
        let sizes = Sizes::new(self.files.weight, self.base_files);
        let fits = self.filter.replaced.iter().map(Message::encoded_len).sum::<usize>() <= REPLACED_BYTES_MAX;
        let phase = if self.filter.span.family() == Family::Txn {
            "sort"
        } else {
            "sort raw"
        };
        let runs = if fits {
            self.sort_in_stores(cluster, sizes, phase, report).await?
        } else {
            vec![self.sort_here(sizes, phase, report).await?]
        };
        let mut chunks = Vec::new();
        for (place, pieces) in runs {
            chunks.extend(pieces.into_iter().map(|piece| {
                let (span, place) = (span::of(&piece), place.clone());
                (piece, Chunk { span, place })
            }));
        }
        Ok(chunks)
    }

    async fn sort_here(self, sizes: Sizes, phase: &'static str, report: Report<'_>) -> Result<(Place, Vec<Piece>)> {
        let mut sorter = Sorter::new(self.filter, LOCAL_MEMORY_BYTES, std::env::temp_dir())?;
        let mut progress = Progress::start(phase, self.files.weight, report);
        let mut rest = self.files.decode().peekable();
        while rest.peek().is_some() {
            let files = Vec::from_iter(rest.by_ref().take(FILES_PER_REPORT));
            sorter = sorter.add_files(self.directory, &files).await?;
            progress.advance(
                files.iter().map(sort::weight).sum(),
                files.iter().map(|file| file.bytes).sum(),
                report,
            );
        }
        let sorted = unblock(move || sorter.finish(sizes.piece_bytes)).await?;
        Ok((Place::Command(Arc::new(sorted.run)), sorted.pieces))
    }

    async fn sort_in_stores(
        self,
        cluster: &Cluster,
        sizes: Sizes,
        phase: &'static str,
        report: Report<'_>,
    ) -> Result<Vec<(Place, Vec<Piece>)>> {
        let holders = Arc::new(Holders::start(cluster));
        let task = |turn, mut request: SortRequest, inputs| {
            let mut files = FileList::default();
            files.append(&std::mem::take(&mut request.files));
            let (holders, result) = (holders.clone(), futures::lock::Mutex::default());
            Arc::new(Task {
                files,
                request,
                inputs,
                turn,
                holders,
                result,
            })
        };
        let requests = tasks::by_files(&self.directory.location, self.files.decode(), &self.filter, sizes);
        let sorts = Vec::from_iter(requests.enumerate().map(|(turn, request)| task(turn, request, Vec::new())));
        let sorted = run_all(cluster, &sorts, phase, report).await?;

        let requests = tasks::by_keys(&sorted, &self.filter, sizes).into_iter().enumerate();
        let merges = Vec::from_iter(requests.map(|(turn, (request, inputs))| {
            task(turn, request, inputs.into_iter().map(|index| sorts[index].clone()).collect())
        }));
        let merged = run_all(cluster, &merges, "merge", report).await?;
        check_count(
            merged.iter().map(|run| run.changes_read).sum(),
            sorted.iter().map(pairs).sum(),
        )?;
        Ok(merges
            .into_iter()
            .zip(merged)
            .map(|(task, run)| (Place::Stores(task), run.pieces))
            .collect())
    }
}

impl Chunk {
    /// Describes the changes in `within`, a range of the target's keys, for a request. Call it for each attempt.
    ///
    /// With `relays`, the command fetches them for a store that may be unable to reach their holder.
    pub async fn load(&self, cluster: &Cluster, within: &Span, rewrite: Option<&Rewrite>, relays: bool) -> Result<DataFile> {
        let span = self.narrow(cluster, within, rewrite);
        let blocks = match &self.place {
            Place::Command(run) => {
                let (run, span) = (run.clone(), span.clone());
                unblock(move || run.read(&span, usize::MAX)).await?.blocks
            }
            Place::Stores(task) if relays => fetch(cluster, task.slice(cluster, span.clone()).await?).await?,
            Place::Stores(task) => {
                let (name, run) = (sort::NAME.to_owned(), Some(task.slice(cluster, span).await?));
                return Ok(DataFile {
                    name,
                    run,
                    ..DataFile::default()
                });
            }
        };
        unblock(move || sort::join(&blocks, &span, span.family())).await
    }

    /// The result may be wider than necessary, because stores also filter by the target's keys.
    fn narrow(&self, cluster: &Cluster, within: &Span, rewrite: Option<&Rewrite>) -> Span {
        let original = match rewrite.cloned() {
            Some(Rewrite { old_prefix, new_prefix }) => {
                let inverse = Rewrite {
                    old_prefix: new_prefix,
                    new_prefix: old_prefix,
                };
                Prefixes::new(&inverse, cluster.api, within.family()).rewrite_span(within)
            }
            None => Some(within.clone()),
        };
        let narrowed = original.and_then(|original| span::clip(&self.span, &original.start, &original.end));
        narrowed.unwrap_or_else(|| self.span.clone())
    }
}

impl Task {
    /// Repeats the task if its run is lost.
    async fn slice(&self, cluster: &Cluster, span: Span) -> Result<RunSlice> {
        let mut result = self.result.lock().await;
        let (holder, count) = result.as_mut().expect("the task has run");
        if !self.holders.contains(*holder) {
            tracing::warn!(
                store_id = holder.store_id,
                "a store has lost sorted changes: sorting them again"
            );
            let (successor, run) = Box::pin(self.run(cluster)).await?;
            check_count(pairs(&run), *count)?;
            *holder = successor;
        }
        Ok(RunSlice {
            store_id: holder.store_id,
            run: holder.run,
            span: Some(span),
        })
    }

    async fn run(&self, cluster: &Cluster) -> Result<(Holder, SortResponse)> {
        let attempt = async |store_id| {
            let span = self.request.span.clone().unwrap_or_default();
            let slices = stream::iter(&self.inputs).map(|input| input.slice(cluster, span.clone()));
            let request = SortRequest {
                slices: slices.buffered(cluster.concurrency()).try_collect().await?,
                files: self.files.decode().collect(),
                ..self.request.clone()
            };
            let call = async |channel| {
                BackupStoreClient::new(channel)
                    .max_decoding_message_size(RESPONSE_BYTES_MAX)
                    .sort_changes(request)
                    .await
            };
            let response = cluster.call_store(store_id, call).await?;
            let holder = Holder {
                store_id,
                run: response.run,
            };
            self.holders.insert(holder);
            Ok((holder, response))
        };
        cluster.call_any_store(self.turn, attempt).await
    }
}

/// Returns the responses in the order of the tasks.
async fn run_all(cluster: &Cluster, tasks: &[Arc<Task>], phase: &'static str, report: Report<'_>) -> Result<Vec<SortResponse>> {
    let mut progress = Progress::start(phase, tasks.len() as u64, report);
    let runs = stream::iter(tasks).map(async |task| {
        let (holder, run) = task.run(cluster).await?;
        *task.result.lock().await = Some((holder, pairs(&run)));
        Ok::<_, Error>(run)
    });
    let (mut runs, mut responses) = (runs.buffered(cluster.concurrency()), Vec::new());
    while let Some(run) = runs.try_next().await? {
        progress.advance(1, totals(&run).map(|file| file.bytes).sum(), report);
        responses.push(run);
    }
    Ok(responses)
}

async fn fetch(cluster: &Cluster, mut slice: RunSlice) -> Result<Vec<Bytes>> {
    let mut blocks = Vec::new();
    while let Some(span) = &slice.span {
        let call = async |channel| {
            BackupStoreClient::new(channel)
                .max_decoding_message_size(RESPONSE_BYTES_MAX)
                .read_run(slice.clone())
                .await
        };
        let page = cluster.call_store(slice.store_id, call).await?;
        blocks.extend(page.blocks);
        slice.span = span::after(span, &page.next);
    }
    Ok(blocks)
}

fn totals(run: &SortResponse) -> impl Iterator<Item = &DataFile> {
    run.pieces.iter().filter_map(|piece| piece.file.as_ref())
}

fn pairs(run: &SortResponse) -> u64 {
    totals(run).map(|file| file.pairs).sum()
}

/// The final checksums start from the sorted changes, so they would not reveal one that is lost on the way there.
fn check_count(found: u64, expected: u64) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Error::Unfinished(format!(
        "the stores have sorted {found} changes of the log, expected {expected}; repeat the command"
    )))
}
