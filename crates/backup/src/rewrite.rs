//! [`Prefixes`]: moves keys to another prefix or keyspace. The order of keys is preserved.

use base::codec;
use bytes::Bytes;
use proto::ferrite_backup::{Family, Rewrite, Span};
use storage::ApiVersion;
use storage::txn::keys::encode_boundary;

use crate::span;

/// A [`Rewrite`] for the user keys of one family.
pub struct Prefixes {
    api: ApiVersion,
    old: Vec<u8>,
    new: Vec<u8>,
}

impl Prefixes {
    pub fn new(rewrite: &Rewrite, api: ApiVersion, family: Family) -> Prefixes {
        let mode: &[u8] = match (api, family) {
            (ApiVersion::V2, Family::Txn) => b"x",
            (ApiVersion::V2, _) => b"r",
            _ => b"",
        };
        Prefixes {
            api,
            old: [mode, &rewrite.old_prefix].concat(),
            new: [mode, &rewrite.new_prefix].concat(),
        }
    }

    /// Returns `None` for a key without the old prefix.
    pub fn rewrite_key(&self, user_key: &[u8]) -> Option<Vec<u8>> {
        Some([&self.new, user_key.strip_prefix(&self.old[..])?].concat())
    }

    /// Rewrites a span that is within the old prefix. Returns `None` if no key fits into it.
    pub fn rewrite_span(&self, span: &Span) -> Option<Span> {
        let [start, end] = span::user_bounds(self.api, span);
        let start = self.rewrite_key(&start)?;
        let end = match self.rewrite_key(&end).filter(|_| !span.end.is_empty()) {
            Some(end) if end <= start => return None,
            Some(end) => end,
            None => codec::prefix_end(&self.new).unwrap_or_default(),
        };
        let [start, end] = [start, end].map(|key| {
            if span::is_encoded(self.api, span.family()) {
                encode_boundary(&key)
            } else {
                Bytes::from(key)
            }
        });
        Some(Span {
            family: span.family,
            start,
            end,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_stay_within_the_new_prefix() {
        for (old, new, [start, end], expected) in [
            ("", "b:", ["", ""], Some(["b:", "b;"])),
            ("", "b:", ["k", "m"], Some(["b:k", "b:m"])),
            ("a:", "b:", ["a:k", "a;"], Some(["b:k", "b;"])),
            ("a:", "", ["a:", "a;"], Some(["", ""])),
            ("a:", "b:", ["a;", ""], None),
        ] {
            let rewrite = Rewrite {
                old_prefix: old.into(),
                new_prefix: new.into(),
            };
            for family in [Family::Txn, Family::RawDefault] {
                let span = |bounds: [&'static str; 2]| {
                    let [start, end] = bounds.map(|key| match family {
                        Family::Txn => encode_boundary(key.as_bytes()),
                        _ => key.into(),
                    });
                    let family = family.into();
                    Span { family, start, end }
                };
                let prefixes = Prefixes::new(&rewrite, ApiVersion::V1, family);
                assert_eq!(
                    prefixes.rewrite_span(&span([start, end])),
                    expected.map(span),
                    "{old} {start}"
                );
            }
        }
    }
}
