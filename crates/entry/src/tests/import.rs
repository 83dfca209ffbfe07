//! Tests that the calls for one file share an upload.

use std::sync::atomic::Ordering;

use futures::TryStreamExt as _;
use futures::channel::mpsc;
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::import_sst_server::ImportSst;
use proto::import_sstpb::write_request::Chunk;
use proto::import_sstpb::{DownloadRequest, DownloadResponse, SstMeta, WriteBatch, WriteRequest, WriteResponse};
use tokio::task::JoinHandle;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Echo, LOCAL, OTHER, REGION, REMOTE, Rig};

/// The download of this file fails on one store.
const MISSING: &str = "missing";

/// A `Write` stream whose batches have only a number.
struct Writer {
    requests: mpsc::UnboundedSender<WriteRequest>,
    response: JoinHandle<Result<Response<WriteResponse>, Status>>,
}

#[tonic::async_trait]
impl ImportSst for Echo {
    async fn write(&self, request: Request<Streaming<WriteRequest>>) -> Result<Response<WriteResponse>, Status> {
        let (mut requests, mut content) = (request.into_inner(), String::new());
        while let Some(request) = requests.try_next().await? {
            if let Some(Chunk::Batch(batch)) = request.chunk {
                content += &batch.commit_ts.to_string();
                self.batches.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.staged.lock().push((self.id, content));
        let metas = vec![meta()];
        Ok(Response::new(WriteResponse { error: None, metas }))
    }

    async fn download(&self, request: Request<DownloadRequest>) -> Result<Response<DownloadResponse>, Status> {
        let name = request.into_inner().name;
        let error = (name == MISSING && self.id == OTHER).then(Default::default);
        self.staged.lock().push((self.id, name));
        Ok(Response::new(DownloadResponse {
            error,
            ..Default::default()
        }))
    }
}

impl Writer {
    fn open(rig: &Rig) -> Writer {
        let (mut client, (requests, outgoing)) = (ImportSstClient::new(rig.channel()), mpsc::unbounded::<WriteRequest>());
        let response = tokio::spawn(async move { client.write(outgoing).await });
        let writer = Writer { requests, response };
        writer.send_chunk(Chunk::Meta(meta()));
        writer
    }

    fn send(&self, commit_ts: u64) {
        let pairs = Vec::new();
        self.send_chunk(Chunk::Batch(WriteBatch { commit_ts, pairs }));
    }

    fn send_chunk(&self, chunk: Chunk) {
        let (chunk, context) = (Some(chunk), None);
        self.requests.unbounded_send(WriteRequest { chunk, context }).unwrap();
    }

    async fn close(self) -> Result<Vec<SstMeta>, Code> {
        self.requests.close_channel();
        let response = self.response.await.unwrap().map_err(|status| status.code())?;
        Ok(response.into_inner().metas)
    }
}

fn meta() -> SstMeta {
    SstMeta {
        uuid: "uuid".into(),
        region_id: REGION,
        ..Default::default()
    }
}

/// Checks that each replica has staged exactly this file since the last check.
#[track_caller]
fn assert_staged_once(rig: &Rig, content: &str) {
    let mut staged = std::mem::take(&mut *rig.echo.staged.lock());
    staged.sort();
    assert_eq!(staged, [LOCAL, REMOTE, OTHER].map(|store| (store, content.to_owned())));
}

#[tokio::test]
async fn the_streams_for_one_file_reach_each_replica_once() {
    let rig = Rig::start().await;
    let early = Writer::open(&rig);
    early.send(1);
    while rig.echo.batches.load(Ordering::Relaxed) < 3 {
        tokio::task::yield_now().await;
    }
    // The stream that began the upload is not the first to end, and another begins only afterwards.
    let overtaking = Writer::open(&rig);
    overtaking.send(1);
    overtaking.send(2);
    assert_eq!(overtaking.close().await, Ok(vec![meta()]));
    early.send(2);
    assert_eq!(early.close().await, Ok(vec![meta()]));
    let different = Writer::open(&rig);
    different.send(1);
    different.send(3);
    assert_eq!(different.close().await, Err(Code::Aborted));
    assert_staged_once(&rig, "12");
}

#[tokio::test]
async fn streams_that_differ_are_never_mixed() {
    let rig = Rig::start().await;
    let first = Writer::open(&rig);
    first.send(1);
    while rig.echo.batches.load(Ordering::Relaxed) < 3 {
        tokio::task::yield_now().await;
    }
    let second = Writer::open(&rig);
    second.send(2);
    second.send(3);
    assert_eq!(second.close().await, Err(Code::Aborted));
    assert_eq!(first.close().await, Err(Code::Aborted));
    assert_eq!(rig.echo.batches.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_download_is_repeated_only_after_a_failure_or_a_call_for_every_replica() {
    let rig = Rig::start().await;
    for (name, calls) in [("file", 3), ("file", 1), (MISSING, 1), (MISSING, 1)] {
        for _ in 0..calls {
            let request = DownloadRequest {
                sst: Some(meta()),
                name: name.to_owned(),
                ..Default::default()
            };
            let response = ImportSstClient::new(rig.channel()).download(request).await.unwrap();
            assert_eq!(response.into_inner().error.is_some(), name == MISSING);
        }
        assert_staged_once(&rig, name);
    }
}
