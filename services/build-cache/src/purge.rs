//! An operator's purge: everything that a path or the name of an instance can stand for.
//!
//! Names are hashed, so the purge of a wrong name looks like that of an entry that is gone. The latter must succeed, because purges
//! are repeated, and sent to every server. A purge that finds nothing therefore fails only if its name looks like a mistake.

use std::collections::BTreeSet;

use blob_store::{Content, Key};

use crate::cache::Cache;
use crate::error::Error;
use crate::http::turbo;
use crate::name::{self, Protocol, TargetKind};
use crate::tier::{Id, Purge, Purged};

/// What a tool's URL has after the instance.
const URL_ENDINGS: [&str; 5] = ["cache", "gradle", "dav", "ccache", "maven"];
/// The file names of ccache and sccache are hashes of at least this length, and their directories have shorter names.
const HASH_LEN_MIN: usize = 24;

/// Purges the entry that a tool requests as `path` with `query`.
pub async fn entry(cache: &Cache, path: &str, query: &str) -> Result<Purged, Error> {
    let target = name::parse(&format!("/{path}"), query)?;
    let is_turbo = target.protocol == Protocol::Turbo;
    let blob = |key, content| Purge::Blob(target.id(key, content));
    // A path does not say which function a gRPC client has used for its digest.
    let functions = [Content::Sha256, Content::Blake3];
    let instances = stored_spellings(cache, &target.instance);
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
            let results = instances.iter().flat_map(|instance| {
                functions.map(|function| Id {
                    key: name::action_key(instance, &digest, function),
                    content: Content::Named,
                    instance,
                })
            });
            results.map(Purge::Blob).collect()
        }
        _ => return Err(Error::NotFound),
    };
    let purged = all(cache, purges).await?;
    let mistake = match &target.what {
        _ if purged.has_found() => return Ok(purged),
        _ if has_scheme(&target.instance) => "no entry was found under a whole URL: give only its path",
        _ if is_turbo && name::named_team(query).is_none() => {
            "the artifact was not found without a team: append ?slug=TEAM, or ?slug= if it has none"
        }
        TargetKind::Blob { name, .. } if may_be_directory(target.protocol, name) => {
            "no file has this path, and a directory cannot be purged: purge each of its files, or the instance"
        }
        _ => return Ok(purged),
    };
    Err(Error::Malformed(mistake))
}

/// Purges an instance. An HTTP path ignores escapes and extra slashes in its name, while gRPC takes the name as it is.
pub async fn instance(cache: &Cache, name: &str) -> Result<Purged, Error> {
    let plain = normalized(&decoded(name));
    let mut spellings = stored_spellings(cache, &plain);
    spellings.extend([name.to_owned(), decoded(name)]);
    let purged = all(cache, spellings.iter().map(|name| Purge::Instance(name)).collect()).await?;
    let is_known = purged.has_found() || spellings.iter().any(|name| cache.store.find_space(name).is_some());
    let is_url = has_scheme(&plain) || plain.rsplit('/').next().is_some_and(|last| URL_ENDINGS.contains(&last));
    if is_url && !is_known {
        return Err(Error::Malformed(
            "no instance has this name, which looks like a tool's URL: for http://HOST/ci/main/cache/, the instance is ci/main",
        ));
    }
    Ok(purged)
}

/// Returns `plain`, and the instances on this server that differ from it only in slashes.
fn stored_spellings(cache: &Cache, plain: &str) -> BTreeSet<String> {
    let stored = cache.store.stats().spaces.into_iter().map(|(name, ..)| name);
    stored
        .filter(|name| normalized(name) == plain)
        .chain([plain.to_owned()])
        .collect()
}

fn has_scheme(instance: &str) -> bool {
    instance.split('/').next().is_some_and(|first| first.ends_with(':'))
}

/// Returns false if `path` has the form of the files that the protocol's tools store.
fn may_be_directory(protocol: Protocol, path: &str) -> bool {
    match (protocol, &Vec::from_iter(path.split('/'))[..]) {
        // `VERSION/GROUP/ARTIFACT/ID/FILE`, where the ID is a checksum or a UUID. The directories have dots too.
        (Protocol::Maven, [_, _, _, .., id, file]) => {
            !(file.contains('.') && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
        }
        (Protocol::Maven, _) => true,
        (Protocol::Dav | Protocol::Ccache, [.., file]) => !file.contains('.') && file.len() < HASH_LEN_MIN,
        _ => false,
    }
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
