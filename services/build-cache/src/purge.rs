//! An operator's purge: everything that a path or the name of an instance can stand for.

use std::collections::BTreeSet;

use blob_store::{Content, Key};

use crate::cache::Cache;
use crate::error::Error;
use crate::http::turbo;
use crate::name::{self, Protocol, TargetKind};
use crate::tier::{Purge, Purged};

/// Purges the entry that a tool requests as `path` with `query`.
pub async fn entry(cache: &Cache, path: &str, query: &str) -> Result<Purged, Error> {
    let target = name::parse(&format!("/{path}"), query)?;
    let is_turbo = target.protocol == Protocol::Turbo;
    let blob = |key, content| Purge::Blob(target.id(key, content));
    // A path does not say which function a gRPC client has used for its digest.
    let functions = [Content::Sha256, Content::Blake3];
    let purges = match target.what {
        TargetKind::Blob { key, content, .. } if is_turbo => turbo::stored_keys(key).map(|key| blob(key, content)).to_vec(),
        TargetKind::Blob { key, content, .. } if content == Content::Named => vec![blob(key, content)],
        TargetKind::Blob { key, .. } => functions.map(|function| blob(key, function)).to_vec(),
        TargetKind::Action(_) => {
            let digest = normalized(&decoded(path))
                .rsplit('/')
                .next()
                .and_then(Key::from_hex)
                .ok_or(Error::NotFound)?;
            functions
                .map(|function| blob(name::action_key(&target.instance, &digest, function), Content::Named))
                .to_vec()
        }
        _ => return Err(Error::NotFound),
    };
    let purged = all(cache, purges).await?;
    if is_turbo && name::named_team(query).is_none() && !purged.has_found() {
        return Err(Error::Malformed(
            "the artifact was not found without a team: append ?slug=TEAM, or ?slug= if it has none",
        ));
    }
    Ok(purged)
}

/// Purges an instance. An HTTP path ignores escapes and extra slashes in its name, while gRPC takes the name as it is.
pub async fn instance(cache: &Cache, name: &str) -> Result<Purged, Error> {
    let spellings = BTreeSet::from([name.to_owned(), decoded(name), normalized(&decoded(name))]);
    all(cache, spellings.iter().map(|name| Purge::Instance(name)).collect()).await
}

async fn all(cache: &Cache, purges: Vec<Purge<'_>>) -> Result<Purged, Error> {
    let (mut purged, mut confirmed) = (Purged::default(), Ok(()));
    for what in purges {
        // The check comes first, so that no copy can be fetched between the removal and the check.
        confirmed = confirmed.and(cache.tiers.check_read_only(what).await);
        purged = cache.purge(what).await?.with(&purged);
    }
    confirmed.map(|()| purged)
}

fn decoded(text: &str) -> String {
    name::percent_decode(text)
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_else(|| text.to_owned())
}

fn normalized(path: &str) -> String {
    path.split('/').filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}
