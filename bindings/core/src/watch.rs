//! Watches, batch by batch.

use std::sync::Arc;

use client::{ChangeBatch, Checkpoint, KeyRange, WatchError, WatchOptions};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::{Mutex, watch};

use crate::local::{Client, Local};
use crate::{Failure, Outcome, Reply, options};

/// A watch. Freeing its last handle closes it.
#[derive(Clone)]
pub struct Watch {
    handle: Arc<Local<Handle>>,
    start: Checkpoint,
}

struct Handle {
    state: Arc<Mutex<State>>,
    is_closed: watch::Sender<bool>,
}

struct State {
    /// The failure that ended the watch, once there is one.
    batches: Result<BoxStream<'static, Result<ChangeBatch, WatchError>>, Failure>,
    /// The last batch, and the number of batches so far.
    last: Option<Arc<ChangeBatch>>,
    count: u64,
}

impl Watch {
    /// Parses the options, and passes them, the client and the range to `open`. Returns [`Reply::Watch`].
    pub(crate) async fn open<C, O, F>(handle: Client<C>, range: KeyRange, options: String, open: O) -> Outcome
    where
        C: Clone,
        O: FnOnce(C, KeyRange, WatchOptions) -> F,
        F: Future<Output = Result<client::Watch, WatchError>>,
    {
        let (range, options) = options::watch(range, &options)?;
        let watch = open(handle.get()?, range, options).await?;
        // The client may have been closed just before it knew of this watch.
        handle.get()?;
        Ok(Reply::Watch(Watch::of(watch.checkpoint(), watch.boxed())))
    }

    fn of(start: Checkpoint, batches: BoxStream<'static, Result<ChangeBatch, WatchError>>) -> Watch {
        let state = State {
            batches: Ok(batches),
            last: None,
            count: 0,
        };
        let handle = Local::new(Ok(Handle {
            state: Arc::new(Mutex::new(state)),
            is_closed: watch::Sender::new(false),
        }));
        Watch { handle, start }
    }

    /// Returns the checkpoint before the first batch.
    pub fn start(&self) -> Checkpoint {
        self.start
    }

    /// Waits for a [`Reply::Batch`], without a deadline.
    ///
    /// A language whose cancellation can discard a finished call passes the number of batches that it has `received`. If it
    /// missed the last one, it gets that one again.
    pub fn next(&self, received: Option<u64>) -> impl Future<Output = Outcome> + Send + use<> {
        let handle = self.handle.get();
        let parts = handle.map(|handle| (handle.state.clone(), handle.is_closed.subscribe()));
        async move {
            let (state, mut is_closed) = parts?;
            let mut state = state.lock().await;
            // The wait also ends when the last handle is dropped.
            let closed = async { drop(is_closed.wait_for(|is_closed| *is_closed).await) };
            let next = tokio::select! {
                biased;
                () = closed => Err(Failure::watch_closed()),
                next = state.next(received) => next,
            };
            if let Err(failure) = &next {
                state.batches = Err(failure.clone());
            }
            next.map(Reply::Batch)
        }
    }

    /// Ends the watch. Pending and later reads fail with [`crate::Class::Closed`].
    pub fn close(&self) {
        let Ok(handle) = self.handle.get() else { return };
        handle.is_closed.send_replace(true);
        // If a read holds the lock, it ends the stream.
        if let Ok(mut state) = handle.state.try_lock() {
            state.batches = Err(Failure::watch_closed());
        }
    }
}

/// Returns the text from which a watch resumes, or `None` within a snapshot.
pub fn checkpoint_text(checkpoint: Checkpoint) -> Option<String> {
    (checkpoint.ts.0 > 0).then(|| checkpoint.to_string())
}

impl State {
    async fn next(&mut self, received: Option<u64>) -> Result<Arc<ChangeBatch>, Failure> {
        if let Some(last) = self
            .last
            .clone()
            .filter(|_| received.is_some_and(|received| received < self.count))
        {
            return Ok(last);
        }
        self.last = None;
        let batches = self.batches.as_mut().map_err(|failure| failure.clone())?;
        let batch = Arc::new(batches.next().await.ok_or_else(Failure::watch_closed)??);
        self.count += 1;
        Ok(self.last.insert(batch).clone())
    }
}

#[cfg(test)]
mod tests {
    use base::Ts;
    use futures::stream;

    use super::*;
    use crate::Class;

    fn progress(checkpoint: u64) -> Result<ChangeBatch, WatchError> {
        Ok(ChangeBatch {
            changes: Vec::new(),
            checkpoint: Ts(checkpoint).into(),
            snapshot: false,
        })
    }

    fn checkpoint(next: impl Future<Output = Outcome>) -> Result<u64, Class> {
        match crate::wait(next).map_err(|failure| failure.class)? {
            Reply::Batch(batch) => Ok(batch.checkpoint.ts.0),
            _ => panic!("not a batch"),
        }
    }

    #[test]
    fn missed_batch_and_failure_are_repeated() {
        let too_old = WatchError::CheckpointTooOld {
            checkpoint: Ts(2),
            oldest: Ts(3),
        };
        let watch = Watch::of(
            Checkpoint::default(),
            stream::iter([progress(1), progress(2), Err(too_old)]).boxed(),
        );
        let results = [0, 0, 1, 2, 2].map(|received| checkpoint(watch.next(Some(received))));
        assert_eq!(results, [Ok(1), Ok(1), Ok(2), Err(Class::TooOld), Err(Class::TooOld)]);
    }

    #[test]
    fn closing_or_freeing_ends_a_pending_read() {
        for is_freed in [false, true] {
            let watch = Watch::of(Checkpoint::default(), stream::pending().boxed());
            let mut next = Box::pin(watch.next(None));
            assert!(crate::poll_once(&mut next).is_none());
            if is_freed {
                drop(watch);
            } else {
                watch.close();
            }
            assert_eq!(checkpoint(next), Err(Class::Closed));
        }
    }
}
