//! [`TsoStream`]: a stream of PD's `Tso` RPC, with one request in flight at a time.

use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{TsoRequest, TsoResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub struct TsoStream {
    requests: mpsc::Sender<TsoRequest>,
    responses: Streaming<TsoResponse>,
}

impl TsoStream {
    /// Sends `request` on the `idle` stream. Opens a new one on `channel` if there is none, or if it has ended meanwhile.
    /// Returns the stream only with its response, so a cancelled call leaves no response for a later one.
    pub async fn request(
        idle: Option<TsoStream>,
        channel: Channel,
        request: TsoRequest,
    ) -> Result<(TsoStream, TsoResponse), Status> {
        if let Some(mut stream) = idle
            && stream.requests.try_send(request.clone()).is_ok()
            && let Ok(Some(response)) = stream.responses.message().await
        {
            return Ok((stream, response));
        }
        let (requests, receiver) = mpsc::channel(1);
        // A server may send its headers only with the first response.
        requests.try_send(request).expect("a new channel has capacity");
        let mut responses = PdClient::new(channel).tso(ReceiverStream::new(receiver)).await?.into_inner();
        let response = responses.message().await?;
        let response = response.ok_or_else(|| Status::unavailable("the timestamp stream ended"))?;
        Ok((TsoStream { requests, responses }, response))
    }
}
