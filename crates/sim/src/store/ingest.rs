//! Performs a raw put or delete by ingestion, so that the linearizability checker covers it.
//!
//! The leader's store plays the import tool. It stages the pair on each replica and does not check the outcome, so lost messages
//! and restarts leave replicas without the file.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use engine::kv::{self, Context, Reply};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use proto::ferrite_raft::{Ingest, PinRequest};
use proto::import_sstpb::SstMeta;
use raftstore::peer::Event;
use storage::call::{self, Act, Call};
use storage::import::{Error, Importer, Replication};
use storage::runtime;
use tonic::Status;

use super::host::{Action, Host};
use crate::message::Message;
use crate::network::Node;

/// How long the leader waits for a replica. Ingestion fails while one is down, and the client must still make progress.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// A file with one put, or one delete.
#[derive(Clone, Debug)]
pub struct File {
    meta: SstMeta,
    key: Bytes,
    value: Option<Bytes>,
}

pub fn stage(importer: &Importer, file: File) {
    let mut writer = importer.writer(&file.meta).expect("memory has space");
    writer.put_raw(file.key, file.value, 0).expect("the pair is valid");
    writer.finish().expect("memory has space");
}

pub async fn sweep(importer: Arc<Importer>) {
    loop {
        importer.sweep().await.expect("the sweep has no fail points");
        runtime::sleep(SWEEP_INTERVAL).await;
    }
}

pub async fn write(host: &Host, importer: &Importer, call: &Call, key: Bytes, value: Option<Bytes>) -> Result<(), kv::Error> {
    let region = call::snapshot(host, call, call.now).await?.region().clone();
    let meta = SstMeta {
        uuid: host.next_id().to_string().into(),
        region_id: region.id,
        region_epoch: region.region_epoch,
        ..SstMeta::default()
    };
    let file = File { meta, key, value };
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
        Ok(()) => {
            host.act(Action::Count("ingested"));
            Ok(())
        }
        Err(Error::Region { act: Act::Write, source }) => {
            if matches!(source, kv::Error::EpochNotMatch { .. }) {
                host.act(Action::Count("ingest_overtaken_by_epoch"));
            }
            Err(source)
        }
        // The client repeats the write, so the checker verifies that this attempt had no effect.
        Err(Error::Region { .. } | Error::Replica { .. }) => Err(kv::Error::Busy {
            reason: "the ingest command was not proposed",
        }),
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
        self.act(Action::Post(ctx.region, Event::Ingest { ctx, ingest, reply }));
    }
}
