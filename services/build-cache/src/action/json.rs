//! Finds the digests in an action result that is encoded as JSON, as moon stores them over HTTP.

use blob_store::Key;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::proto::reapi::Digest;

/// Returns all digests in protobuf's JSON mapping, at any depth. Returns nothing for invalid JSON.
pub(super) fn find_digests(text: &[u8]) -> Vec<Digest> {
    let mut found = Vec::new();
    let mut json = serde_json::Deserializer::from_slice(text);
    let read = DigestCollector(&mut found).deserialize(&mut json);
    match read.and_then(|_| json.end()) {
        Ok(()) => found,
        Err(_) => Vec::new(),
    }
}

/// Collects the digests in a JSON value without building it, because a parsed value is many times larger than its text. Yields
/// the value if it is a string.
struct DigestCollector<'a>(&'a mut Vec<Digest>);

impl<'de> DeserializeSeed<'de> for DigestCollector<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<Option<String>, D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for DigestCollector<'_> {
    type Value = Option<String>;

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_str<E>(self, text: &str) -> Result<Option<String>, E> {
        Ok(Some(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Option<String>, A::Error> {
        while values.next_element_seed(DigestCollector(self.0))?.is_some() {}
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Option<String>, A::Error> {
        let (mut hash, mut size) = (None, None);
        while let Some(name) = fields.next_key::<String>()? {
            let text = fields.next_value_seed(DigestCollector(self.0))?;
            match &*name {
                "hash" => hash = text.filter(|hash| Key::from_hex(hash).is_some()),
                "sizeBytes" => size = text.and_then(|size| size.parse().ok()),
                _ => {}
            }
        }
        let digest = hash.zip(size).map(|(hash, size_bytes)| Digest { hash, size_bytes });
        self.0.extend(digest);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_digests_at_any_depth() {
        let (hash, other) = ("ab".repeat(32), "cd".repeat(32));
        let digest = |hash: &str, size: &str| format!(r#"{{"hash":"{hash}","sizeBytes":{size}}}"#);
        let named = [digest(&hash, r#""1""#), digest(&other, r#""2""#)];
        let others = [
            digest("ab", r#""3""#),
            digest(&hash, "4"),
            r#"[null,true,-1,1.5,"hash"]"#.to_owned(),
        ];
        let text = format!(r#"{{"a":[[{}],{}],"b":{{"c":{}}}}}"#, named[0], others.join(","), named[1]);
        let sizes = |text: &str| -> Vec<i64> { find_digests(text.as_bytes()).iter().map(|digest| digest.size_bytes).collect() };
        assert_eq!(sizes(&text), [1, 2]);
        assert!(
            sizes(&text[1..]).is_empty() && sizes(&format!("{text}}}")).is_empty(),
            "no JSON"
        );
    }
}
