//! [`Coverage`]: the keys of a backup or a job, as a user names them.

use std::fmt;

use bytes::Bytes;
use client::KeyRange;
use proto::ferrite_backup::{Family, Span};
use storage::ApiVersion;

use crate::span;

/// The mode byte and the keyspace id, which start every key in API v2.
const V2_PREFIX_BYTES: usize = 4;

/// The default is the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub keyspace_id: Option<u32>,
    /// User keys, without a keyspace prefix.
    pub range: KeyRange,
    /// A restore of the whole cluster leaves out some keyspaces.
    pub has_exceptions: bool,
}

impl Coverage {
    /// Describes spans that differ only in their family, or the result of [`span::without_keyspaces`].
    pub fn of(api: ApiVersion, spans: &[Span]) -> Coverage {
        let Some(span) = spans.first() else {
            return Coverage::default();
        };
        if spans[1..].iter().any(|other| other.family == span.family) {
            return Coverage {
                has_exceptions: true,
                ..Coverage::default()
            };
        }
        let [start, end] = span::user_bounds(api, span);
        let Some(&prefix @ [_, a, b, c]) = start.first_chunk::<V2_PREFIX_BYTES>().filter(|_| api == ApiVersion::V2) else {
            return Coverage {
                range: KeyRange { start, end },
                ..Coverage::default()
            };
        };
        let strip = |key: &Bytes| Bytes::copy_from_slice(key.strip_prefix(&prefix).unwrap_or_default());
        Coverage {
            keyspace_id: Some(u32::from_be_bytes([0, a, b, c])),
            range: KeyRange {
                start: strip(&start),
                end: strip(&end),
            },
            has_exceptions: false,
        }
    }

    /// Describes a span that no user has selected. Unless it is within one keyspace, its keys keep their prefix.
    pub fn of_any(api: ApiVersion, span: &Span) -> Coverage {
        let coverage = Coverage::of(api, std::slice::from_ref(span));
        let whole = span::of_client(coverage.keyspace_id, &KeyRange::default(), span.family() == Family::Txn);
        if span::select(span, &[whole]).as_ref() == Some(span) {
            return coverage;
        }
        let [start, end] = span::user_bounds(api, span);
        Coverage {
            range: KeyRange { start, end },
            ..Coverage::default()
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyRange { start, end } = &self.range;
        let (from, to) = (start.escape_ascii(), end.escape_ascii());
        match (start.is_empty(), end.is_empty()) {
            _ if self.has_exceptions => write!(f, "all keys but those of the excepted keyspaces")?,
            (true, true) => write!(f, "all keys")?,
            _ if self.range == KeyRange::prefix(start.clone()) => write!(f, "keys with prefix \"{from}\"")?,
            (false, true) => write!(f, "keys from \"{from}\"")?,
            (true, false) => write!(f, "keys below \"{to}\"")?,
            (false, false) => write!(f, "keys from \"{from}\" to \"{to}\"")?,
        }
        self.keyspace_id.map_or(Ok(()), |id| write!(f, " of keyspace {id}"))
    }
}

#[cfg(test)]
mod tests {
    use client::Keyspace;

    use super::*;
    use crate::Selection;

    #[test]
    fn only_a_span_within_a_keyspace_is_attributed_to_it() {
        for (start, end, text) in [
            (&b"x\0\0\x01a"[..], &b"x\0\0\x02"[..], r#"keys from "a" of keyspace 1"#),
            (b"x\0\0\x01", b"", r#"keys from "x\x00\x00\x01""#),
            (b"t\x80\0\0a", b"t\x80\0\0b", r#"keys with prefix "t\x80\x00\x00a""#),
        ] {
            let span = span::of_client(None, &(start.to_vec()..end.to_vec()).into(), true);
            assert_eq!(Coverage::of_any(ApiVersion::V2, &span).to_string(), text);
        }
    }

    #[test]
    fn spans_are_described_as_they_were_selected() {
        for (range, text) in [
            (KeyRange::default(), "all keys"),
            (KeyRange::prefix("a:"), "keys with prefix \"a:\""),
            (("a".."c").into(), "keys from \"a\" to \"c\""),
            (("a"..).into(), "keys from \"a\""),
        ] {
            for (api, keyspace, suffix) in [
                (ApiVersion::V1, None, ""),
                (ApiVersion::V1Ttl, None, ""),
                (ApiVersion::V2, Some(Keyspace::Id(255)), " of keyspace 255"),
            ] {
                let range = range.clone();
                let spans = Selection { keyspace, range }.spans(api, &[]).unwrap();
                assert_eq!(Coverage::of(api, &spans).to_string(), format!("{text}{suffix}"));
            }
        }
    }
}
