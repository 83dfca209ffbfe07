//! Action results. A result is served only if every blob that it references is present, and serving it renews those blobs.

pub mod inline;
mod json;
mod validate;

use std::collections::BTreeMap;

use blob_store::{Content, Key};
use bytes::Bytes;

pub use self::validate::validate;
use crate::cache::{self, Cache};
use crate::error::Error;
use crate::parts;
use crate::proto::reapi::{ActionResult, Digest, Directory, Tree};
use crate::tier::Id;

/// Larger values are not treated as results. They come from another tool that uses similar paths.
pub const RESULT_MAX: u64 = 16 << 20;
/// Larger `Tree` messages are not checked. For a tree of separate `Directory` blobs, the limit applies to their total size.
const TREE_MAX: u64 = 64 << 20;

/// Parses a digest into its key and length.
pub fn digest_key(digest: &Digest) -> Result<(Key, u64), Error> {
    let key = Key::from_hex(&digest.hash).ok_or(Error::Malformed(
        "invalid digest: the hash must be 64 lowercase hexadecimal digits",
    ))?;
    let len = u64::try_from(digest.size_bytes).map_err(|_| Error::Malformed("invalid digest: the size is negative"))?;
    Ok((key, len))
}

/// The instance and the digest function that a request's digests refer to.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    pub instance: &'a str,
    pub content: Content,
}

impl<'a> Scope<'a> {
    /// Returns the ID and the length of the blob with this digest.
    pub fn id(&self, digest: &Digest) -> Result<(Id<'a>, u64), Error> {
        let (key, len) = digest_key(digest)?;
        let (content, instance) = (self.content, self.instance);
        Ok((Id { key, content, instance }, len))
    }
}

/// Like [`prepare_hit`], for a value stored over HTTP. moon stores results as JSON, and ccache stores its own values under `ac`,
/// which reference nothing.
pub async fn is_value_complete(cache: &Cache, scope: Scope<'_>, value: &Bytes) -> Result<bool, Error> {
    if value.starts_with(b"{") {
        let text = value.clone();
        let digests = cache::blocking(move || Ok::<_, Error>(json::find_digests(&text))).await?;
        return are_present(cache, scope, &digests).await;
    }
    match parts::decode(value.clone()) {
        Ok(mut result) => prepare_hit(cache, scope, &mut result).await,
        Err(_) => Ok(true),
    }
}

/// Validates a result and moves its inlined outputs to the CAS.
pub async fn admit(cache: &Cache, scope: Scope<'_>, result: &mut ActionResult) -> Result<(), Error> {
    validate(result)?;
    inline::move_to_cas(cache, scope, result).await
}

/// Returns true if a stored result may be served: it is valid, and all its outputs are present.
///
/// Outputs are copied from the tiers now. Bazel may download them much later, and fails the build if a tier is down by then.
/// Only outputs that the local store cannot take count as present while they are just in a tier.
pub async fn prepare_hit(cache: &Cache, scope: Scope<'_>, result: &mut ActionResult) -> Result<bool, Error> {
    // Large or compressed HTTP uploads store results unchecked.
    if let Err(error) = admit(cache, scope, result).await {
        error.log();
        return Ok(false);
    }
    is_complete(cache, scope, result).await
}

