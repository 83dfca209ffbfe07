//! JSON Lines: one object per record.

use std::borrow::Cow;

use anyhow::{Context, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Fields, Record};
use crate::kind::Kind;
use crate::text::Form;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parsed<'a> {
    #[serde(borrow, alias = "Key", alias = "KEY")]
    key: Option<&'a RawValue>,
    #[serde(borrow, alias = "Value", alias = "VALUE")]
    value: Option<&'a RawValue>,
    #[serde(borrow, alias = "Ttl", alias = "TTL")]
    ttl: Option<&'a RawValue>,
    #[serde(alias = "Encoding", alias = "ENCODING")]
    encoding: Option<String>,
    #[serde(borrow)]
    expires_at: Option<&'a RawValue>,
    kind: Option<String>,
}

#[derive(Serialize)]
struct Printed<'a> {
    key: Cow<'a, str>,
    value: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    kind: &'static str,
}

pub(super) fn parse(line: &str) -> anyhow::Result<Fields> {
    // Concatenated files can have a byte-order mark on any line.
    let line = line.trim_start_matches('\u{feff}').trim_end();
    ensure!(
        !line.trim_start().starts_with('['),
        "expected one JSON object per line: convert an array with `jq -c '.[]'`"
    );
    let parsed: Parsed = serde_json::from_str(line).map_err(|error| {
        let cause = error.to_string().replace(" at line 1 column ", " at column ");
        anyhow!("expected one JSON object per line, with `key` and `value`: {cause}")
    })?;
    let key = parsed.key.context("`key` is missing or null")?;
    Ok(Fields {
        key: text(key)?,
        is_array: key.get().starts_with('['),
        expires_at: parsed.expires_at.map(text).transpose()?.unwrap_or_default(),
        kind: parsed.kind.unwrap_or_default(),
        value: text(parsed.value.context("`value` is missing or null")?)?,
        ttl: parsed.ttl.map(text).transpose()?.unwrap_or_default(),
        encoding: parsed.encoding.unwrap_or_default(),
    })
}

/// Returns the content of a string, and any other JSON exactly as it is written, so that `1.10` does not become `1.1`.
fn text(json: &RawValue) -> anyhow::Result<String> {
    match json.get() {
        string if string.starts_with('"') => {
            serde_json::from_str(string).map_err(|_| anyhow!("a string contains an unpaired UTF-16 surrogate"))
        }
        other => Ok(other.to_owned()),
    }
}

pub(super) fn print(record: &Record, expires_at: Option<String>, kind: Kind, hex: bool, out: &mut String) {
    let pair = [&record.key[..], &record.value[..]];
    let ([key, value], encoding) = match pair.map(str::from_utf8) {
        _ if hex => (pair.map(|bytes| Form::Hex.print(bytes).into()), Some("hex")),
        [Ok(key), Ok(value)] => ([key.into(), value.into()], key.is_empty().then_some("text")),
        _ => (pair.map(|bytes| BASE64_STANDARD.encode(bytes).into()), Some("base64")),
    };
    let printed = Printed {
        key,
        value,
        expires_at,
        encoding,
        kind: kind.name(),
    };
    out.push_str(&serde_json::to_string(&printed).expect("strings and integers serialize"));
    out.push('\n');
}
