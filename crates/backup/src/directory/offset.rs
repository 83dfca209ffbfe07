//! Lists the end of a directory. In a bucket that forbids deletes, the files before it only accumulate.

use futures::TryStreamExt;

use super::{Consistency, Directory};
use crate::Result;

/// A local directory that has changed during its listing is listed again.
const PASSES_MAX: usize = 8;

impl Directory {
    /// Returns at least the names that sort after `offset`.
    pub async fn names_after(&self, offset: &str) -> Result<Vec<String>> {
        if self.local_path().is_none() && !offset.is_empty() {
            let offset = self.path(offset)?;
            let objects = self.client.store().list_with_offset(Some(&self.prefix), &offset);
            let names = objects.map_ok(|object| object.location.filename().unwrap_or_default().to_owned());
            // Some services reject an offset. The whole listing reports any other error.
            if let Ok(names) = names.try_collect().await {
                return Ok(names);
            }
        }
        let mut names = self.names().await?;
        for _ in 1..PASSES_MAX {
            if names.consistency != Consistency::Torn {
                break;
            }
            // A pass can miss both a replaced file and its successor.
            let earlier = std::mem::replace(&mut names, self.names().await?);
            names.files.extend(earlier.files);
        }
        Ok(Vec::from_iter(names.files))
    }
}
