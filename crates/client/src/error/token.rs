//! [`CommitToken`], which an undetermined commit carries in its error, and its text form.

use std::fmt;
use std::str::FromStr;

use base::Ts;
use bytes::Bytes;

use super::{Error, ErrorCode};

/// Identifies a transaction whose commit has an unknown outcome. [`Error::token`] returns it.
///
/// Its text form can be stored, and parsed by any client of the same cluster and keyspace. It contains one of the transaction's
/// keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitToken {
    pub(crate) cluster_id: u64,
    pub(crate) start_ts: Ts,
    /// In wire form.
    pub(crate) primary: Bytes,
    /// The same key in user form, if the token was issued before its write, and so has several timestamps.
    pub(crate) reserved_for: Option<Bytes>,
    /// See [`CommitToken::into_spare`].
    pub(crate) is_spare: bool,
}

/// The version of the text form.
const TOKEN_PREFIX: &str = "t1";
/// That of a reserved token. Its user key follows, outside the checksum, so that a caller can fill it in.
const RESERVED_PREFIX: &str = "t2";

impl CommitToken {
    /// Returns the transaction's start timestamp.
    pub fn start_ts(&self) -> Ts {
        self.start_ts
    }

    /// For Ferrite's HTTP API: returns the text of a reserved token with `*` in place of its key.
    #[doc(hidden)]
    pub fn template(&self) -> String {
        format!("{RESERVED_PREFIX}-*-{}", self.checked_fields())
    }

    /// For Ferrite's HTTP API: declares that only one request has this token. If the token is old, its write may then fail with
    /// [`ErrorCode::BelowSafePoint`] instead of searching for the records of others.
    #[doc(hidden)]
    #[must_use]
    pub fn into_spare(self) -> CommitToken {
        CommitToken { is_spare: true, ..self }
    }

    /// Returns the cause of an error after [`Outcome::TooOld`](crate::Outcome::TooOld).
    pub(crate) fn too_old(&self) -> Error {
        let start_ts = self.start_ts;
        let message = format!("GC or a break in history may have removed the outcome of transaction {start_ts}");
        Error::refused(ErrorCode::Other, message)
    }

    fn parse(text: &str) -> Option<CommitToken> {
        let (reserved_for, checked) = match text.split_once('-')? {
            (TOKEN_PREFIX, rest) => (None, rest),
            (RESERVED_PREFIX, rest) => {
                let (key, rest) = rest.split_once('-')?;
                (Some(hex::decode(key).ok()?), rest)
            }
            _ => return None,
        };
        let fields: Vec<&str> = checked.splitn(4, '-').collect();
        let [cluster_id, start_ts, key, _checksum] = fields[..] else {
            return None;
        };
        let token = CommitToken {
            cluster_id: cluster_id.parse().ok()?,
            start_ts: Ts(start_ts.parse().ok()?),
            primary: [hex::decode(key).ok()?, reserved_for.clone().unwrap_or_default()]
                .concat()
                .into(),
            reserved_for: reserved_for.map(Bytes::from),
            is_spare: false,
        };
        checked.eq_ignore_ascii_case(&token.checked_fields()).then_some(token)
    }

    /// They end with a checksum, because a damaged token would name a transaction that never existed, which counts as rolled back.
    fn checked_fields(&self) -> String {
        let key = &self.primary[..self.primary.len() - self.reserved_for.as_ref().map_or(0, Bytes::len)];
        let fields: [&[u8]; 3] = [&self.cluster_id.to_be_bytes(), &self.start_ts.0.to_be_bytes(), key];
        let digest = ring::digest::digest(&ring::digest::SHA256, &fields.concat());
        format!(
            "{}-{}-{}-{}",
            self.cluster_id,
            self.start_ts.0,
            hex::encode(key),
            hex::encode(&digest.as_ref()[..4])
        )
    }
}

impl fmt::Display for CommitToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reserved_for {
            None => write!(f, "{TOKEN_PREFIX}-{}", self.checked_fields()),
            Some(key) => write!(f, "{RESERVED_PREFIX}-{}-{}", hex::encode(key), self.checked_fields()),
        }
    }
}

impl FromStr for CommitToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<CommitToken, Error> {
        CommitToken::parse(text)
            .ok_or_else(|| Error::invalid("the commit token is malformed: pass the whole token of an undetermined error"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(primary: &'static [u8]) -> CommitToken {
        CommitToken {
            cluster_id: 7,
            start_ts: Ts(450),
            primary: Bytes::from_static(primary),
            reserved_for: None,
            is_spare: false,
        }
    }

    #[test]
    fn a_token_survives_its_text_form() {
        assert!(token(b"k\xff").to_string().starts_with("t1-7-450-6bff-"));
        for token in [token(b"k\xff"), token(b"")] {
            assert_eq!(token.to_string().parse::<CommitToken>().expect("well-formed"), token);
        }
    }

    #[test]
    fn a_caller_can_fill_in_the_key_of_a_reserved_token() {
        let reserved = |primary: &'static [u8]| CommitToken {
            reserved_for: Some(Bytes::from_static(&primary[4..])),
            ..token(primary)
        };
        let (template, whole) = (reserved(b"x001").template(), reserved(b"x001k\xff"));
        let text = template.replace('*', "6bff");
        assert!(text.starts_with("t2-6bff-7-450-78303031-"), "{text}");
        assert_eq!(text, whole.to_string());
        assert_eq!(text.parse::<CommitToken>().expect("well-formed"), whole);
        for bad in (0..text.len()).map(|len| &text[..len]).chain([template.as_str()]) {
            assert!(bad.parse::<CommitToken>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_damaged_token_is_rejected() {
        let text = token(b"key").to_string();
        let cut = (0..text.len()).map(|len| text[..len].to_owned());
        let changed = [("450", "451"), ("6b", "6c"), ("6b", "é"), ("t1", "t2")].map(|(old, new)| text.replacen(old, new, 1));
        for bad in cut.chain(changed) {
            assert!(bad.parse::<CommitToken>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_error_keeps_its_cause_beside_the_token() {
        let last = Some(Box::new(Error::refused(ErrorCode::Fenced, "the keys belong to a standby")));
        let error = Error::Undetermined { token: None, last }.with_token(token(b"key"));
        assert_eq!(error.token(), Some(&token(b"key")));
        assert_eq!(error.last_code(), Some(ErrorCode::Fenced));
        assert!(base::log::chain(&error).to_string().contains("standby"));
    }
}
