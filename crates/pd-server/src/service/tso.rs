//! Serves timestamps, for the gRPC stream and for the framed protocol ([`proto::tso_frames`]).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use net::listen::{Connection, Protocol};
use pd::{Handle, Reply, Request};
use prost::Message as _;
use proto::pdpb::{self, ErrorType, ResponseHeader, Timestamp, TsoRequest, TsoResponse};
use proto::tso_frames::{FRAME_MAX, PREFACE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::codec::LengthDelimitedCodec;
use tonic::Status;

use super::rpc::mismatch;
use super::{ask, check_cluster, error};

/// The timeout for the preface, which clients send in one piece.
const PREFACE_MAX: Duration = Duration::from_secs(10);

/// Returns errors as a status, because clients treat every response on the stream as a timestamp.
pub(super) async fn timestamps(handle: &Handle, request: TsoRequest) -> Result<TsoResponse, Status> {
    // The oracle knows whether this member leads. The status comes from the machine, and can lag.
    let cluster = handle.cluster();
    if !cluster.is_some() || request.header.as_ref().is_none_or(|header| header.cluster_id != cluster.0) {
        check_cluster(handle, request.header)?;
    }
    let start = MonoTime::now();
    let asked = ask(handle, Request::Tso { count: request.count }).await;
    pd::metrics::TSO_SECONDS.observe(MonoTime::now().since(start).as_secs_f64());
    match asked.map_err(error::to_status)? {
        Reply::Timestamps { last, count } => Ok(TsoResponse {
            header: header(handle, None),
            count,
            timestamp: Some(timestamp(last)),
        }),
        other => mismatch(other),
    }
}

pub(super) fn timestamp(ts: Ts) -> Timestamp {
    Timestamp {
        physical: ts.physical_ms() as i64,
        logical: ts.logical() as i64,
        suffix_bits: 0,
    }
}

fn header(handle: &Handle, error: Option<pdpb::Error>) -> Option<ResponseHeader> {
    let cluster_id = handle.cluster().0;
    Some(ResponseHeader { cluster_id, error })
}

/// Returns the framed protocol for PD's listener.
pub fn frames(handle: Handle) -> Protocol {
    Protocol {
        first_byte: PREFACE[0],
        role: net::access::Role::Client,
        // A client retries after its connection breaks, so the error can be dropped.
        serve: Arc::new(move |connection| serve(handle.clone(), connection).map(drop).boxed()),
    }
}

/// Serves a connection until the client closes it or a request fails. A wrong preface gets no response.
async fn serve(handle: Handle, mut connection: Connection) -> io::Result<()> {
    let mut preface = [0; PREFACE.len()];
    tokio::time::timeout(PREFACE_MAX, connection.read_exact(&mut preface)).await??;
    if preface != *PREFACE {
        return Ok(());
    }
    connection.write_all(PREFACE).await?;
    connection.flush().await?;
    let mut frames = LengthDelimitedCodec::builder()
        .max_frame_length(FRAME_MAX)
        .new_framed(connection);
    let message = loop {
        let Some(frame) = frames.next().await else { return Ok(()) };
        let request = match frame.and_then(|frame| Ok(TsoRequest::decode(frame)?)) {
            Ok(request) => request,
            Err(error) => break error.to_string(),
        };
        match timestamps(&handle, request).await {
            Ok(answer) => frames.send(Bytes::from(answer.encode_to_vec())).await?,
            Err(status) => break status.message().to_owned(),
        }
    };
    let r#type = ErrorType::Unknown.into();
    let rejection = TsoResponse {
        header: header(&handle, Some(pdpb::Error { r#type, message })),
        ..TsoResponse::default()
    };
    frames.send(Bytes::from(rejection.encode_to_vec())).await
}
