//! Checks a request's path, method and content type, and runs its operation. The listener has checked the caller's role.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use net::listen::Pipes;
use tokio::sync::watch::Receiver;
use tokio_util::sync::CancellationToken;

use crate::body::Upload;
use crate::call::{Call, by_size};
use crate::failure::{Code, Failure};
use crate::request::{self, Operation, Parameters};
use crate::sessions::Sessions;
use crate::{holds, metrics, reads, tokens, turns, watch, writes};

const PREFIX: &str = "/kv/v1/";
const DESCRIPTION_NAME: &str = "openapi.yaml";
const DESCRIPTION: &str = include_str!("../openapi.yaml");

/// What all requests of an entry port share.
pub struct Shared {
    pub sessions: Arc<Sessions>,
    pub is_cut_off: Receiver<bool>,
    pub stop: CancellationToken,
}

pub async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let name = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    if name == DESCRIPTION_NAME && matches!(head.method, Method::GET | Method::HEAD) {
        return ([(header::CONTENT_TYPE, "application/yaml")], DESCRIPTION).into_response();
    }
    let mut upload = Upload::new(body, &head.headers);
    let (name, outcome) = match request::PARSERS.iter().find(|(known, _)| *known == name) {
        Some(&(name, parser)) => (name, run(&shared, &head, &mut upload, parser).await),
        None => {
            let message = format!("no such operation: GET {PREFIX}{DESCRIPTION_NAME} lists them");
            ("unknown", Err(Failure::new(Code::NotFound, message)))
        }
    };
    let response = outcome.unwrap_or_else(|failure| {
        upload.discard();
        failure.into_response()
    });
    metrics::REQUESTS.with_label_values(&[name, response.status().as_str()]).inc();
    response
}

async fn run(shared: &Shared, head: &Parts, upload: &mut Upload, parser: request::Parser) -> Result<Response, Failure> {
    check_head(head)?;
    let Parameters { keyspace, timeout } = Parameters::parse(head.uri.query().unwrap_or_default())?;
    let pipes = Pipes::of(&head.extensions).expect("a listener serves these routes");
    let session = shared.sessions.get(pipes, keyspace);
    let (body, memory) = upload.read(&session.shares.bodies, timeout).await?;
    let operation = by_size(body.len(), move || request::parse(&body, parser)).await??;
    if *shared.is_cut_off.borrow() {
        return Err(Failure::new(
            Code::Unavailable,
            "this entry node is cut off from its cluster: use another one",
        ));
    }
    let call = Call::begin(session, timeout, memory).await?;
    let next_token_for = head.headers.contains_key(tokens::NEXT_HEADER).then(|| call.session.clone());
    let mut response = dispatch(shared, head, call, operation).await?;
    if let Some(session) = next_token_for {
        Box::pin(tokens::add_next(&session, &mut response)).await;
    }
    Ok(response)
}

/// The rare paths are boxed, because a future is as large as its largest branch.
async fn dispatch(shared: &Shared, head: &Parts, call: Call, operation: Operation) -> Result<Response, Failure> {
    match operation {
        Operation::Timestamp => reads::timestamp(&call).await,
        Operation::StaleSnapshot(keys) => Box::pin(reads::stale_snapshot(&call, keys)).await,
        Operation::Get { key, moment } => reads::get(&call, key, moment).await,
        Operation::BatchGet { keys, moment } => Box::pin(reads::batch_get(&call, keys, moment)).await,
        Operation::Scan(scan) => Box::pin(reads::scan(&call, scan)).await,
        Operation::Write(write) => writes::write(call, write).await,
        Operation::Token(key) => Box::pin(tokens::issue(&call, key)).await,
        Operation::Outcome(token) => Box::pin(tokens::outcome(&call, token)).await,
        Operation::Turn { key, ticket, term } => Box::pin(turns::request(&call, key, ticket, term)).await,
        Operation::EndTurn { key, ticket } => Box::pin(turns::end(&call, key, ticket)).await,
        Operation::Hold { keys, term } => Box::pin(holds::begin(call, keys, term)).await,
        Operation::Watch(range, mut options) => {
            if let Some(id) = head.headers.get("last-event-id") {
                let after = request::parse_checkpoint(id.to_str().unwrap_or_default());
                options.after = Some(after.map_err(|failure| failure.in_field("Last-Event-ID"))?);
                options.snapshot = false;
            }
            Box::pin(watch::start(call, range, options, shared.stop.clone())).await
        }
    }
}

/// A web page cannot send this content type to another site without that site's consent.
fn check_head(head: &Parts) -> Result<(), Failure> {
    if head.method != Method::POST {
        let message = "every operation is a POST with a JSON body, as `curl --json` sends it";
        return Err(Failure::invalid(message).with_status(StatusCode::METHOD_NOT_ALLOWED));
    }
    let text = |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let media_type = text(header::CONTENT_TYPE).and_then(|value| value.split(';').next());
    let failure = if !media_type.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        Failure::invalid("expected application/json, as `curl --json` sends it").in_field("Content-Type")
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
