//! Timestamps: for the stream of gRPC, and in plain frames beside it ([`proto::tso_frames`]).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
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

/// Clients send it in one piece.
const PREFACE_MAX: Duration = Duration::from_secs(10);

/// An error is no answer: clients take every one of their stream for a timestamp.
pub(super) async fn timestamps(handle: &Handle, request: TsoRequest) -> Result<TsoResponse, Status> {
    check_cluster(handle, request.header)?;
    let asked = ask(handle, Request::Tso { count: request.count }).await;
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

/// For the listener of the placement driver.
pub fn frames(handle: Handle) -> Protocol {
    Protocol {
        first_byte: PREFACE[0],
        role: net::access::Role::Client,
        // A client whose connection broke asks anew.
        serve: Arc::new(move |connection| serve(handle.clone(), connection).map(drop).boxed()),
    }
}

/// Until the client leaves or is refused. Who speaks something else gets no answer.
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
    let refusal = TsoResponse {
        header: header(&handle, Some(pdpb::Error { r#type, message })),
        ..TsoResponse::default()
    };
    frames.send(Bytes::from(refusal.encode_to_vec())).await
}
