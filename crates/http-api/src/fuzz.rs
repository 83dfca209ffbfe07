//! The fuzz target for the parsing and validation of requests. It panics if it finds a bug.

use bytes::Bytes;
use client::CommitToken;
use net::limits::KEY_BYTES_MAX;
use serde_json::Value;

use crate::failure::Failure;
use crate::request::{self, Operation, Parameters};
use crate::response::Format;

/// An error repeats no value, and only the start of each name in the path of its field. JSON can escape a byte as six.
const BODY_ERROR_BYTES_MAX: usize = 4 << 10;

/// Parses a request, and returns true if it is valid. Its first line is `OPERATION?QUERY`, and the rest is its body
/// in JSON. The body is also parsed as MessagePack.
pub fn request(data: &[u8]) -> bool {
    let (line, body) = data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(data.len()));
    let (line, body) = (String::from_utf8_lossy(line), body.get(1..).unwrap_or_default());
    let (name, query) = line.split_once('?').unwrap_or((&line, ""));
    let Some((_, parser)) = request::PARSERS.iter().find(|(known, _)| *known == name) else {
        return false;
    };
    let parameters = Parameters::parse(query).map_err(checked_error);
    assert!(parameters.iter().all(|parameters| !parameters.timeout.is_zero()));
    let body = &Bytes::copy_from_slice(body);
    if let Ok(operation) = request::parse(body, Format::MessagePack, *parser).map_err(checked_error) {
        check_operation(&operation);
    }
    match request::parse(body, Format::Json, *parser).map_err(checked_error) {
        Ok(operation) => {
            let json = serde_json::from_slice(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body));
            assert!(matches!(json, Ok(Value::Object(_))), "accepted a body that is no JSON object");
            check_operation(&operation);
            parameters.is_ok()
        }
        Err(encoded) => {
            assert!(encoded.len() <= BODY_ERROR_BYTES_MAX, "an error repeats its input");
            false
        }
    }
}

/// Returns the body of an error, which must blame a field of the request.
fn checked_error(failure: Failure) -> Vec<u8> {
    let encoded = failure.encode(Format::Json);
    let json: Value = serde_json::from_slice(&encoded).expect("an error is JSON");
    let error = &json["error"];
    assert!(matches!(error["code"].as_str(), Some("invalid" | "too_large")), "{json}");
    assert!(error["field"].is_string() && error["retryable"] == false, "{json}");
    encoded
}

fn check_operation(operation: &Operation) {
    let check_key = |key: &Bytes| assert!(key.len() <= KEY_BYTES_MAX);
    let check_token = |token: &CommitToken| assert_eq!(token.to_string().parse().ok().as_ref(), Some(token));
    match operation {
        Operation::Get { key, .. } | Operation::AwaitLock { key, .. } => check_key(key),
        Operation::BatchGet { keys, .. } => keys.iter().for_each(check_key),
        Operation::Scan(scan) => assert!((1..=request::LIMIT_MAX).contains(&scan.options.limit)),
        Operation::Write(write) => write.token.iter().for_each(check_token),
        Operation::Outcome(token) => check_token(token),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_seeds_are_valid_and_their_corruptions_do_not_panic() {
        let seeds = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/http_api_request")).expect("exists");
        let seeds = Vec::from_iter(seeds.map(|file| fs::read(file.expect("lists").path()).expect("reads")));
        assert!(!seeds.is_empty());
        for seed in seeds {
            assert!(request(&seed), "{}", seed.escape_ascii());
            for (at, byte) in (0..seed.len()).flat_map(|at| b"\"\\[{-9\xff".map(|byte| (at, byte))) {
                request(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
            }
        }
    }
}
