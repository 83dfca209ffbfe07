//! Watches: the changes of a range, in commit order.
//!
//! All watches of a client share a `hub`, which keeps one `ChangeData` stream per store. `wire` translates the messages, and the
//! pure state machine in `order` decides what to register and what to deliver. `snapshot` reads the initial values, and
//! `spill_file` stores a backlog that exceeds the memory.

mod change;
mod checkpoint;
mod closer;
mod hub;
mod order;
mod snapshot;
mod spill_file;
mod wire;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};

pub use change::{Break, Change, ChangeBatch, ChangeKind};
pub use checkpoint::Checkpoint;
pub(crate) use closer::Closer;
pub(crate) use hub::HubSlot;
use hub::Subscription;

use crate::cache::Region;
use crate::call::Call;
use crate::keys::{KeyForm, KeyRange, min_end};
use crate::route::Router;
use crate::scan::is_empty;
use crate::{Error, Hint};

/// The size at which a batch ends, once its last transaction is complete.
const BATCH_BYTES: usize = 1 << 20;

/// Watch settings. The default delivers the changes from now on.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    /// Delivers the changes after an earlier [`ChangeBatch::checkpoint`], or after a timestamp. The checkpoint of another cluster
    /// is rejected. Default none, which means now.
    pub after: Option<Checkpoint>,
    /// First delivers the values at the start timestamp, as puts. Raw keys have no versions, so their snapshot is a scan
    /// without expiry times, and may include writes that follow as changes too. Default false.
    pub snapshot: bool,
    /// Fills in [`Change::old_value`] for transactional keys, which costs the store a read per change. Default false.
    pub old_values: bool,
    /// After this time without a batch, an empty one reports a newer checkpoint. Zero reports every advance. Default 5 s.
    pub progress_interval: Duration,
    /// The memory for changes that were not delivered yet. Default 64 MiB. With TiKV, uncommitted changes may take the same amount
    /// again.
    pub buffer_bytes_max: usize,
    /// Keeps the changes that exceed the buffer in an encrypted file in `TMPDIR`. The watches of a process take at most half of the
    /// free space there. Without a file, the stores scan a backlog once per buffer. Default true.
    pub spill: bool,
    /// For Ferrite's entry port: the buffer grows only as far as this allows.
    #[doc(hidden)]
    pub memory: Option<Arc<dyn WatchMemory>>,
    /// Delivers a transaction that exceeds the buffer in several batches, instead of failing. All but the last have a
    /// checkpoint below its commit timestamp. Default false.
    pub split_transactions: bool,
    /// Continues when a deletion of a transactional range has erased changes that the watch had not received, instead of
    /// failing with [`WatchError::HistoryErased`]. Transactions before that deletion may then lack their keys in its range. A
    /// copy is correct again once it has applied the deletion. Default false.
    pub skip_erased: bool,
    /// Watches those keys of a TiKV cluster whose changes it can omit, instead of failing; see [`Watch`]. Default false.
    pub accept_omissions: bool,
    /// With API V2, watches all keyspaces. The range and the delivered keys then include the four-byte prefix. It cannot be
    /// combined with `snapshot`. Default false.
    pub all_keyspaces: bool,
    /// Identifies the watch on the dashboard. Default empty.
    pub name: String,
}

/// One watch's part of a memory budget.
pub trait WatchMemory: std::fmt::Debug + Send + Sync {
    /// Raises the part to `bytes`, or frees it with zero. Returns false, and changes nothing, if the budget lacks the difference.
    fn resize(&self, bytes: usize) -> bool;
}

impl Default for WatchOptions {
    fn default() -> WatchOptions {
        WatchOptions {
            after: None,
            snapshot: false,
            old_values: false,
            progress_interval: Duration::from_secs(5),
            buffer_bytes_max: 64 << 20,
            spill: true,
            memory: None,
            split_transactions: false,
            skip_erased: false,
            accept_omissions: false,
            all_keyspaces: false,
            name: String::new(),
        }
    }
}

