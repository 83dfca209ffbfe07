//! Compares our gRPC server with tonic's, for valid and invalid requests and for every way to split them into frames.

use std::collections::BTreeMap;
use std::future::{Ready, ready};

use bytes::{BufMut, Bytes};
use futures::executor::block_on;
use futures::stream;
use http::{HeaderMap, HeaderName, HeaderValue, Request as HttpRequest, Response as HttpResponse};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use proto::coprocessor;
use proto::kvrpcpb::{RawGetRequest, RawGetResponse};
use proto::tikvpb::tikv_server::{Tikv, TikvServer};
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, EncodeBody};
use tonic::codegen::{BoxStream, Service};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Request, Response, Status};
use tonic_prost::{ProstCodec, ProstEncoder};

const REQUEST_BYTES_MAX: usize = 100;
const RESPONSE_BYTES_MAX: usize = 200;

/// Returns the key, repeated as often as the metadata `times` says. The key `error` returns an error.
fn answer(request: Request<RawGetRequest>) -> Result<Response<RawGetResponse>, Status> {
    let times = request
        .metadata()
        .get("times")
        .and_then(|times| times.to_str().ok()?.parse().ok());
    let key = request.into_inner().key;
    if key == "error" {
        let mut metadata = MetadataMap::new();
        metadata.insert("hint", MetadataValue::from_static("elsewhere"));
        let details = Bytes::from_static(b"\x00details");
        return Err(Status::with_details_and_metadata(
            Code::NotFound,
            "100% sure: no\nkey ä",
            details,
            metadata,
        ));
    }
    let value = key.repeat(times.unwrap_or(1)).into();
    let mut response = Response::new(RawGetResponse {
        value,
        ..Default::default()
    });
    response.metadata_mut().insert("hint", MetadataValue::from_static("here"));
    response.metadata_mut().insert("grpc-status", MetadataValue::from_static("5"));
    Ok(response)
}

struct Ours;

#[tonic::async_trait]
impl Tikv for Ours {
    async fn coprocessor_stream(
        &self,
        request: Request<coprocessor::Request>,
    ) -> Result<Response<BoxStream<coprocessor::Response>>, Status> {
        Ok(Response::new(responses(request.into_inner().data)))
    }

    async fn raw_get(&self, request: Request<RawGetRequest>) -> Result<Response<RawGetResponse>, Status> {
        answer(request)
    }
}

struct Theirs;

impl UnaryService<RawGetRequest> for Theirs {
    type Response = RawGetResponse;
    type Future = Ready<Result<Response<RawGetResponse>, Status>>;

    fn call(&mut self, request: Request<RawGetRequest>) -> Self::Future {
        ready(answer(request))
    }
}

/// What a client sends.
#[derive(Clone, Default)]
struct Sent {
    headers: Vec<(&'static str, &'static str)>,
    data: Vec<Bytes>,
    trailers: Option<(&'static str, &'static str)>,
}

impl Sent {
    fn frames(data: impl IntoIterator<Item = Vec<u8>>) -> Sent {
        Sent {
            data: data.into_iter().map(Bytes::from).collect(),
            ..Default::default()
        }
    }

    fn request(&self) -> HttpRequest<Body> {
        let map = |(name, value): &(&'static str, &'static str)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let data = self.data.iter().cloned().map(Frame::data);
        let trailers = self
            .trailers
            .iter()
            .map(|entry| Frame::trailers(HeaderMap::from_iter([map(entry)])));
        let frames: Vec<Result<Frame<Bytes>, Status>> = data.chain(trailers).map(Ok).collect();
        let mut request = HttpRequest::new(Body::new(StreamBody::new(stream::iter(frames))));
        *request.uri_mut() = "/tikvpb.Tikv/RawGet".parse().expect("a path");
        request.headers_mut().extend(self.headers.iter().map(map));
        request
    }
}

/// What the client receives.
#[derive(Debug, PartialEq)]
struct Received {
    headers: BTreeMap<String, String>,
    data: Vec<u8>,
    trailers: Option<BTreeMap<String, String>>,
}

impl Received {
    async fn all(response: HttpResponse<Body>) -> Received {
        assert_eq!(response.status(), 200);
        let text = |headers: &HeaderMap| -> BTreeMap<String, String> {
            let entries = headers.iter();
            entries
                .map(|(name, value)| (name.to_string(), format!("{value:?}")))
                .collect()
        };
        let headers = text(response.headers());
        let body = response.into_body().collect().await.expect("a body has no errors");
        let trailers = body.trailers().map(text);
        let data = body.to_bytes().to_vec();
        Received { headers, data, trailers }
    }

