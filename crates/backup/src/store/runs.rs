//! [`Runs`]: the changes that this store has sorted for restores to a time, and its reads of other stores' runs (RFC 41).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, MonoTime, StoreId, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{RunIds, RunPage, RunSlice, SortRequest, SortResponse};
use tls::Channel;
use tokio::sync::Semaphore;

use super::{BackupService, Served, Slot, valid_span};
use crate::blocking::unblock;
use crate::sort::{Filter, RESPONSE_BYTES_MAX, Run, Sorter};
use crate::{Error, Result, span};

const MEMORY_BYTES: u64 = 32 << 20;
const PAGE_BYTES: usize = 2 << 20;
/// Each takes a file descriptor. A restore of up to 512 GiB of changes makes about 512 for each kind of data, over all stores.
const RUNS_MAX: usize = 4096;
/// A run is deleted this long after its restore has last asked to keep it.
const LIFETIME: Duration = Duration::from_secs(60);
/// Reads take no [`Slot`], or two stores whose slots all wait for each other's runs would deadlock. Each waiting read holds a
/// slot of its caller, which bounds their number.
const READS_AT_ONCE: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const PING_INTERVAL: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Runs {
    /// With the time at which each expires.
    held: Mutex<BTreeMap<u64, (Arc<Run>, MonoTime)>>,
    reads: Semaphore,
    channels: Mutex<BTreeMap<u64, Channel>>,
}

impl Default for Runs {
    fn default() -> Runs {
        Runs {
            held: Mutex::default(),
            reads: Semaphore::new(READS_AT_ONCE),
            channels: Mutex::default(),
        }
    }
}

impl Runs {
    pub fn keep(&self, mut ids: RunIds) -> RunIds {
        let (mut held, until) = (self.held.lock(), runtime::now() + LIFETIME);
        ids.runs
            .retain(|id| held.get_mut(id).map(|(_, expiry)| *expiry = until).is_some());
        ids
    }

    pub async fn read(&self, slice: RunSlice) -> Result<RunPage> {
        let run = self.held.lock().get(&slice.run).map(|(run, _)| run.clone());
        let run = run.ok_or_else(|| Error::Run("the store no longer has them".to_owned()))?;
        let _turn = self.reads.acquire().await;
        let (id, span) = (slice.run, slice.span.unwrap_or_default());
        let page = unblock(move || run.read(&span, PAGE_BYTES)).await;
        // The restore then sorts these changes again.
        page.inspect_err(|_| drop(self.held.lock().remove(&id)))
            .map_err(try_elsewhere)
    }

    fn insert(self: &Arc<Self>, run: Run) -> u64 {
        let (id, runs) = (runtime::random(), self.clone());
        self.held.lock().insert(id, (Arc::new(run), runtime::now() + LIFETIME));
        runtime::spawn(async move {
            while let Some(left) = runs.time_left(id) {
                runtime::sleep(left).await;
            }
            let expired = runs.held.lock().remove(&id);
            // Closing a large file can take a while.
            runtime::unblock(move || drop(expired)).await;
        });
        id
    }

    fn time_left(&self, id: u64) -> Option<Duration> {
        let (expiry, now) = (self.held.lock().get(&id)?.1, runtime::now());
        (now < expiry).then(|| expiry.since(now))
    }
}

impl BackupService {
    pub(super) async fn sort(&self, mut request: SortRequest) -> Served<SortResponse> {
        let filter = Filter {
            span: valid_span(request.span.take())?,
            after_ts: request.after_ts,
            until_ts: request.until_ts,
            replaced: std::mem::take(&mut request.replaced),
        };
        let slot = self.slot().await?;
        Ok(self.sort_inputs(&slot, filter, request).await.map_err(try_elsewhere)?)
    }

    /// Returns all blocks of a slice that is within one piece.
    pub(super) async fn read_slice(&self, slice: RunSlice) -> Result<Vec<Bytes>> {
        let (mut rest, mut blocks) = (Some(slice), Vec::new());
        while let Some(page) = self.next_page(&mut rest).await? {
            blocks.extend(page);
            if blocks.iter().map(Bytes::len).sum::<usize>() > RESPONSE_BYTES_MAX {
                return Err(Error::Unsupported("a slice of more than one piece"));
            }
        }
        Ok(blocks)
    }

