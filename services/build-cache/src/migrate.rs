//! Data that earlier releases stored. The cache reads it in place.
//!
//! | Form | Written by | How it is read |
//! |---|---|---|
//! | A Turborepo artifact and its headers as two blobs | Up to 0.3.0 | By [`open_artifact`], if there is no blob with both. A purge removes all three keys |
//! | An action result that was not validated | 0.1.0 | Every hit validates its result |
//! | A queued blob without a record of its terms | Up to 0.3.0 | With the default terms, under which any recorded purge cancels the send |
//! | A purge that is recorded in the cluster, but not in the object store | 0.4.0 | A send to an object store also reads the cluster's record, and a server applies the log of purges before it sends |
//!
//! Only the first form needs code of its own.

use blob_store::Key;

use crate::cache::Cache;
use crate::error::Error;
use crate::http::turbo::{Artifact, STORED_HEADERS_MAX, decode_headers};
use crate::tier::Id;

/// Opens a Turborepo artifact whose headers are a blob of their own. It is a miss if either is gone.
pub(crate) async fn open_artifact(cache: &Cache, id: Id<'_>) -> Result<Option<Artifact>, Error> {
    let key = headers_key(id.key);
    let Some(stored) = cache.read(Id { key, ..id }, STORED_HEADERS_MAX as u64).await? else {
        return Ok(None);
    };
    Ok(cache
        .open(id)
        .await?
        .map(|blob| Artifact::whole(blob, decode_headers(&stored))))
}

/// Returns the key of the blob with the headers of an artifact.
pub(crate) fn headers_key(artifact: Key) -> Key {
    Key::named(&["turbo-headers", &artifact.to_string()])
}