    /// Returns the gRPC headers and trailers, except the message text.
    fn outcome(mut self) -> BTreeMap<String, String> {
        self.headers.extend(self.trailers.unwrap_or_default());
        self.headers
            .retain(|name, _| name.starts_with("grpc-") && name != "grpc-message");
        self.headers
    }
}

fn ours(sent: &Sent) -> Received {
    let mut server = TikvServer::new(Ours)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX);
    let Ok(response) = block_on(server.call(sent.request()));
    block_on(Received::all(response))
}

fn theirs(sent: &Sent) -> Received {
    let codec = ProstCodec::<RawGetResponse, RawGetRequest>::default();
    let mut server = Grpc::new(codec)
        .accept_compressed(CompressionEncoding::Gzip)
        .apply_max_message_size_config(Some(REQUEST_BYTES_MAX), Some(RESPONSE_BYTES_MAX));
    block_on(async { Received::all(server.unary(Theirs, sent.request()).await).await })
}

fn framed(flag: u8, announced: usize, message: &[u8]) -> Vec<u8> {
    let mut framed = vec![flag];
    framed.put_u32(announced as u32);
    framed.put_slice(message);
    framed
}

/// The gzip compression of `get_request("greeting")` without its prefix.
const GREETING: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\xff\x13\xe2H/JM-\xc9\xccK\x07\0y\xe0\xc8X\x0a\0\0\0";
/// The gzip compression of one more zero than a request may have.
const ZEROS: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\xffc`\xa0\x03\0\0\xe5L*\xa9e\0\0\0";

/// Marks `message` as compressed with `encoding`.
fn compressed(encoding: &'static str, message: &[u8]) -> Sent {
    Sent {
        headers: vec![("grpc-encoding", encoding)],
        ..Sent::frames([framed(1, message.len(), message)])
    }
}

fn get_request(key: &'static str) -> Vec<u8> {
    let key = key.into();
    let message = RawGetRequest {
        key,
        ..Default::default()
    }
    .encode_to_vec();
    framed(0, message.len(), &message)
}

#[test]
fn responses_match_tonic() {
    let plain = Sent::frames([get_request("greeting")]);
    let received = ours(&plain);
    let answer = RawGetResponse {
        value: "greeting".into(),
        ..Default::default()
    }
    .encode_to_vec();
    assert_eq!(received.data, framed(0, answer.len(), &answer));

    let [headers, trailers] = [("times", "3"); 2];
    let cases = [
        ("plain", plain.clone()),
        ("empty", Sent::frames([framed(0, 0, b"")])),
        ("an error of the method", Sent::frames([get_request("error")])),
        (
            "metadata",
            Sent {
                headers: vec![headers, ("grpc-encoding", "identity")],
                ..plain.clone()
            },
        ),
        (
            "metadata behind the message",
            Sent {
                trailers: Some(trailers),
                ..plain.clone()
            },
        ),
        ("compressed", compressed("gzip", GREETING)),
    ];
    for (case, sent) in cases {
        assert_eq!(ours(&sent), theirs(&sent), "{case}");
    }
    assert_eq!(ours(&compressed("gzip", GREETING)), received);
}

/// Returns 500 messages of each size. Size zero is an error.
fn responses(sizes: Bytes) -> BoxStream<coprocessor::Response> {
    let response = |size: u8| match size {
        0 => Err(Status::aborted("an error")),
        _ => Ok(coprocessor::Response {
            data: vec![size; size.into()].into(),
            ..Default::default()
        }),
    };
    Box::pin(stream::iter(
        sizes
            .into_iter()
            .flat_map(move |size| vec![response(size); if size == 0 { 1 } else { 500 }]),
    ))
}

#[test]
fn streaming_responses_match_tonic() {
    let ours = |sizes: &'static [u8]| {
        let message = coprocessor::Request {
            data: sizes.into(),
            ..Default::default()
        };
        let mut request = Sent::frames([framed(0, message.encoded_len(), &message.encode_to_vec())]).request();
        *request.uri_mut() = "/tikvpb.Tikv/CoprocessorStream".parse().unwrap();
        let Ok(response) = block_on(
            TikvServer::new(Ours)
                .max_encoding_message_size(RESPONSE_BYTES_MAX)
                .call(request),
        );
        block_on(Received::all(response))
    };
    for sizes in [&[][..], &[0], &[1, 0], &[1, 150, 2]] {
        let body = EncodeBody::new_server(
            ProstEncoder::default(),
            responses(sizes.into()),
            None,
            Default::default(),
            None,
        );
        let (ours, theirs) = (ours(sizes), block_on(Received::all(HttpResponse::new(Body::new(body)))));
        assert_eq!((ours.data, ours.trailers), (theirs.data, theirs.trailers));
    }
    let too_long = ours(&[1, 255, 1]);
    assert_eq!(too_long.data, ours(&[1]).data);
    assert_eq!(too_long.outcome()["grpc-status"], format!(r#""{}""#, Code::OutOfRange as i32));
}

#[test]
fn a_message_may_be_cut_anywhere() {
    let whole = get_request("greeting");
    let received = ours(&Sent::frames([whole.clone()]));
    for first in 0..=whole.len() {
        for second in first..=whole.len() {
            let parts = [&whole[..first], &whole[first..second], &whole[second..]];
            let cut = Sent::frames(parts.map(<[u8]>::to_vec));
            assert_eq!(ours(&cut), received, "cut at {first} and {second}");
        }
    }
}

#[test]
fn error_codes_match_tonic() {
    let whole = get_request("greeting");
    let long = |length: usize| framed(0, length, &vec![0; length]);
    let repeated = |times| Sent {
        headers: vec![("times", times)],
        ..Sent::frames([whole.clone()])
    };
    let cases = [
        ("nothing", Code::Internal, Sent::default()),
        (
            "trailers alone",
            Code::Internal,
            Sent {
                trailers: Some(("a", "b")),
                ..Default::default()
            },
        ),
        ("half a prefix", Code::Internal, Sent::frames([whole[..3].to_vec()])),
        ("half a message", Code::Internal, Sent::frames([whole[..9].to_vec()])),
        (
            "trailers within a message",
            Code::Internal,
            Sent {
                trailers: Some(("a", "b")),
                ..Sent::frames([whole[..9].to_vec()])
            },
        ),
        (
            "half a second message",
            Code::Internal,
            Sent::frames([whole.clone(), whole[..9].to_vec()]),
        ),
        (
            "a second message",
            Code::Internal,
            Sent::frames([whole.clone(), whole.clone()]),
        ),
        ("two in a frame", Code::Internal, Sent::frames([whole.repeat(2)])),
        ("no protobuf", Code::Internal, Sent::frames([framed(0, 2, b"\xff\xff")])),
        ("an unknown flag", Code::Internal, Sent::frames([framed(2, 3, b"abc")])),
        (
            "compressed, it does not say how",
            Code::Internal,
            Sent::frames([framed(1, 3, b"abc")]),
        ),
        ("compressed in another way", Code::Unimplemented, compressed("zstd", b"abc")),
        ("compressed, damaged", Code::Internal, compressed("gzip", b"abc")),
        ("too long once inflated", Code::ResourceExhausted, compressed("gzip", ZEROS)),
        ("too long", Code::OutOfRange, Sent::frames([long(REQUEST_BYTES_MAX + 1)])),
        (
            "too long, and not there",
            Code::OutOfRange,
            Sent::frames([framed(0, usize::MAX, b"")]),
        ),
        ("an answer too long", Code::OutOfRange, repeated("100")),
        ("an answer that fits", Code::Ok, repeated("20")),
    ];
    for (case, code, sent) in cases {
        let (ours, theirs) = (ours(&sent).outcome(), theirs(&sent).outcome());
        assert_eq!(ours["grpc-status"], format!("{:?}", (code as i32).to_string()), "{case}");
        assert_eq!(ours, theirs, "{case}");
    }
}

#[test]
fn unknown_rpcs_are_unimplemented() {
    for path in ["/tikvpb.Tikv/RawPut", "/tikvpb.Tikv/NoSuch"] {
        let mut request = Sent::frames([get_request("greeting")]).request();
        *request.uri_mut() = path.parse().expect("a path");
        let Ok(response) = block_on(TikvServer::new(Ours).call(request));
        assert_eq!(response.headers()["grpc-status"], "12", "{path}");
    }
}
