//! [`Line`]: what requests for timestamps travel by. For messages so small HTTP/2 is most of the work on both sides, so they go in plain frames
//! where the member offers that (RFC 12).

use std::io;
use std::time::Duration;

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
use crate::pd::Link;

/// For a connection and the answer to its preface. Something on the way that knows only HTTP may neither pass it on nor refuse it.
const GREETING_MAX: Duration = Duration::from_millis(600);

type Frames = Framed<Box<dyn Stream>, LengthDelimitedCodec>;

pub(super) enum Line {
    Frames(Frames),
    Grpc {
        requests: mpsc::Sender<TsoRequest>,
        answers: BoxStream<'static, Result<TsoResponse, Status>>,
    },
}

impl Line {
    /// By gRPC unless frames are offered and get through.
    pub async fn open(dialer: &Dialer, link: &Link) -> Line {
        if link.has_tso_frames {
            let greeted = tokio::time::timeout(GREETING_MAX, greet(dialer, &link.url)).await;
            match greeted.unwrap_or_else(|late| Err(late.into())) {
                Ok(frames) => return Line::Frames(frames),
                Err(error) => tracing::debug!(address = link.url, %error, "falling back to gRPC for timestamps"),
            }
        }
        let (requests, outgoing) = mpsc::channel(1);
        let mut client = link.client.clone();
        // Not awaited here: servers in Go send no headers before their first answer.
        let call = async move { Ok(client.tso(ReceiverStream::new(outgoing)).await?.into_inner()) };
        let answers = call.try_flatten_stream().boxed();
        Line::Grpc { requests, answers }
    }

    /// One request and its answer. After an error, or if it is not awaited to its end, the line is of no use any more.
    pub async fn ask(&mut self, request: TsoRequest) -> Result<TsoResponse, Status> {
        let ended = || Status::unavailable("the timestamp stream ended");
        match self {
            Line::Frames(frames) => {
                let broke = |error: io::Error| Status::unavailable(error.to_string());
                frames.send(Bytes::from(request.encode_to_vec())).await.map_err(broke)?;
                let answer = frames.next().await.ok_or_else(ended)?.map_err(broke)?;
                TsoResponse::decode(answer).map_err(|error| Status::data_loss(error.to_string()))
            }
            Line::Grpc { requests, answers } => {
                requests.send(request).await.map_err(|_| ended())?;
                answers.next().await.ok_or_else(ended)?
            }
        }
    }
}

async fn greet(dialer: &Dialer, address: &str) -> io::Result<Frames> {
    let mut stream = net::stream_to_pd(dialer, address).await?;
    stream.write_all(PREFACE).await?;
    stream.flush().await?;
    let mut answer = [0; PREFACE.len()];
    stream.read_exact(&mut answer).await?;
    match answer == *PREFACE {
        true => Ok(LengthDelimitedCodec::builder().max_frame_length(FRAME_MAX).new_framed(stream)),
        false => Err(io::Error::other("the server did not respond as a PD member")),
    }
}
