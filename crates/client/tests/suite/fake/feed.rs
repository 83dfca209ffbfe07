//! A change feed whose events the test writes.

use futures::StreamExt;
use proto::cdcpb::change_data_server::ChangeData;
use proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// The store's end of a stream. Dropping it ends the stream.
pub struct Feed {
    pub store: u64,
    /// The header `features`.
    pub features: Option<String>,
    pub requests: Streaming<ChangeDataRequest>,
    pub events: mpsc::Sender<ChangeDataEvent>,
}

#[derive(Clone)]
pub(super) struct FakeFeeds {
    pub store: u64,
    pub opened: mpsc::Sender<Feed>,
}

#[tonic::async_trait]
impl ChangeData for FakeFeeds {
    async fn event_feed_v2(
        &self,
        request: Request<Streaming<ChangeDataRequest>>,
    ) -> Result<Response<BoxStream<ChangeDataEvent>>, Status> {
        let features = request.metadata().get("features");
        let (events, outgoing) = mpsc::channel(16);
        let feed = Feed {
            store: self.store,
            features: features.map(|features| features.to_str().expect("text").to_owned()),
            requests: request.into_inner(),
            events,
        };
        self.opened
            .send(feed)
            .await
            .map_err(|_| Status::unavailable("the test has ended"))?;
        Ok(Response::new(ReceiverStream::new(outgoing).map(Ok).boxed()))
    }
}