    async fn sort_inputs(&self, slot: &Slot, filter: Filter, request: SortRequest) -> Result<SortResponse> {
        let (service, stored_bytes, piece_bytes) = (self.clone(), request.stored_bytes, request.piece_bytes);
        let mut sorter = slot.run(move || service.new_sorter(filter, stored_bytes)).await?;
        let mut directory = None;
        for file in &request.files {
            // Opening checks the access to each name.
            directory = Some(self.open(slot, request.storage.clone(), &file.name).await?);
        }
        if let Some(directory) = directory {
            sorter = sorter.add_files(&directory, &request.files).await?;
        }
        for slice in request.slices {
            let mut rest = Some(slice);
            while let Some(blocks) = self.next_page(&mut rest).await? {
                sorter = slot.run(move || sorter.add_blocks(&blocks).map(|()| sorter)).await?;
            }
        }
        let sorted = slot.run(move || sorter.finish(piece_bytes)).await?;
        Ok(SortResponse {
            run: self.runs.insert(sorted.run),
            pieces: sorted.pieces,
            changes_read: sorted.changes_read,
        })
    }

    /// Blocks.
    fn new_sorter(&self, filter: Filter, stored_bytes: u64) -> Result<Sorter> {
        if self.runs.held.lock().len() >= RUNS_MAX {
            return Err(Error::Run(format!(
                "the store has {RUNS_MAX} temporary files; wait for other restores"
            )));
        }
        // Each thread may be writing a spill and a result of this size.
        let (parts, required) = (&self.parts, stored_bytes.saturating_mul(2 * self.parts.config.threads as u64));
        if (parts.free_space)()
            .map_err(Error::TemporaryFile)?
            .0
            .saturating_sub(parts.disk_reserve.0)
            < required
        {
            let required = ByteSize::mib(required.div_ceil(1 << 20));
            return Err(Error::Run(format!(
                "the store needs {required} of free disk space beyond server.disk-reserve"
            )));
        }
        Sorter::new(filter, MEMORY_BYTES, parts.scratch_dir.clone())
    }

    /// Returns the first blocks of `rest`, and removes their keys from it.
    async fn next_page(&self, rest: &mut Option<RunSlice>) -> Result<Option<Vec<Bytes>>> {
        let Some(slice) = rest.take() else { return Ok(None) };
        let (is_own, store) = (self.runs.held.lock().contains_key(&slice.run), slice.store_id);
        let page = if is_own {
            self.runs.read(slice.clone()).await?
        } else {
            self.fetch(slice.clone()).await.map_err(|reason| {
                // The store may have moved to another address.
                self.runs.channels.lock().remove(&store);
                Error::Run(format!("cannot read them from store {store}: {reason}"))
            })?
        };
        let after = slice.span.as_ref().and_then(|span| span::after(span, &page.next));
        *rest = after.map(|span| RunSlice {
            span: Some(span),
            ..slice
        });
        Ok(Some(page.blocks))
    }

    async fn fetch(&self, slice: RunSlice) -> Result<RunPage, String> {
        let known = self.runs.channels.lock().get(&slice.store_id).cloned();
        let channel = match known {
            Some(channel) => channel,
            None => self.connect(slice.store_id).await?,
        };
        let page = BackupStoreClient::new(channel)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .read_run(slice)
            .await;
        page.map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    }

    async fn connect(&self, store: u64) -> Result<Channel, String> {
        let address = (self.parts.store_address)(StoreId(store)).await?;
        let endpoint = self.parts.dialer.endpoint(&address).map_err(|error| error.to_string())?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(READ_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL);
        let channel = self.parts.dialer.channel(endpoint);
        self.runs.channels.lock().insert(store, channel.clone());
        Ok(channel)
    }
}

/// A failure of this store's disk does not end the restore.
fn try_elsewhere(error: Error) -> Error {
    match error {
        Error::TemporaryFile(cause) => Error::Run(format!("a temporary file in the store's directory failed: {cause}")),
        other => other,
    }
}
