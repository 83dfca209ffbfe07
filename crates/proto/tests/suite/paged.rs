//! Long lists between clients and servers with and without pages.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::executor::block_on;
use http::{HeaderMap, HeaderValue};
use prost::Message;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::ferrite_tenant::tenants_server::{Tenants, TenantsServer};
use proto::ferrite_tenant::{DescribeRequest, DescribeResponse, Grant, Policy};
use proto::keyspacepb::KeyspaceMeta;
use proto::page;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::{Code, Request, Response, Status};

const HEADER: &str = "ferrite-pages";
/// A page, and the item that ends it.
const PAGE_BYTES_MAX: usize = page::BYTES + 1024;

struct Fixed(DescribeResponse);

#[tonic::async_trait]
impl Tenants for Fixed {
    async fn describe(&self, _: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}

/// A connection that edits the headers in both directions.
#[derive(Clone)]
struct Link(TenantsServer, fn(&mut HeaderMap));

impl Service<http::Request<Body>> for Link {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let edit = self.1;
        edit(request.headers_mut());
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            edit(response.headers_mut());
            Ok(response)
        })
    }
}

fn tenants(count: u32) -> DescribeResponse {
    let keyspace = |id| KeyspaceMeta {
        id,
        name: format!("{id:300}"),
        ..KeyspaceMeta::default()
    };
    let grant = |id| Grant {
        name: format!("{id:250}"),
        ..Grant::default()
    };
    DescribeResponse {
        keyspaces: (0..count).map(keyspace).collect(),
        policy: Some(Policy {
            version: 7,
            grants: (0..count).map(grant).collect(),
            ..Policy::default()
        }),
        requires_grants: true,
        ..DescribeResponse::default()
    }
}

fn transfer(sent: &DescribeResponse, bytes_max: usize, edit: fn(&mut HeaderMap)) -> Result<(), Code> {
    let link = Link(TenantsServer::new(Fixed(sent.clone())), edit);
    let mut client = TenantsClient::new(link).max_decoding_message_size(bytes_max);
    let received = block_on(client.describe(DescribeRequest::default())).map_err(|status| status.code())?;
    assert!(received.get_ref() == sent, "the response has changed");
    Ok(())
}

#[test]
fn lists_of_any_length_arrive_in_pages() {
    for count in [0, 1, 2000, 10_000] {
        assert_eq!(transfer(&tenants(count), PAGE_BYTES_MAX, |_| ()), Ok(()), "{count} tenants");
    }
}

#[test]
fn peers_without_pages_exchange_one_message() {
    let (sent, ignore) = (tenants(10_000), |headers: &mut HeaderMap| drop(headers.remove(HEADER)));
    assert_eq!(transfer(&sent, sent.encoded_len(), ignore), Ok(()));
    assert_eq!(transfer(&sent, PAGE_BYTES_MAX, ignore), Err(Code::OutOfRange));
}

#[test]
fn wrong_number_of_pages_is_an_error() {
    let more = |headers: &mut HeaderMap| drop(headers.insert(HEADER, HeaderValue::from(99)));
    let fewer = |headers: &mut HeaderMap| drop(headers.insert(HEADER, HeaderValue::from(1)));
    assert_eq!(transfer(&tenants(2000), PAGE_BYTES_MAX, more), Err(Code::Unavailable));
    assert_eq!(transfer(&tenants(2000), PAGE_BYTES_MAX, fewer), Err(Code::Unavailable));
}
