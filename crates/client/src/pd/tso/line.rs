//! The transport for timestamp requests. HTTP/2 dominates the cost of such small messages on both sides, so they use plain
//! length-delimited frames if the member supports that (RFC 12).

use std::io;
use std::time::Duration;

use base::runtime;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{SinkExt as _, StreamExt as _, TryFutureExt as _};
use prost::Message as _;
use proto::pdpb::{TsoRequest, TsoResponse};
use proto::tso_frames::{FRAME_MAX, PREFACE};
use tls::{Dialer, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tonic::Status;

use crate::net;
use crate::pd::connection::Link;

/// The timeout for connecting and exchanging the preface. An HTTP proxy may neither forward nor reject the preface.
const GREETING_MAX: Duration = Duration::from_millis(600);

type Frames = Framed<Box<dyn Stream>, LengthDelimitedCodec>;

pub(super) enum TsoTransport {
    Frames(Frames),
    Grpc {
        requests: mpsc::Sender<TsoRequest>,
        responses: BoxStream<'static, Result<TsoResponse, Status>>,
    },
}

impl TsoTransport {
    /// Opens a framed connection if the member offers one and it works, and a gRPC stream otherwise. Members relay only gRPC.
    pub async fn open(dialer: &Dialer, link: &Link) -> TsoTransport {
        if link.has_tso_frames && !link.path.is_relayed() {
            let greeted = runtime::timeout(GREETING_MAX, greet(dialer, &link.url)).await;
            match greeted.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(frames) => return TsoTransport::Frames(frames),
                Err(error) => tracing::debug!(address = link.url, %error, "falling back to gRPC for timestamps"),
            }
        }
        let (requests, outgoing) = mpsc::channel(1);
        let mut client = link.client.clone();
        // Do not await the call here, because Go servers send no headers before their first response.
        let call = async move { Ok(client.tso(ReceiverStream::new(outgoing)).await?.into_inner()) };
        let responses = call.try_flatten_stream().boxed();
        TsoTransport::Grpc { requests, responses }
    }

    /// Sends a request and returns its response. The transport is unusable after an error or a cancellation.
    pub async fn ask(&mut self, request: TsoRequest) -> Result<TsoResponse, Status> {
        let ended = || Status::unavailable("the timestamp stream ended");
        match self {
            TsoTransport::Frames(frames) => {
                let broke = |error: io::Error| Status::unavailable(error.to_string());
                frames.send(Bytes::from(request.encode_to_vec())).await.map_err(broke)?;
                let response = frames.next().await.ok_or_else(ended)?.map_err(broke)?;
                TsoResponse::decode(response).map_err(|error| Status::data_loss(error.to_string()))
            }
            TsoTransport::Grpc { requests, responses } => {
                requests.send(request).await.map_err(|_| ended())?;
                responses.next().await.ok_or_else(ended)?
            }
        }
    }
}

async fn greet(dialer: &Dialer, address: &str) -> io::Result<Frames> {
    let mut stream = net::stream_to_pd(dialer, address).await?;
    stream.write_all(PREFACE).await?;
    stream.flush().await?;
    let mut response = [0; PREFACE.len()];
    stream.read_exact(&mut response).await?;
    if response == *PREFACE {
        Ok(LengthDelimitedCodec::builder().max_frame_length(FRAME_MAX).new_framed(stream))
    } else {
        Err(io::Error::other("the server did not respond as a PD member"))
    }
}