/// The reason that a watch ended or could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// GC has removed changes after the checkpoint, or the checkpoint is from before the range could be watched. A restore, a
    /// recovery or a promotion after the checkpoint has the same effect. The client logs the cause as a warning.
    #[error(
        "checkpoint {checkpoint} is too old, because GC, a restore or another break in history has removed the changes before \
         {oldest}: start again with a snapshot"
    )]
    CheckpointTooOld { checkpoint: Ts, oldest: Ts },
    /// A deletion of a transactional range removed versions that the watch may not have received. See
    /// [`WatchOptions::skip_erased`].
    #[error(
        "the range deletion at {commit_ts} may have erased changes that the watch had not received: \
         start again with a snapshot, or resume with the option skip-erased"
    )]
    HistoryErased { commit_ts: Ts },
    /// A transaction does not fit in [`WatchOptions::buffer_bytes_max`]. All earlier changes were delivered.
    #[error(
        "the transaction committed at {commit_ts} exceeds the watch's buffer of {bytes_max} bytes: \
         resume with a larger buffer, or allow transactions to be split"
    )]
    TransactionTooLarge { commit_ts: Ts, bytes_max: usize },
    /// Feeds are not enabled for all of the raw range.
    #[error("feeds are not enabled for all raw keys of the range: run `ferrite ctl feed enable` for it")]
    FeedDisabled,
    /// The range, the options or the checkpoint are invalid.
    #[error("{message}")]
    Invalid { message: String },
    /// A request failed.
    #[error(transparent)]
    Client(#[from] Error),
}

impl WatchError {
    /// Returns how the caller should handle this error.
    pub fn hint(&self) -> Hint {
        match self {
            WatchError::CheckpointTooOld { .. }
            | WatchError::HistoryErased { .. }
            | WatchError::TransactionTooLarge { .. }
            | WatchError::Invalid { .. } => Hint::Refused,
            WatchError::FeedDisabled => Hint::Configuration,
            WatchError::Client(error) => error.hint(),
        }
    }
}

/// A stream of the changes in a range. Dropping it ends the watch. So does closing its client, and the stream
/// then ends without an error.
///
/// - Changes arrive in commit order, without gaps or duplicates. A batch has whole transactions.
/// - Splits, merges, elections and restarts only delay it. It retries for as long as the cluster is unavailable.
/// - An error is final. To continue, start another watch after [`Watch::checkpoint`].
/// - It does not hold back GC. A consumer that falls behind the GC safe point gets [`WatchError::CheckpointTooOld`].
/// - Cancelling a call of `next` loses nothing.
///
/// TiKV serves only transactional watches. It reports no range deletions or ingestions, and omits the rows that TiDB rewrites for
/// a DDL statement. It can also omit a change of a key that starts with `r`. A watch of such keys needs
/// [`WatchOptions::accept_omissions`].
pub struct Watch {
    /// `None` after an error.
    batches: Option<BoxStream<'static, Result<Delivery, WatchError>>>,
    checkpoint: Checkpoint,
    breaks: Vec<Break>,
}

/// A batch, and the breaks that follow its changes.
type Delivery = (ChangeBatch, Vec<Break>);

/// The client that a watch belongs to.
pub(crate) trait Source: Send + Sync {
    fn router(&self) -> &Router;
    fn watches(&self) -> &HubSlot;
    fn closer(&self) -> &Closer;
    fn is_raw(&self) -> bool;
    /// Streams the pairs of a range at `ts` as puts.
    fn puts(&self, range: KeyRange, ts: Ts) -> Puts;
    /// Resolves the old locks that hold back a region's resolved timestamp.
    fn resolve_old_locks<'a>(&'a self, region: &'a Region) -> BoxFuture<'a, Result<(), Error>>;
}

pub(crate) type Puts = BoxStream<'static, Result<Change, Error>>;

impl Watch {
    /// Returns the checkpoint of the last batch. Before the first, it is the start timestamp, or zero if a snapshot comes first.
    pub fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    /// For Ferrite's own tools, after `watch_as`: returns the breaks that follow the changes of the last batch, in order. Handle
    /// them before storing its checkpoint. They are replaced by those of the next batch.
    #[doc(hidden)]
    pub fn breaks(&self) -> &[Break] {
        &self.breaks
    }

