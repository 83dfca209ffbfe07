//! Removes keys and credentials from the files of a support bundle.
//!
//! Servers never log values. A key can appear in a slow request's `key`, in the error of a job or an administrative request, and
//! in a panic's message. A line that Ferrite's logger did not write is dropped, because its content is unknown.

use serde_json::Value;

const HIDDEN: &str = "<hidden>";
const LEVELS: [&str; 5] = [" ERROR ", " WARN ", " INFO ", " DEBUG ", " TRACE "];

/// A log message, and its field that may contain a key. In a text line, that field and all later ones are removed.
const SENSITIVE: [(&str, &str); 3] = [
    ("slow request", "key"),
    ("job failed", "error"),
    ("administrative request", "response"),
];

/// Redacts and indents a JSON document.
pub fn json(body: &[u8]) -> Vec<u8> {
    let mut value = serde_json::from_slice(body).unwrap_or_else(|_| Value::from("the response is not JSON"));
    net::audit::hide_json_keys(&mut value);
    hide_credentials(&mut value);
    format!("{value:#}\n").into_bytes()
}

/// Redacts a log in text or JSON format. Lines may have a prefix, as in the output of `journalctl`.
pub fn log(content: &[u8]) -> Vec<u8> {
    let content = String::from_utf8_lossy(content);
    let lines = content
        .lines()
        .map(|line| log_line(line).unwrap_or_else(|| HIDDEN.to_owned()));
    lines
        .flat_map(|line| [line, "\n".to_owned()])
        .collect::<String>()
        .into_bytes()
}

fn log_line(line: &str) -> Option<String> {
    if let Some(start) = line.find("{\"timestamp\":") {
        let mut event: Value = serde_json::from_str(&line[start..]).ok()?;
        let fields = event.get_mut("fields")?.as_object_mut()?;
        for (message, field) in SENSITIVE {
            if fields.get("message")? == message && fields.contains_key(field) {
                fields[field] = HIDDEN.into();
            }
        }
        hide_credentials(&mut event);
        return Some(event.to_string());
    }
    // The location of a panic has a line of its own, as does a fatal error.
    let is_known = LEVELS
        .iter()
        .chain(&["panicked at ", "ferrite: "])
        .any(|mark| line.contains(mark));
    if !is_known {
        return None;
    }
    let sensitive = SENSITIVE.iter().filter(|(message, _)| line.contains(message));
    let cut = sensitive.filter_map(|(_, field)| Some(line.find(&format!(" {field}="))? + field.len() + 2));
    Some(match cut.min() {
        Some(cut) => backup::redact_urls(&line[..cut]) + HIDDEN,
        None => backup::redact_urls(line),
    })
}

fn hide_credentials(value: &mut Value) {
    match value {
        Value::String(text) => *text = backup::redact_urls(text),
        Value::Array(items) => items.iter_mut().for_each(hide_credentials),
        Value::Object(fields) => fields.values_mut().for_each(hide_credentials),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_lose_keys_credentials_and_unknown_lines() {
        let lines = r#"RET" key="SECRET"
2026-01-01T00:00:00Z  WARN kv_server::slow_log: slow request rpc="raw_get" took_ms=7 key="a \" SECRET"
Jan 01 db-1 ferrite[7]: 2026-01-01T00:00:00Z  WARN pd_server::jobs: job failed id=3 error="keys from SECRET"
2026-01-01T00:00:00Z  INFO pd_server::jobs: job started subject="s3://id:SECRET@bucket/a?secret-access-key=SECRET"
{"timestamp":"2026","level":"WARN","fields":{"message":"slow request","key":"SECRET","took_ms":8}}
{"timestamp":"2026","level":"WARN","fields":{"message":"slow request","key":"SECRET
thread 'raft-0' panicked at crates/raftstore/src/peer.rs:1:2:
assertion failed: Key(SECRET)
ferrite: sync the Raft log: Input/output error
"#;
        let redacted = String::from_utf8(log(lines.as_bytes())).unwrap();
        assert!(!redacted.contains("SECRET"), "{redacted}");
        for kept in [
            "took_ms=7 key=<hidden>",
            "job failed id=3",
            "bucket/a",
            r#""took_ms":8"#,
            "peer.rs:1:2",
            "Input/output",
        ] {
            assert!(redacted.contains(kept), "{kept} is not in {redacted}");
        }
    }
}
