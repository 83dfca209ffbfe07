//! Performs writes by ingestion.
//!
//! The leader's store plays the import tool. It stages the file on each replica and does not check the outcome, so lost messages
//! and restarts leave replicas without the file.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use engine::kv::{self, Context, Reply};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use proto::ferrite_raft::{Ingest, PinRequest};
use proto::import_sstpb::SstMeta;
use raftstore::peer::Event;
use storage::call::{self, Call, OpKind};
use storage::import::{Error, Importer, Replication};
use tonic::Status;
use txn::command::{Assertion, Op, Prewrite};

use super::host::{Action, Host};
use crate::message::Message;
use crate::network::Node;

/// How long the leader waits for a replica. Ingestion fails while one is down, and the client must still make progress.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub struct File {
    meta: SstMeta,
    content: Content,
}

/// The pairs of a file, in key order.
#[derive(Clone, Debug)]
pub enum Content {
    Raw(Vec<RawPair>),
    /// The versions of one key go from new to old.
    Txn(Vec<Version>),
}

#[derive(Clone, Debug)]
pub struct RawPair {
    pub key: Bytes,
    /// `None` is a delete.
    pub value: Option<Bytes>,
    /// In seconds. Zero means none.
    pub ttl: u64,
}

#[derive(Clone, Debug)]
pub struct Version {
    pub key: Bytes,
    /// `None` is a delete.
    pub value: Option<Bytes>,
    /// Both the start and the commit timestamp.
    pub ts: Ts,
}

impl Content {
    /// One raw put or delete.
    pub fn pair(key: Bytes, value: Option<Bytes>) -> Content {
        Content::Raw(vec![RawPair { key, value, ttl: 0 }])
    }
}

/// A summary for the trace.
impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Content::Raw(pairs) => write!(f, "{} pairs from {:?}", pairs.len(), pairs.first().map(|pair| &pair.key)),
            Content::Txn(versions) => {
                let first = versions.first().map(|version| (&version.key, version.ts));
                write!(f, "{} versions from {first:?}", versions.len())
            }
        }
    }
}

pub fn stage(importer: &Importer, file: File) {
    let mut writer = importer.writer(&file.meta).expect("memory has space");
    let written = match file.content {
        Content::Raw(pairs) => pairs
            .into_iter()
            .try_for_each(|pair| writer.put_raw(pair.key, pair.value, pair.ttl)),
        Content::Txn(versions) => versions
            .iter()
            .try_for_each(|Version { key, value, ts }| writer.put_txn(key, value.as_deref(), *ts, *ts)),
    };
    written.expect("the pairs are valid");
    writer.finish().expect("memory has space");
}

pub async fn sweep(importer: Arc<Importer>) {
    loop {
        match importer.sweep().await {
            Err(Error::Engine(error)) if error.is_transient() => {}
            swept => swept.expect("the sweep has no fail points"),
        }
        runtime::sleep(SWEEP_INTERVAL).await;
    }
}

pub async fn write(host: &Host, importer: &Importer, call: &Call, content: Content) -> Result<(), kv::Error> {
    if matches!(&content, Content::Txn(versions) if versions.is_empty()) {
        return Ok(());
    }
    ingest(host, importer, call, content, false).await.map(drop)
}

/// Commits a one-phase prewrite of plain puts and deletes as an import. Returns `None` if it must run as a prewrite instead.
pub async fn import(host: &Host, importer: &Importer, call: &Call, prewrite: &Prewrite) -> Option<Result<Ts, kv::Error>> {
    if !prewrite.one_phase || prewrite.is_pessimistic() || prewrite.reads.is_some() || prewrite.mutations.is_empty() {
        return None;
    }
    let mut versions = Vec::new();
    for mutation in &prewrite.mutations {
        let is_plain = mutation.ttl == Default::default() && mutation.assertion == Assertion::None && !mutation.read_ts.is_some();
        let value = match &mutation.op {
            Op::Put(value) if is_plain => Some(value.clone()),
            Op::Delete if is_plain => None,
            _ => return None,
        };
        let (key, ts) = (mutation.key.user().expect("clients encode their keys"), prewrite.start_ts);
        versions.push(Version { key, value, ts });
    }
    versions.sort_by(|a, b| a.key.cmp(&b.key));
    match ingest(host, importer, call, Content::Txn(versions), true).await {
        Err(kv::Error::Busy { .. }) => None,
        Ok(commit_ts) => {
            host.enqueue(Action::Count("imported"));
            Some(Ok(commit_ts))
        }
        Err(error) => Some(Err(error)),
    }
}

async fn ingest(host: &Host, importer: &Importer, call: &Call, content: Content, is_import: bool) -> Result<Ts, kv::Error> {
    let region = call::snapshot(host, call, call.now).await?.region().clone();
    let meta = SstMeta {
        uuid: host.next_id().to_string().into(),
        region_id: region.id,
        region_epoch: region.region_epoch,
        ferrite_is_import: is_import,
        ..SstMeta::default()
    };
    let file = File { meta, content };
    stage(importer, file.clone());
    let others = region.peers.iter().filter(|peer| peer.store_id != host.id().0);
    join_all(others.map(|peer| {
        let (id, file) = (host.next_id(), Box::new(file.clone()));
        host.ask(
            Node::Store(peer.store_id),
            id,
            Message::Stage { id, file },
            runtime::now() + REPLICA_TIMEOUT,
        )
    }))
    .await;
    match importer.ingest(call, &[file.meta]).await {
        Ok(commit_ts) => {
            host.enqueue(Action::Count("ingested"));
            Ok(commit_ts)
        }
        Err(Error::Region {
            act: OpKind::Write,
            source,
        }) => {
            if matches!(source, kv::Error::EpochNotMatch { .. }) {
                host.enqueue(Action::Count("ingest_overtaken_by_epoch"));
            }
            Err(source)
        }
        // The client repeats the write, so the checker verifies that this attempt had no effect.
        Err(Error::Region { .. } | Error::Replica { .. } | Error::Txn(storage::txn::Error::Txn(txn::Error::Region { .. }))) => {
            Err(kv::Error::Busy {
                reason: "the ingest command was not proposed",
            })
        }
        // The prewrite that follows finds the same obstacle, if it concerns its keys.
        Err(Error::InUse | Error::Txn(_)) if is_import => Err(kv::Error::Busy {
            reason: "the import was not proposed",
        }),
        Err(Error::Engine(error)) if error.is_transient() => Err(kv::Error::DiskFull { store: host.id().0 }),
        Err(other) => panic!("a valid ingestion failed: {}", base::log::chain(&other)),
    }
}

impl Replication for Host {
    fn pin(&self, request: PinRequest, deadline: MonoTime) -> BoxFuture<'_, Result<(), Status>> {
        let (id, store) = (self.next_id(), Node::Store(request.store_id));
        let deadline = deadline.min(runtime::now() + REPLICA_TIMEOUT);
        Box::pin(
            self.ask(store, id, Message::Pin { id, request }, deadline)
                .map(|response| match response {
                    Some(Message::FileDone { ok: true, .. }) => Ok(()),
                    _ => Err(Status::aborted("the replica failed or did not respond")),
                }),
        )
    }

    fn propose(&self, ctx: &Context, ingest: Ingest, reply: Reply<()>) {
        let (ctx, reply) = (ctx.clone(), self.defer(reply));
        self.enqueue(Action::Post(ctx.region, Event::Ingest { ctx, ingest, reply }));
    }
}
