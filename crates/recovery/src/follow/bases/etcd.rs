//! Writes a [`Record`] to the log of a whole cluster whenever the clients' etcd keys have changed.
//!
//! A restore to a time takes the latest record between its base and that time, or else the keys of the base. A change that is
//! undone at once gets a record too, because a base may have seen it.

use std::time::Duration;

use backup::Result;
use backup::directory::Directory;
use backup::log::etcd::Record;
use backup::log::stated;
use base::level::gates;
use base::{MonoTime, runtime};
use futures::{StreamExt, stream};
use prost::Message;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use proto::ferrite_backup::EtcdKeys;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;

use super::RETRY_PAUSE;
use crate::follow::Notice;
use crate::follow::session::Session;
use crate::metadata::etcd::{self, State, UNBOUNDED};
use crate::owner::Owner;

/// Each record delays the next one by this long, or for as long as its size takes at [`BYTES_PER_SECOND`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const BYTES_PER_SECOND: u64 = 64 << 10;
/// The pauses that are saved up, so that a few changes in a row are recorded at once.
const BURST: Duration = Duration::from_secs(30);
/// A member of PD that is cut off reports no change, so a watch ends after this long.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
const TRIM_INTERVAL: Duration = Duration::from_secs(3600);

struct Writer<'a> {
    session: &'a Session<'a>,
    /// The keys of the latest record, if no change has been seen since.
    recorded: Option<EtcdKeys>,
    next_write: MonoTime,
    next_trim: MonoTime,
}

impl Session<'_> {
    /// Never returns. A failure does not stop the log of the other keys.
    pub(super) async fn record_etcd_keys(&self) -> std::convert::Infallible {
        let mut writer = Writer {
            session: self,
            recorded: None,
            next_write: MonoTime::default(),
            next_trim: runtime::now(),
        };
        let mut is_first = true;
        loop {
            match writer.step(is_first).await {
                Ok(()) => is_first = false,
                Err(error) => {
                    (self.follower.notify)(Notice::retrying(&error));
                    runtime::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

impl Writer<'_> {
    /// Records the current keys, and returns when they may have changed.
    async fn step(&mut self, is_first: bool) -> Result<()> {
        let (cluster, parent) = (self.session.follower.cluster, &self.session.destination.parent);
        runtime::sleep(self.next_write.since(runtime::now() + BURST)).await;
        let (directory, state) = (Record::directory(parent)?, etcd::read_state(cluster).await?);
        // The log of a cluster that has never had such keys needs no record.
        let is_unused = is_first && state.keys.pairs.is_empty() && Record::list(&directory).await?.is_empty();
        if !is_unused && self.recorded.as_ref() != Some(&state.keys) {
            let owner = Owner::open(cluster, parent).await?;
            owner.confirm().await?;
            let (record, changed_until) = (Record::new(owner.branch(), state.ts), &self.session.changed_until);
            directory.create_message(&record.name, &state.keys).await?;
            // Like a write, it must not depend on an idle segment.
            changed_until.set(changed_until.get().max(state.ts));
            if cluster.pd().cluster_level().await?.has(gates::LOG_REACH) {
                parent
                    .join(stated::DIRECTORY)?
                    .create_message(&record.statement(), &())
                    .await?;
            }
            let pause = Duration::from_secs(state.keys.encoded_len() as u64 / BYTES_PER_SECOND);
            self.next_write = self.next_write.max(runtime::now()) + pause.max(PAUSE_MIN);
            self.maybe_trim(&directory).await?;
        }
        let changed = runtime::timeout(WATCH_TIMEOUT, self.wait_for_change(&state)).await;
        self.recorded = match changed {
            Ok(changed) => (!changed?).then_some(state.keys),
            Err(_) => Some(state.keys),
        };
        Ok(())
    }

    /// Returns false if the watch has ended without a change.
    async fn wait_for_change(&self, state: &State) -> Result<bool> {
        let create = WatchCreateRequest {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            start_revision: state.revision + 1,
            ..WatchCreateRequest::default()
        };
        let watch = async |channel| {
            let request_union = Some(RequestUnion::CreateRequest(create.clone()));
            let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
            let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
            client.watch(requests).await
        };
        let is_change = |event: &Event| {
            event.kv.as_ref().is_some_and(|pair| {
                let is_known = state.keys.pairs.binary_search_by(|known| known.key.cmp(&pair.key)).is_ok();
                is_known || (event.r#type() == EventType::Put && etcd::is_backed_up(pair))
            })
        };
        let mut responses = self.session.follower.cluster.call_pd(watch).await?;
        while let Ok(Some(response)) = responses.message().await
            && !response.canceled
        {
            if response.events.iter().any(is_change) {
                return Ok(true);
            }
        }
        runtime::sleep(PAUSE_MIN).await;
        Ok(false)
    }

    /// Deletes the records from before the first segment, which no base precedes.
    async fn maybe_trim(&mut self, directory: &Directory) -> Result<()> {
        if runtime::now() < self.next_trim {
            return Ok(());
        }
        self.next_trim = runtime::now() + TRIM_INTERVAL;
        let start = self.session.destination.open().await?.start_of_etcd_keys();
        let mut records = Record::list(directory).await?;
        records.retain(|record| record.ts < start);
        let statements = self.session.destination.parent.join(stated::DIRECTORY)?;
        for record in records {
            statements.discard(&record.statement()).await;
            directory.discard(&record.name).await;
        }
        Ok(())
    }
}