    /// Starts a watch. One that starts now is registered with all its regions when this returns.
    pub(crate) async fn open(
        source: Arc<dyn Source>,
        deadline: Duration,
        range: KeyRange,
        options: WatchOptions,
    ) -> Result<Watch, WatchError> {
        let (router, closed) = (source.router(), source.closer().closed());
        let wire_range = wire_range(&router.form, range.clone(), &options)?;
        let now = router.pd.timestamp_within(&mut Call::begin(deadline, &router.jitter)).await?;
        let (
            cluster_id,
            Checkpoint {
                ts: start,
                cluster_id: origin,
            },
        ) = (router.pd.cluster_id(), options.after.unwrap_or(now.into()));
        if origin != 0 && origin != cluster_id {
            let message = format!(
                "checkpoint {start}@{origin} belongs to another cluster than this one, {cluster_id}: start again with a snapshot"
            );
            return Err(WatchError::Invalid { message });
        }
        if start > now {
            let message = format!("checkpoint {start} is after the current timestamp {now}: check that it is from this cluster");
            return Err(WatchError::Invalid { message });
        }
        let snapshot = options.snapshot.then(|| snapshot::batches(&source, range, start));
        let form = (!options.all_keyspaces).then(|| router.form.clone());
        let starts_now = options.after.is_none();
        let subscription = Subscription::open(&source, wire_range, start, options);
        if starts_now {
            subscription.wait_until_registered(deadline).await?;
        }
        let changes = stream::unfold(subscription, |subscription| async {
            Some((subscription.next().await, subscription))
        });
        let changes = changes.map_ok(move |(mut batch, mut breaks): Delivery| {
            if let Some(form) = &form {
                for change in &mut batch.changes {
                    strip_prefix(form, &mut change.key, &mut change.end_key);
                }
                for found in &mut breaks {
                    strip_prefix(form, &mut found.key, &mut found.end_key);
                }
            }
            (batch, breaks)
        });
        let snapshot = snapshot.map(|batches| batches.map_ok(|batch| (batch, Vec::<Break>::new())));
        Ok(Watch {
            checkpoint: Checkpoint {
                ts: if snapshot.is_some() { Ts(0) } else { start },
                cluster_id,
            },
            batches: Some(stream::iter(snapshot).flatten().chain(changes).take_until(closed).boxed()),
            breaks: Vec::new(),
        })
    }
}

impl Stream for Watch {
    type Item = Result<ChangeBatch, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(batches) = &mut self.batches else {
            return Poll::Ready(None);
        };
        Poll::Ready(match ready!(batches.poll_next_unpin(context)) {
            Some(Ok((mut batch, breaks))) => {
                (self.checkpoint.ts, self.breaks) = (batch.checkpoint.ts, breaks);
                batch.checkpoint = self.checkpoint;
                Some(Ok(batch))
            }
            end => {
                self.batches = None;
                self.breaks.clear();
                end.and_then(Result::err).map(Err)
            }
        })
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("checkpoint", &self.checkpoint).finish()
    }
}

/// Validates the range, and converts it to wire keys.
fn wire_range(form: &KeyForm, range: KeyRange, options: &WatchOptions) -> Result<KeyRange, WatchError> {
    let reject = |message: &str| Err(WatchError::Invalid { message: message.into() });
    let range = if options.all_keyspaces {
        let all = form.all_keyspaces();
        KeyRange {
            start: range.start.max(all.start),
            end: min_end(&range.end, &all.end),
        }
    } else {
        form.wire_range(range)
    };
    if options.all_keyspaces && options.snapshot {
        return reject("a watch of all keyspaces cannot start with a snapshot: watch each keyspace on its own");
    }
    if is_empty(&range) {
        return reject("the range to watch is empty: its start must be below its end");
    }
    Ok(range)
}

/// Converts the wire keys of a change or a break to user keys.
fn strip_prefix(form: &KeyForm, key: &mut Bytes, end_key: &mut Bytes) {
    *key = form.user(key).expect("changes are clipped to the watched range");
    // The end of the keyspace lacks the prefix, and becomes an unbounded end.
    *end_key = form.user(end_key).unwrap_or_default();
}