/// Returns true if every blob that `result` references is present, and renews those blobs.
async fn is_complete(cache: &Cache, scope: Scope<'_>, result: &ActionResult) -> Result<bool, Error> {
    if !are_present(cache, scope, &references(result)).await? {
        return Ok(false);
    }
    // Check each tree once, sequentially: a small result may reference many trees, or one tree many times.
    let trees = result
        .output_directories
        .iter()
        .filter_map(|directory| directory.tree_digest.as_ref());
    let trees: BTreeMap<&str, &Digest> = trees.map(|tree| (&*tree.hash, tree)).collect();
    for tree in trees.into_values() {
        match tree_directories(cache, scope, tree).await? {
            Some(directories) if are_files_present(cache, scope, &directories).await? => {}
            _ => return Ok(false),
        }
    }
    // Directories that came without a tree are looked up one by one.
    let bare = result
        .output_directories
        .iter()
        .filter(|directory| directory.tree_digest.is_none());
    let roots = bare.filter_map(|directory| directory.root_directory_digest.as_ref());
    let roots: BTreeMap<&str, &Digest> = roots.map(|root| (&*root.hash, root)).collect();
    for root in roots.into_values() {
        let below = match directories(cache, scope, root).await {
            Ok(walk) if walk.is_complete => walk.directories,
            Ok(_) | Err(Error::NotFound | Error::Malformed(_)) => return Ok(false),
            Err(error) => return Err(error),
        };
        if !are_files_present(cache, scope, &below).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the blobs that the result references directly.
fn references(result: &ActionResult) -> Vec<Digest> {
    // An inlined file need not exist as a blob.
    let files = result.output_files.iter().filter(|file| file.contents.is_empty());
    let directories = &result.output_directories;
    files
        .filter_map(|file| file.digest.clone())
        .chain(directories.iter().filter_map(|directory| directory.tree_digest.clone()))
        .chain(
            directories
                .iter()
                .filter_map(|directory| directory.root_directory_digest.clone()),
        )
        .chain(result.stdout_digest.clone().filter(|_| result.stdout_raw.is_empty()))
        .chain(result.stderr_digest.clone().filter(|_| result.stderr_raw.is_empty()))
        .collect()
}

/// Returns the directories of a `Tree` blob, or `None` if it is missing or invalid.
async fn tree_directories(cache: &Cache, scope: Scope<'_>, digest: &Digest) -> Result<Option<Vec<Bytes>>, Error> {
    let (id, len) = scope.id(digest)?;
    if len > TREE_MAX {
        return Ok(Some(Vec::new()));
    }
    let Some(bytes) = cache.read(id, TREE_MAX).await? else {
        return Ok(None);
    };
    let directories = |tree: Tree| std::iter::once(tree.root).chain(tree.children).collect();
    Ok(parts::decode(bytes).ok().map(directories))
}

/// Returns true if all files in these directories are present. Returns false if a directory is invalid.
async fn are_files_present(cache: &Cache, scope: Scope<'_>, directories: &[Bytes]) -> Result<bool, Error> {
    let mut digests = Vec::new();
    for bytes in directories {
        let Ok(directory) = parts::decode::<Directory>(bytes.clone()) else {
            return Ok(false);
        };
        for digest in directory.files.into_iter().filter_map(|file| file.digest) {
            // Check early to bound memory: an invalid digest can be tiny, so there may be millions.
            if digest_key(&digest).is_err() {
                return Ok(false);
            }
            digests.push(digest);
        }
    }
    are_present(cache, scope, &digests).await
}

async fn are_present(cache: &Cache, scope: Scope<'_>, digests: &[Digest]) -> Result<bool, Error> {
    let (mut ids, mut lens) = (Vec::with_capacity(digests.len()), Vec::with_capacity(digests.len()));
    for digest in digests {
        match scope.id(digest) {
            Ok((id, len)) => {
                ids.push(id);
                lens.push(Some(len));
            }
            Err(_) => return Ok(false),
        }
    }
    Ok(cache.prefetch(&ids).await? == lens)
}

/// The directories of a tree that are in the CAS.
pub struct Walk {
    /// Encoded `Directory` messages, breadth first and without duplicates.
    pub directories: Vec<Bytes>,
    /// False if a subdirectory is missing.
    pub is_complete: bool,
}

/// Walks the tree below `root`. Fails with [`Error::NotFound`] only if the root itself is missing.
pub async fn directories(cache: &Cache, scope: Scope<'_>, root: &Digest) -> Result<Walk, Error> {
    let mut left = TREE_MAX;
    let mut seen = std::collections::BTreeSet::new();
    let mut queue = std::collections::VecDeque::from([scope.id(root)?]);
    let mut found = Vec::new();
    while let Some((id, len)) = queue.pop_front() {
        if !seen.insert(id.key) {
            continue;
        }
        left = left
            .checked_sub(len)
            .ok_or(Error::Malformed("the directories of the tree exceed 64 MiB"))?;
        let Some(bytes) = cache.read(id, len).await?.filter(|bytes| bytes.len() as u64 == len) else {
            continue;
        };
        let no_directory = |_| Error::Malformed("a blob in the tree is not a Directory message");
        let directory: Directory = parts::decode(bytes.clone()).map_err(no_directory)?;
        for child in directory.directories.iter().filter_map(|child| child.digest.as_ref()) {
            queue.push_back(scope.id(child)?);
        }
        found.push(bytes);
    }
    if found.is_empty() {
        return Err(Error::NotFound);
    }
    Ok(Walk {
        is_complete: found.len() == seen.len(),
        directories: found,
    })
}

/// Returns the content kind for a request's digest function.
pub fn function(value: i32, hash: &str) -> Result<Content, Error> {
    use crate::proto::reapi::digest_function::Value;
    match Value::try_from(value) {
        Ok(Value::Unknown | Value::Sha256) if hash.len() == 64 => Ok(Content::Sha256),
        Ok(Value::Blake3) => Ok(Content::Blake3),
        _ => Err(Error::Malformed("unsupported digest: use SHA256 or BLAKE3")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use blob_store::Presence;
    use prost::Message as _;
    use rand::rngs::SmallRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::cache::Coding;
    use crate::config::Config;
    use crate::proto::reapi::{DirectoryNode, OutputDirectory, OutputFile};

    /// The size limit applies to the sum, because each directory could be huge and compress to almost nothing.
    #[tokio::test]
    async fn tree_size_limit_covers_all_directories() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = blob_store::Store::open(blob_store::Config::new(dir.path(), 64 << 20)).expect("opens");
        let cache = Cache::new(store, Arc::default(), &Config::default());
        let scope = Scope {
            instance: "",
            content: Content::Sha256,
        };
        let put = async |directory: Directory, padding: u64| {
            let bytes = Bytes::from(directory.encode_to_vec());
            let key = Key::sha256(&bytes);
            let digest = Digest {
                hash: key.to_string(),
                size_bytes: (bytes.len() as u64 + padding) as i64,
            };
            let (id, _) = scope.id(&digest).expect("a digest");
            cache.put(id, bytes, Coding::Identity).await.expect("is stored");
            digest
        };
        for (padding, is_accepted) in [(0, true), (TREE_MAX / 2, false)] {
            let mut root = Directory::default();
            for name in ["a", "b"] {
                let node = DirectoryNode {
                    name: name.into(),
                    digest: None,
                };
                let child = Directory {
                    directories: vec![node.clone()],
                    ..Directory::default()
                };
                let digest = Some(put(child, padding).await);
                root.directories.push(DirectoryNode { digest, ..node });
            }
            let found = directories(&cache, scope, &put(root, 0).await).await;
            assert_eq!(found.ok().map(|walk| walk.directories.len()), is_accepted.then_some(3));
        }
    }

    /// A fully cached build reads results but rarely their outputs.
    #[tokio::test]
    async fn referenced_blobs_outlive_unused_blobs() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = blob_store::Store::open(blob_store::Config::new(dir.path(), 16 << 20)).expect("opens");
        let cache = Cache::new(store.clone(), Arc::default(), &Config::default());
        let scope = Scope {
            instance: "",
            content: Content::Sha256,
        };
        let put = async |text: &'static str| {
            let digest = Digest {
                hash: Key::sha256(text.as_bytes()).to_string(),
                size_bytes: text.len() as i64,
            };
            let (id, _) = scope.id(&digest).expect("a digest");
            cache.put(id, text.into(), Coding::Identity).await.expect("is stored");
            digest
        };
        let result = ActionResult {
            stdout_digest: Some(put("named").await),
            ..ActionResult::default()
        };
        let Digest { hash, size_bytes } = put("named in JSON").await;
        let json = format!(r#"{{"outputFiles":[{{"digest":{{"hash":"{hash}","sizeBytes":"{size_bytes}"}}}}]}}"#);
        let values = [result.encode_to_vec(), json.into_bytes()].map(Bytes::from);
        let (unreferenced, _) = scope.id(&put("forgotten").await).expect("a digest");
        let mut rng = SmallRng::seed_from_u64(1);
        while store.peek(&unreferenced.key) != Presence::Absent {
            let mut noise = vec![0; 1 << 20];
            rng.fill_bytes(&mut noise);
            let id = Id {
                key: Key::sha256(&noise),
                ..unreferenced
            };
            cache.put(id, noise.into(), Coding::Identity).await.expect("is stored");
            for value in &values {
                assert!(is_value_complete(&cache, scope, value).await.expect("looks"));
            }
        }
    }

    #[test]
    fn references_exclude_inlined_outputs() {
        let digest = |n: i64| {
            Some(Digest {
                hash: Key::sha256(&n.to_le_bytes()).to_string(),
                size_bytes: n,
            })
        };
        let file = |n, contents: &'static [u8]| OutputFile {
            digest: digest(n),
            contents: Bytes::from_static(contents),
            ..Default::default()
        };
        let result = ActionResult {
            output_files: vec![file(1, b""), file(2, b"inline")],
            output_directories: vec![OutputDirectory {
                tree_digest: digest(3),
                root_directory_digest: digest(4),
                ..Default::default()
            }],
            stdout_digest: digest(5),
            stderr_digest: digest(6),
            stderr_raw: Bytes::from_static(b"inline"),
            ..Default::default()
        };
        let sizes: Vec<i64> = references(&result).iter().map(|digest| digest.size_bytes).collect();
        assert_eq!(sizes, [1, 3, 4, 5]);
    }
}
