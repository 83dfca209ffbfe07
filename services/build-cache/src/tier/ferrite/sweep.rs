//! Removes unreferenced chunks. A server leaves them if it crashes before writing a record or just after replacing one. Without a
//! TTL they would stay forever.
//!
//! An upload ID contains the start time and a prefix of the blob's key ([`upload_id`]), so one lookup shows whether a record
//! references it. IDs in other formats are ignored.

use std::time::Duration;

use base::WallTime;
use blob_store::Key;
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions};
use futures::TryStreamExt as _;

use super::{Error, Ferrite, references};

/// The first bytes of an upload ID in this format.
const MAGIC: [u8; 2] = [0xfb, 0xc2];
/// The number of key bytes in an upload ID.
const KEY_PREFIX_LEN: usize = 6;
/// The delay between lookups, which keeps the load low.
const PAUSE: Duration = Duration::from_millis(5);
/// An older upload cannot still be running: each chunk gets one timeout, and only a recent upload is resumed.
pub(super) const AGE: Duration = Duration::from_hours(24);

/// Returns the ID of an upload of `key` that starts at Unix time `seconds`.
pub(super) fn upload_id(key: &Key, seconds: u64, random: [u8; 4]) -> [u8; 16] {
    let mut id = [0; 16];
    id[..2].copy_from_slice(&MAGIC);
    id[2..6].copy_from_slice(&(seconds as u32).to_be_bytes());
    id[6..12].copy_from_slice(&key.0[..KEY_PREFIX_LEN]);
    id[12..].copy_from_slice(&random);
    id
}

impl Ferrite {
    /// Removes the chunks of unreferenced uploads that started more than `age` ago. Returns the number of uploads removed.
    pub async fn sweep_older(&self, age: Duration) -> Result<u64, Error> {
        let end = WallTime::now().seconds().saturating_sub(age.as_secs()) as u32;
        let mut swept = 0;
        for base in self.bases().await? {
            swept += self.sweep_base(&base, end).await?;
        }
        Ok(swept)
    }

    /// Returns all key bases: one per digest function, and one per instance with named entries.
    async fn bases(&self) -> Result<Vec<Bytes>, Error> {
        let client = self.client().await?;
        let mut bases: Vec<Bytes> = ["cas/", "cas-blake3/"]
            .map(|part| Bytes::from(format!("{}{part}", self.prefix)))
            .into();
        let named = format!("{}named/", self.prefix);
        let mut range = KeyRange::prefix(named.clone());
        while let Some(key) = first(client, range.clone()).await? {
            // 16 digits of the instance's hash, and a slash.
            let Some(base) = key.get(..named.len() + 17) else { break };
            bases.push(Bytes::copy_from_slice(base));
            range.start = after(base);
        }
        Ok(bases)
    }

    /// Sweeps the uploads under `base` that started before `end`.
    async fn sweep_base(&self, base: &[u8], end: u32) -> Result<u64, Error> {
        let client = self.client().await?;
        let chunks = [base, b"d/", &MAGIC].concat();
        let mut range = KeyRange {
            start: chunks.clone().into(),
            end: [&chunks[..], &end.to_be_bytes()].concat().into(),
        };
        let mut swept = 0;
        while let Some(key) = first(client, range.clone()).await? {
            let upload = key.get(base.len() + 2..).and_then(|rest| rest.first_chunk::<16>());
            let (Some(upload), Some(all)) = (upload, key.get(..base.len() + 18)) else {
                break;
            };
            if !is_referenced(client, base, upload).await? {
                client
                    .delete_range(KeyRange {
                        start: Bytes::copy_from_slice(all),
                        end: after(all),
                    })
                    .await?;
                swept += 1;
            }
            range.start = after(all);
            tokio::time::sleep(PAUSE).await;
        }
        Ok(swept)
    }
}

/// Returns true if a record references the upload.
async fn is_referenced(client: &RawClient, base: &[u8], upload: &[u8; 16]) -> Result<bool, Error> {
    let key_prefix = upload.get(6..6 + KEY_PREFIX_LEN).unwrap_or_default();
    let records = KeyRange::prefix([base, b"i/", key_prefix].concat());
    let found: Vec<client::Pair> = client.scan(records, ScanOptions::default()).try_collect().await?;
    Ok(found.iter().any(|pair| references(&pair.1, upload)))
}

async fn first(client: &RawClient, range: KeyRange) -> Result<Option<Bytes>, Error> {
    let options = ScanOptions {
        limit: 1,
        keys_only: true,
        ..ScanOptions::default()
    };
    Ok(client.scan(range, options).try_next().await?.map(|pair| pair.0))
}

/// Returns the first key after all keys that start with `prefix`.
fn after(prefix: &[u8]) -> Bytes {
    KeyRange::prefix(prefix.to_vec()).end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_ids_sort_by_time_and_contain_the_key() {
        let key = Key([7; 32]);
        let (early, late) = (upload_id(&key, 1_000, [9; 4]), upload_id(&key, 70_000, [1; 4]));
        assert!(early < late);
        assert_eq!(early, [0xfb, 0xc2, 0, 0, 3, 0xe8, 7, 7, 7, 7, 7, 7, 9, 9, 9, 9]);
        assert_eq!(&*after(b"ab/"), b"ab0");
    }
}
