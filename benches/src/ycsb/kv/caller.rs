//! One client of a system under test.
//!
//! The same code and the same number of connections drive every system, so that the clients use the same share of the CPU.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use proto::errorpb;
use proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use proto::kvrpcpb::{Context, RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse};
use proto::tikvpb::batch_commands_request::{Request as BatchRequest, request::Cmd as RequestCmd};
use proto::tikvpb::batch_commands_response::{Response as BatchResponse, response::Cmd as ResponseCmd};
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::unary::Unary;
use super::workload::Op;
use crate::route::connect;

/// How requests are sent to a store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum Form {
    Unary,
    /// Many requests on one `BatchCommands` stream per connection.
    Batch,
}

impl Form {
    pub fn name(self) -> &'static str {
        match self {
            Form::Unary => "unary",
            Form::Batch => "batch",
        }
    }
}

pub enum Caller {
    Unary { client: Unary, context: Context },
    Batch { batcher: Arc<Batcher>, context: Context },
    Etcd { client: Unary },
}

impl Caller {
    /// Performs one operation. A get fails if its key does not exist.
    pub async fn call(&mut self, op: Op, key: Bytes, value: &Bytes) -> Result<()> {
        match self {
            Caller::Unary { client, context } => match op {
                Op::Put => {
                    let response: RawPutResponse = client.call("/tikvpb.Tikv/RawPut", &put(context, key, value)).await?;
                    check(response.region_error.as_deref(), &response.error, false)
                }
                Op::Get => {
                    let response: RawGetResponse = client.call("/tikvpb.Tikv/RawGet", &get(context, key)).await?;
                    check(response.region_error.as_deref(), &response.error, response.not_found)
                }
            },
            Caller::Batch { batcher, context } => {
                let command = match op {
                    Op::Put => RequestCmd::RawPut(put(context, key, value)),
                    Op::Get => RequestCmd::RawGet(get(context, key)),
                };
                match batcher.call(command).await?.cmd.context("a response without a command")? {
                    ResponseCmd::RawPut(response) => check(response.region_error.as_deref(), &response.error, false),
                    ResponseCmd::RawGet(response) => check(response.region_error.as_deref(), &response.error, response.not_found),
                    other => bail!("a response of another kind: {other:?}"),
                }
            }
            Caller::Etcd { client } => match op {
                Op::Put => {
                    let request = PutRequest {
                        key,
                        value: value.clone(),
                        ..PutRequest::default()
                    };
                    client.call::<PutResponse>("/etcdserverpb.KV/Put", &request).await?;
                    Ok(())
                }
                Op::Get => {
                    let request = RangeRequest {
                        key,
                        ..RangeRequest::default()
                    };
                    let response: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await?;
                    ensure!(response.count == 1, "key not found");
                    Ok(())
                }
            },
        }
    }
}

fn put(context: &Context, key: Bytes, value: &Bytes) -> RawPutRequest {
    RawPutRequest {
        context: Some(context.clone().into()),
        key,
        value: value.clone(),
        ..RawPutRequest::default()
    }
}

fn get(context: &Context, key: Bytes) -> RawGetRequest {
    RawGetRequest {
        context: Some(context.clone().into()),
        key,
        ..RawGetRequest::default()
    }
}

fn check(region_error: Option<&errorpb::Error>, error: &str, not_found: bool) -> Result<()> {
    if let Some(error) = region_error {
        return Err(anyhow!(RegionError(Box::new(error.clone()))));
    }
    ensure!(error.is_empty(), "{error}");
    ensure!(!not_found, "key not found");
    Ok(())
}

/// A region error, which is kept whole so that the caller can follow its leader hint.
#[derive(Debug)]
pub struct RegionError(pub Box<errorpb::Error>);

impl std::fmt::Display for RegionError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "region error: {}", self.0.message)
    }
}

impl std::error::Error for RegionError {}

