//! Moves outputs between an action result and the CAS.
//!
//! A result may carry stdout, stderr and file contents inline. Clients may still fetch them by digest, so they must be in the
//! CAS.

use std::collections::BTreeSet;

use blob_store::{Content, Key};
use bytes::Bytes;
use prost::Message as _;

use super::Scope;
use crate::cache::{Cache, Coding};
use crate::error::Error;
use crate::proto::reapi::{ActionResult, Digest, GetActionResultRequest};

/// Upper bound on what inlining adds besides the content: a tag, a length, and a longer length of the enclosing message.
const FIELD_OVERHEAD: u64 = 10;

/// Every output that can be inlined, with its digest.
fn outputs(result: &mut ActionResult) -> Vec<(&mut Option<Digest>, &mut Bytes)> {
    let mut all = vec![
        (&mut result.stdout_digest, &mut result.stdout_raw),
        (&mut result.stderr_digest, &mut result.stderr_raw),
    ];
    all.extend(
        result
            .output_files
            .iter_mut()
            .map(|file| (&mut file.digest, &mut file.contents)),
    );
    all
}

/// Stores the inlined outputs of a valid result in the CAS and removes them from the result.
///
/// An output without a digest gets one but also stays inline, because its uploader may look only there.
pub async fn move_to_cas(cache: &Cache, scope: Scope<'_>, result: &mut ActionResult) -> Result<(), Error> {
    for (digest, inlined) in outputs(result) {
        if inlined.is_empty() {
            continue;
        }
        let content = if digest.is_some() {
            std::mem::take(inlined)
        } else {
            inlined.clone()
        };
        let (id, _) = scope.id(digest.get_or_insert_with(|| digest_of(&content, scope.content)))?;
        if cache.renew_local(vec![id.key]).await?[0].is_none() {
            cache.put(id, content, Coding::Identity).await?;
        }
    }
    Ok(())
}

fn digest_of(content: &[u8], function: Content) -> Digest {
    let key = match function {
        Content::Blake3 => Key::blake3(content),
        Content::Sha256 | Content::Named => Key::sha256(content),
    };
    Digest {
        hash: key.to_string(),
        size_bytes: content.len() as i64,
    }
}

/// Removes all inlined outputs if the result is larger than `limit` bytes. Call [`move_to_cas`] first.
pub fn shrink(result: &mut ActionResult, limit: usize) {
    if result.encoded_len() > limit {
        outputs(result).into_iter().for_each(|(_, inlined)| inlined.clear());
    }
}

/// Inlines the outputs that `request` asks for, as long as the result stays within `limit` bytes.
pub async fn fill(
    cache: &Cache,
    scope: Scope<'_>,
    request: &GetActionResultRequest,
    result: &mut ActionResult,
    limit: usize,
) -> Result<(), Error> {
    let mut left = limit.saturating_sub(result.encoded_len()) as u64;
    let paths: BTreeSet<&str> = request.inline_output_files.iter().map(String::as_str).collect();
    let mut requested = vec![request.inline_stdout, request.inline_stderr];
    requested.extend(result.output_files.iter().map(|file| paths.contains(&*file.path)));
    for ((digest, inlined), is_requested) in outputs(result).into_iter().zip(requested) {
        let Some(digest) = digest.as_ref().filter(|_| is_requested && inlined.is_empty()) else {
            continue;
        };
        let (id, len) = scope.id(digest)?;
        if let Some(rest) = left.checked_sub(len + FIELD_OVERHEAD) {
            left = rest;
            *inlined = cache.read(id, len).await?.unwrap_or_default();
        }
    }
    Ok(())
}
