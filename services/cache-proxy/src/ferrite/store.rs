//! One thread's access to the [`Backend`] of a pool, and the operations on single items that both layouts offer.

use std::cell::OnceCell;
use std::sync::Arc;

use base::ByteSize;
use bytes::Bytes;
use redis_model::pubsub::Hub;
use redis_model::{Command, Handle, Protocol, Reply, Step};
use tokio::task::JoinSet;

use super::backend::Connection;
use super::{Backend, Change, Error, Item, Outcome, raw};

pub struct Store {
    pub backend: Arc<Backend>,
    layout: OnceCell<Layout>,
    /// It is aborted when the store is dropped.
    _answering: JoinSet<()>,
}

/// The client that matches the way in which the pool stores its data.
pub(super) enum Layout {
    Database(Handle, Hub),
    Raw(raw::Store),
}

impl Store {
    /// Creates a store that connects on first use. Call it on the thread that serves its clients.
    pub fn new(backend: Arc<Backend>) -> Store {
        let mut answering = JoinSet::new();
        answering.spawn(backend.pending.answer_for_thread());
        Store {
            backend,
            layout: OnceCell::new(),
            _answering: answering,
        }
    }

    pub(super) async fn layout(&self) -> Result<&Layout, Error> {
        let connection = self.backend.connect().await?;
        Ok(self.layout.get_or_init(|| match connection {
            Connection::Database(database, hub) => Layout::Database(database.handle(), hub.clone()),
            Connection::Raw => Layout::Raw(raw::Store::new(&self.backend)),
        }))
    }

    /// Returns the Unix milliseconds by which items expire.
    pub(super) async fn now_ms(&self) -> Result<u64, Error> {
        match self.layout().await? {
            Layout::Database(handle, _) => Ok(handle.now_ms().await?),
            Layout::Raw(_) => Ok(base::WallTime::now().0),
        }
    }

    pub(super) fn reply_max(&self) -> ByteSize {
        self.backend.settings.reply_max
    }

    /// Returns the live item of each key. Fails if their data exceeds `reply-max`.
    pub(super) async fn read(&self, keys: &[Bytes]) -> Result<Vec<Option<Item>>, Error> {
        match self.layout().await? {
            Layout::Database(handle, _) => Ok(handle.read_items(keys.to_vec()).await?),
            Layout::Raw(raw) => raw.read(keys, self.reply_max()).await,
        }
    }

    /// Writes an item, whatever the key held before.
    pub(super) async fn put(&self, key: &Bytes, item: Item) -> Result<(), Error> {
        match self.layout().await? {
            Layout::Database(handle, _) => Ok(handle
                .update_item(key.clone(), move |_, _| ((), Change::Put(item.clone())))
                .await?),
            Layout::Raw(raw) => raw.put([(key, item)]).await,
        }
    }

    /// Applies `plan` to the live item of a key atomically, and returns its reply. It gets the time in Unix milliseconds.
    pub(super) async fn update(
        &self,
        key: &Bytes,
        plan: impl Fn(Option<&Item>, u64) -> Outcome + Send + Sync + 'static,
    ) -> Result<Vec<u8>, Error> {
        match self.layout().await? {
            Layout::Database(handle, _) => {
                let plan = move |old: Option<&Item>, now| {
                    let Outcome { reply, change } = plan(old, now);
                    (reply, change)
                };
                Ok(handle.update_item(key.clone(), plan).await?)
            }
            Layout::Raw(raw) => raw.update(key, Box::new(move |old, now| Ok(plan(old, now)))).await,
        }
    }

    /// Deletes all items.
    pub(super) async fn clear(&self) -> Result<(), Error> {
        match self.layout().await? {
            Layout::Database(handle, _) => {
                let flush = Command::parse(vec!["flushdb".into()], 0, Protocol::Resp2).expect("FLUSHDB is a command");
                match handle.execute(vec![Step::Command(flush)]).await?.pop() {
                    Some(Reply::Error(text)) => Err(String::from_utf8_lossy(&text).into_owned().into()),
                    _ => Ok(()),
                }
            }
            Layout::Raw(raw) => raw.clear().await,
        }
    }
}