/// Several connections to one store, shared evenly by any number of clients.
pub struct Connections {
    unaries: Vec<Unary>,
    batchers: Vec<Arc<Batcher>>,
}

impl Connections {
    pub async fn open(address: &str, count: usize) -> Result<Self> {
        let (mut unaries, mut batchers) = (Vec::new(), Vec::new());
        for _ in 0..count {
            unaries.push(Unary::connect(address).await?);
            batchers.push(Batcher::open(connect(address).await?).await?);
        }
        Ok(Self { unaries, batchers })
    }

    pub fn callers(&self, count: usize, form: Form, context: &Context) -> Vec<Caller> {
        let caller = |n: usize| match form {
            Form::Unary => Caller::Unary {
                client: self.unaries[n % self.unaries.len()].clone(),
                context: context.clone(),
            },
            Form::Batch => Caller::Batch {
                batcher: self.batchers[n % self.batchers.len()].clone(),
                context: context.clone(),
            },
        };
        (0..count).map(caller).collect()
    }
}

/// One `BatchCommands` stream. Requests that queue while a message is being sent form the next batch.
pub struct Batcher {
    requests: mpsc::Sender<(RequestCmd, oneshot::Sender<BatchResponse>)>,
}

type Waiting = Mutex<HashMap<u64, oneshot::Sender<BatchResponse>>>;

/// The number of queued requests per stream, above which callers block.
const QUEUE: usize = 1024;
/// The largest batch that TiKV's Go client sends.
const BATCH: usize = 128;

impl Batcher {
    async fn open(channel: Channel) -> Result<Arc<Self>> {
        let (requests, queue) = mpsc::channel(QUEUE);
        let (batches, outgoing) = mpsc::channel(4);
        let waiting = Arc::new(Waiting::default());
        tokio::spawn(send_batches(queue, batches, waiting.clone()));
        // Some servers send their headers only with the first response, so do not wait for them here.
        tokio::spawn(async move {
            let mut client = TikvClient::new(channel);
            if let Ok(responses) = client.batch_commands(ReceiverStream::new(outgoing)).await {
                receive_responses(responses.into_inner(), waiting).await;
            }
        });
        Ok(Arc::new(Self { requests }))
    }

    async fn call(&self, command: RequestCmd) -> Result<BatchResponse> {
        let (response, receiver) = oneshot::channel();
        self.requests
            .send((command, response))
            .await
            .map_err(|_| anyhow!("the stream is closed"))?;
        receiver.await.context("the stream ended before the response")
    }
}

async fn send_batches(
    mut queue: mpsc::Receiver<(RequestCmd, oneshot::Sender<BatchResponse>)>,
    batches: mpsc::Sender<BatchCommandsRequest>,
    waiting: Arc<Waiting>,
) {
    let mut next_id = 0;
    let mut ready = Vec::with_capacity(BATCH);
    while queue.recv_many(&mut ready, BATCH).await > 0 {
        let mut batch = BatchCommandsRequest::default();
        {
            let mut waiting = waiting.lock().expect("no holder panics");
            for (command, response) in ready.drain(..) {
                next_id += 1;
                waiting.insert(next_id, response);
                batch.requests.push(BatchRequest { cmd: Some(command) });
                batch.request_ids.push(next_id);
            }
        }
        if batches.send(batch).await.is_err() {
            return;
        }
    }
}

async fn receive_responses(mut responses: Streaming<BatchCommandsResponse>, waiting: Arc<Waiting>) {
    while let Ok(Some(batch)) = responses.message().await {
        let mut waiting = waiting.lock().expect("no holder panics");
        for (response, id) in batch.responses.into_iter().zip(batch.request_ids) {
            // The caller may have timed out.
            if let Some(caller) = waiting.remove(&id) {
                let _ = caller.send(response);
            }
        }
    }
    // Dropping the senders fails the remaining calls.
    waiting.lock().expect("no holder panics").clear();
}
