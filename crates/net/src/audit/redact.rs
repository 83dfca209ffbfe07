//! Describes request and response bodies without the keys and values in them.

use prost::Message;
use proto::pdpb::{PutStoreRequest, PutStoreResponse};
use serde_json::Value;

/// The length of the prefix of a gRPC message: a compression flag and a length.
const GRPC_PREFIX: usize = 5;
/// What precedes the `bytes` fields that hold a name or the scope of a grant, instead of a user's key or value.
const SHOWN: [&str; 2] = ["service_id: ", "Prefix("];

/// Describes a whole body, or returns `None` if only its size may be logged.
pub(crate) type Describe = fn(&[u8]) -> Option<String>;

/// Describes a gRPC body of one uncompressed message. Every `bytes` field is hidden, and strings are kept.
pub(crate) fn message<M: Message + Default + std::fmt::Debug>(body: &[u8]) -> Option<String> {
    Some(hide_bytes(&format!("{:?}", decode::<M>(body)?)))
}

/// Describes a store's registration in a few words, because every start logs one.
pub(crate) fn registration(body: &[u8]) -> Option<String> {
    let store = decode::<PutStoreRequest>(body)?.store?;
    let labels = Vec::from_iter(store.labels.iter().map(|label| format!("{}={}", label.key, label.value)));
    let mut text = format!("store {} at {}", store.id, store.address);
    for (name, address) in [("peers", &store.peer_address), ("status", &store.status_address)] {
        if !address.is_empty() && *address != store.address {
            text += &format!(", {name} at {address}");
        }
    }
    text += &format!(", labels {}", labels.join(","));
    // The quotes and escapes keep a label from forging a field or a line.
    Some(format!("{text:?}"))
}

/// Describes the response to a registration or a bootstrap. Both have the same fields.
pub(crate) fn admission(body: &[u8]) -> Option<String> {
    Some(match decode::<PutStoreResponse>(body)?.header?.error {
        Some(error) => format!("{}: {}", error.r#type().as_str_name(), error.message),
        None => "accepted".to_owned(),
    })
}

fn decode<M: Message + Default>(body: &[u8]) -> Option<M> {
    let (prefix, encoded) = body.split_at_checked(GRPC_PREFIX)?;
    M::decode(encoded).ok().filter(|_| prefix[0] == 0)
}

/// Describes a JSON body.
pub(super) fn json(body: &[u8]) -> Option<String> {
    let mut value = serde_json::from_slice(body).ok()?;
    hide_json_keys(&mut value);
    Some(value.to_string())
}

/// For bodies that are streams, or whose strings may hold values or credentials.
pub(crate) fn opaque(_body: &[u8]) -> Option<String> {
    None
}

/// Cuts the key off a path such as `/pd/api/v1/region/key/KEY`.
pub(crate) fn without_key(path: &str) -> &str {
    path.find("/key/").map_or(path, |at| &path[..at + "/key/".len()])
}

/// Hides the strings in fields such as `start_key`, `keys` and `split-keys`. A field named `key` is the name of a label.
pub fn hide_json_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(hide_json_keys),
        Value::Object(fields) => {
            for (name, value) in fields {
                let name = name.to_ascii_lowercase();
                if name != "key" && (name.ends_with("key") || name.ends_with("keys")) {
                    hide_strings(value);
                } else {
                    hide_json_keys(value);
                }
            }
        }
        _ => {}
    }
}

fn hide_strings(value: &mut Value) {
    match value {
        Value::String(text) if !text.is_empty() => "<hidden>".clone_into(text),
        Value::Array(items) => items.iter_mut().for_each(hide_strings),
        Value::Object(fields) => fields.values_mut().for_each(hide_strings),
        _ => {}
    }
}

/// Replaces the non-empty byte string literals in `Debug` output.
fn hide_bytes(mut debug: &str) -> String {
    let mut shown = String::new();
    while let Some(start) = debug.find('"') {
        let (before, rest) = debug.split_at(start);
        let (literal, after) = rest.split_at(literal_length(rest));
        match before.strip_suffix('b') {
            Some(before) if literal != "\"\"" && !SHOWN.iter().any(|shown| before.ends_with(shown)) => {
                shown.extend([before, "<hidden>"])
            }
            _ => shown.extend([before, literal]),
        }
        debug = after;
    }
    shown + debug
}

/// Returns the length of the quoted literal at the start of `text`, including its quotes.
fn literal_length(text: &str) -> usize {
    let mut bytes = text.bytes().enumerate().skip(1);
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}
