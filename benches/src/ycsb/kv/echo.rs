//! A bare tonic server for the same messages. It shows the minimum cost of the protocol on this machine.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use bytes::Bytes;
use proto::kvrpcpb::{RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse};
use proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use proto::tikvpb::batch_commands_response::{Response as BatchResponse, response::Cmd as ResponseCmd};
use proto::tikvpb::tikv_server::{Tikv, TikvServer};
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::transport::server::{Router, Server};
use tonic::{Request, Response, Status, Streaming};

#[derive(clap::Args)]
pub struct Args {
    #[arg(long)]
    addr: SocketAddr,
    /// The size of the value that every get returns.
    #[arg(long)]
    value_bytes: usize,
}

pub fn serve(args: &Args) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let served = router(args.value_bytes).serve(args.addr);
    runtime.block_on(served).context("serve the echo")
}

/// Builds a server that returns a value of this size for every get.
pub fn router(value_bytes: usize) -> Router {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    Server::builder()
        .tcp_nodelay(true)
        .add_service(TikvServer::new(Echo { value }))
}

struct Echo {
    value: Bytes,
}

impl Echo {
    fn get(&self) -> RawGetResponse {
        RawGetResponse {
            value: self.value.clone(),
            ..RawGetResponse::default()
        }
    }
}

#[tonic::async_trait]
impl Tikv for Echo {
    async fn raw_get(&self, _: Request<RawGetRequest>) -> Result<Response<RawGetResponse>, Status> {
        Ok(Response::new(self.get()))
    }

    async fn raw_put(&self, _: Request<RawPutRequest>) -> Result<Response<RawPutResponse>, Status> {
        Ok(Response::new(RawPutResponse::default()))
    }

    async fn batch_commands(
        &self,
        request: Request<Streaming<BatchCommandsRequest>>,
    ) -> Result<Response<BoxStream<BatchCommandsResponse>>, Status> {
        let get = self.get();
        let respond = move |command: &Option<RequestCmd>| match command {
            Some(RequestCmd::RawGet(_)) => Some(ResponseCmd::RawGet(get.clone())),
            Some(RequestCmd::RawPut(_)) => Some(ResponseCmd::RawPut(RawPutResponse::default())),
            _ => None,
        };
        let batches = request.into_inner().map(move |batch| {
            let batch = batch?;
            let responses = batch
                .requests
                .iter()
                .map(|request| BatchResponse {
                    cmd: respond(&request.cmd),
                })
                .collect();
            Ok(BatchCommandsResponse {
                responses,
                request_ids: batch.request_ids,
                ..BatchCommandsResponse::default()
            })
        });
        Ok(Response::new(Box::pin(batches)))
    }
}
