//! [`Selection`]: the keys that a job covers, and their spans in each API version.

use client::{KeyRange, Keyspace};
use proto::ferrite_backup::{Family, Span};
use proto::keyspacepb::KeyspaceMeta;
use storage::ApiVersion;
use storage::txn::keys::encode_boundary;

use crate::span::{self, KEYSPACE_ID_MAX, keyspace_spans, new_span};
use crate::{Coverage, Error, Result};

/// The raw and transactional keys in a range. The default is the whole cluster.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub keyspace: Option<Keyspace>,
    /// User keys, without a keyspace prefix.
    pub range: KeyRange,
}

impl Selection {
    pub fn is_everything(&self) -> bool {
        self.keyspace.is_none() && self.range.start.is_empty() && self.range.end.is_empty()
    }

    /// The transactional or the raw keys that an ordinary client with a numeric keyspace, or with none, reaches in `range`.
    pub fn client_span(keyspace_id: Option<u32>, range: &KeyRange, is_txn: bool) -> Span {
        span::of_client(keyspace_id, range, is_txn)
    }

    /// The keyspace that has all keys of these spans of API V2, if there is one.
    pub fn keyspace_of(spans: &[Span]) -> Option<u32> {
        span::keyspace_of(spans)
    }

    /// The selected part of the keys of a backup. A backup of one keyspace needs no `keyspace`.
    pub fn within(&self, api: ApiVersion, saved: &[Span], keyspaces: &[KeyspaceMeta]) -> Result<Vec<Span>> {
        let selected = self.overlap(api, saved, keyspaces)?;
        if selected.is_empty() {
            Err(Selection::uncovered())
        } else {
            Ok(selected)
        }
    }

    /// Like [`Selection::within`], but the result may be empty.
    pub(crate) fn overlap(&self, api: ApiVersion, saved: &[Span], keyspaces: &[KeyspaceMeta]) -> Result<Vec<Span>> {
        let keyspace = self
            .keyspace
            .clone()
            .or(Coverage::of(api, saved).keyspace_id.map(Keyspace::Id));
        let selected = Selection {
            keyspace,
            ..self.clone()
        }
        .spans(api, keyspaces)?;
        Ok(saved.iter().filter_map(|span| span::select(span, &selected)).collect())
    }

    pub(crate) fn uncovered() -> Error {
        Error::Selection("the backup covers none of these keys".into())
    }

    pub fn spans(&self, api: ApiVersion, keyspaces: &[KeyspaceMeta]) -> Result<Vec<Span>> {
        let KeyRange { start, end } = &self.range;
        if !span::is_before(start, end) {
            return Err(Error::Selection("the start key must be less than the end key".into()));
        }
        let raw =
            [Family::RawDefault, Family::RawLock, Family::RawWrite].map(|family| new_span(family, start.clone(), end.clone()));
        let txn = new_span(Family::Txn, encode_boundary(start), encode_boundary(end));
        match (api, &self.keyspace) {
            (ApiVersion::V1, None) => Ok([txn].into_iter().chain(raw).collect()),
            (ApiVersion::V1Ttl, None) => Ok(raw.into()),
            (ApiVersion::V2, None) if self.is_everything() => Ok(vec![txn, raw[0].clone()]),
            (ApiVersion::V2, None) => Err(Error::Selection("a key range requires --keyspace in API v2".into())),
            (ApiVersion::V2, Some(keyspace)) => Ok(keyspace_spans(find_keyspace(keyspace, keyspaces)?, &self.range).into()),
            (_, Some(_)) => Err(Error::Selection(format!("API {} has no keyspaces", api.name()))),
        }
    }
}

pub fn find_keyspace(keyspace: &Keyspace, known: &[KeyspaceMeta]) -> Result<u32> {
    match keyspace {
        Keyspace::Id(id @ ..=KEYSPACE_ID_MAX) => Ok(*id),
        Keyspace::Id(id) => Err(Error::Selection(format!("keyspace id {id} exceeds {KEYSPACE_ID_MAX}"))),
        Keyspace::Name(name) => {
            let found = known.iter().find(|known| known.name == *name).map(|known| known.id);
            found.ok_or_else(|| Error::Selection(format!("there is no keyspace {name:?}")))
        }
    }
}
