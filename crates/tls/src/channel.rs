//! [`Channel`]: a gRPC channel that leads to a socket, to a simulator's [`Network`], or to a server in this process.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt as _;
use futures::future::{BoxFuture, Either, ErrInto};
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response};
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint};
use tower::{BoxError, Service};

/// Carries calls without HTTP/2. A simulator provides its own as an `Arc<dyn Network>` through [`base::runtime::simulated`].
pub trait Network: Send + Sync {
    /// Passes a gRPC call to the server at `address`, a `host:port`. An error stands for a failed connection.
    fn call(&self, address: &str, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, BoxError>>;
}

/// The result of [`Dialer::channel`](crate::Dialer::channel). Clones share their connection.
#[derive(Clone)]
pub struct Channel(Route);

#[derive(Clone)]
enum Route {
    Socket(transport::Channel),
    Direct {
        network: Arc<dyn Network>,
        address: Arc<str>,
        user_agent: Option<HeaderValue>,
    },
}

impl Channel {
    pub(crate) fn new(endpoint: Endpoint, connect: impl FnOnce(Endpoint) -> transport::Channel) -> Channel {
        let Some(network) = base::runtime::simulated() else {
            return Channel(Route::Socket(connect(endpoint)));
        };
        Channel::direct(network, &endpoint, None)
    }

    pub(crate) fn direct(network: Arc<dyn Network>, endpoint: &Endpoint, user_agent: Option<HeaderValue>) -> Channel {
        let address = endpoint.uri().authority().map_or("", |authority| authority.as_str()).into();
        Channel(Route::Direct {
            network,
            address,
            user_agent,
        })
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Either<ErrInto<ResponseFuture, BoxError>, BoxFuture<'static, Result<Response<Body>, BoxError>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        match &mut self.0 {
            Route::Socket(channel) => channel.poll_ready(context).map_err(BoxError::from),
            Route::Direct { .. } => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match &mut self.0 {
            Route::Socket(channel) => Either::Left(channel.call(request).err_into()),
            Route::Direct {
                network,
                address,
                user_agent,
            } => {
                request
                    .headers_mut()
                    .extend(user_agent.clone().map(|agent| (USER_AGENT, agent)));
                Either::Right(network.call(address, request))
            }
        }
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel")
    }
}
