//! Serves an operation as a request of its own: checks its path, method and content type, and converts its reply to a response.
//! The listener has checked the caller's role.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use net::listen::Pipes;

use crate::body::Upload;
use crate::call::UNCOUNTED_BYTES;
use crate::failure::Failure;
use crate::multiplex;
use crate::operations::{self, DESCRIPTION_NAME, PREFIX, Shared};
use crate::request::{self, Parameters, Parser};
use crate::response::{Event, Format, Reply};

const DESCRIPTION: &str = include_str!("../openapi.yaml");
/// A request with this header gets a token in the same header of its response, which saves the next write a round trip.
const NEXT_TOKEN_HEADER: &str = "ferrite-next-token";
/// After this much silence, a comment shows proxies and callers that the connection of a stream works.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The last header keeps nginx from holding events back.
const STREAM_HEADERS: [(&str, &str); 3] = [
    ("content-type", "text/event-stream"),
    ("cache-control", "no-store"),
    ("x-accel-buffering", "no"),
];

pub async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let name = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    if name == DESCRIPTION_NAME && matches!(head.method, Method::GET | Method::HEAD) {
        return ([(header::CONTENT_TYPE, "application/yaml")], DESCRIPTION).into_response();
    }
    if name == multiplex::NAME {
        let opened = check_head(&head, multiplex::CONTENT_TYPE).and_then(|()| {
            let keyspace = Parameters::parse(head.uri.query().unwrap_or_default())?.keyspace;
            let session = shared.sessions.get(pipes_of(&head), keyspace);
            Ok(multiplex::serve(shared.clone(), session, body))
        });
        return opened.unwrap_or_else(|failure| respond(failure.into_reply(Format::Json)));
    }
    let (mut upload, (name, parser)) = (Upload::new(body, &head.headers), operations::find(name.as_bytes()));
    let (outcome, token) = match run(&shared, &head, &mut upload, parser).await {
        Ok((reply, token)) => (Ok(reply), token),
        Err(failure) => {
            upload.discard();
            (Err(failure), None)
        }
    };
    let mut response = respond(operations::finish(name, Format::Json, outcome));
    if let Some(template) = token {
        let template = template.try_into().expect("a token is ASCII");
        response.headers_mut().insert(NEXT_TOKEN_HEADER, template);
    }
    response
}

async fn run(
    shared: &Shared,
    head: &Parts,
    upload: &mut Upload,
    parser: Result<Parser, Failure>,
) -> Result<(Reply, Option<String>), Failure> {
    let parser = parser?;
    check_head(head, "application/json")?;
    let Parameters { keyspace, timeout } = Parameters::parse(head.uri.query().unwrap_or_default())?;
    let last_id = head
        .headers
        .get("last-event-id")
        .filter(|_| head.uri.path().ends_with("/watch"));
    let resumes_after = last_id.map(|id| request::parse_checkpoint(id.to_str().unwrap_or_default()));
    let resumes_after = resumes_after
        .transpose()
        .map_err(|failure| failure.in_field("Last-Event-ID"))?;
    let session = shared.sessions.get(pipes_of(head), keyspace);
    let (body, memory) = upload.read(&session.shares.bodies, timeout).await?;
    let request = operations::Request {
        session,
        format: Format::Json,
        parser,
        body: body.into(),
        memory,
        timeout,
        needs_token: head.headers.contains_key(NEXT_TOKEN_HEADER),
        is_sent_once: false,
        resumes_after,
    };
    shared.run(request).await
}

fn pipes_of(head: &Parts) -> Pipes {
    Pipes::of(&head.extensions).expect("a listener serves these routes")
}

fn respond(reply: Reply) -> Response {
    let (status, body) = match reply {
        Reply::Whole(status, body) => (status, body),
        Reply::Stream(events) => return (STREAM_HEADERS, server_sent(events)).into_response(),
    };
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(header::ALLOW, HeaderValue::from_static("POST"));
    }
    response
}

fn server_sent(events: BoxStream<'static, Event>) -> Body {
    let pieces = stream::unfold(events, |mut events| async {
        let pieces = match tokio::time::timeout(KEEP_ALIVE, events.next()).await {
            Ok(event) => pieces_of(event?),
            Err(_) => vec![Bytes::from_static(b":\n\n")],
        };
        Some((stream::iter(pieces), events))
    });
    Body::from_stream(pieces.flatten().map(Ok::<Bytes, Infallible>))
}

/// The ID follows the data, so that a script never stores the ID of data that was cut short.
fn pieces_of(event: Event) -> Vec<Bytes> {
    let (name, id, line) = match event {
        Event::Changes(id, line) => ("changes", id, line),
        Event::Page(line) => ("page", None, line),
        Event::Error(line) => ("error", None, line),
    };
    let is_small = line.len() <= UNCOUNTED_BYTES;
    let end = id.map_or_else(|| "\n".to_owned(), |id| format!("id: {id}\n\n"));
    let pieces = vec![format!("event: {name}\ndata: ").into(), line, end.into()];
    if is_small { vec![pieces.concat().into()] } else { pieces }
}

/// A web page cannot send these content types to another site without that site's consent.
fn check_head(head: &Parts, content_type: &str) -> Result<(), Failure> {
    if head.method != Method::POST {
        let message = "every operation is a POST with a JSON body, as `curl --json` sends it";
        return Err(Failure::invalid(message).with_status(StatusCode::METHOD_NOT_ALLOWED));
    }
    let text = |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let media_type = text(header::CONTENT_TYPE).and_then(|value| value.split(';').next());
    let failure = if !media_type.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(content_type)) {
        let advice = if content_type.ends_with("json") {
            ", as `curl --json` sends it"
        } else {
            ""
        };
        Failure::invalid(format!("expected {content_type}{advice}")).in_field("Content-Type")
    } else if text(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        Failure::invalid("send the body without compression").in_field("Content-Encoding")
    } else {
        return Ok(());
    };
    Err(failure.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_has_exactly_the_operations() {
        let described = DESCRIPTION
            .lines()
            .filter_map(|line| line.strip_prefix("  /")?.strip_suffix(':'));
        assert_eq!(Vec::from_iter(described), request::PARSERS.map(|(name, _)| name));
    }
}
