//! Change files: data files in the transactional layout, in which a key repeats for each of its changes.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use proto::ferrite_backup::{DataFile, Family};
use txn::mvcc::Version;

use crate::data_file::{Decoder, Encoder};
use crate::error::Defect;

/// The memory that a change takes in addition to its key and value.
const OVERHEAD_BYTES: usize = size_of::<Change>();

/// A put or a delete, with its region key and its stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Bytes,
    pub value: Option<Bytes>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
    /// Of a transactional put. A raw value includes its own.
    pub expires_at: Expiry,
}

impl Change {
    pub fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    pub fn version(&self) -> Version<'_> {
        Version {
            key: &self.key,
            value: self.value.as_deref(),
            start_ts: self.start_ts,
            commit_ts: self.commit_ts,
            expires_at: self.expires_at,
        }
    }
}

/// Returns the file's description and content, or `None` if there are no changes. The changes of one key keep their order.
pub fn encode(mut changes: Vec<Change>, name: String) -> Option<(DataFile, Bytes)> {
    changes.sort_by(|a, b| a.key.cmp(&b.key));
    let mut encoder = Encoder::new(Family::Txn);
    changes.iter().for_each(|change| encoder.push(change.version()));
    encoder.finish(name)
}

/// Returns the changes in the body of a file that `keep` accepts.
pub fn decode(body: &[u8], mut keep: impl FnMut(&Version) -> bool) -> Result<Vec<Change>, Defect> {
    let (mut decoder, mut changes) = (Decoder::new(body, Family::Txn)?.with_repeated_keys(), Vec::new());
    while let Some(version) = decoder.read()? {
        if keep(&version) {
            changes.push(Change {
                key: Bytes::copy_from_slice(version.key),
                value: version.value.map(Bytes::copy_from_slice),
                start_ts: version.start_ts,
                commit_ts: version.commit_ts,
                expires_at: version.expires_at,
            });
        }
    }
    Ok(changes)
}

#[cfg(test)]
impl Change {
    pub fn for_test(key: &str, value: Option<&str>, ts: u64) -> Change {
        Change {
            key: key.to_owned().into(),
            value: value.map(|value| value.to_owned().into()),
            start_ts: Ts(ts - 1),
            commit_ts: Ts(ts),
            expires_at: Expiry::from_ms(value.map_or(0, |_| ts % 2 * ts)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envelope;

    #[test]
    fn every_change_of_a_key_survives_in_order() {
        let [b5, a6, b7, b8] = [("b", Some("1"), 5), ("", Some(""), 6), ("b", None, 7), ("b", Some("2"), 8)]
            .map(|(key, value, ts)| Change::for_test(key, value, ts));
        let (file, content) = encode(vec![b5.clone(), a6.clone(), b7.clone(), b8.clone()], String::new()).unwrap();
        assert_eq!((file.pairs, file.has_expiries), (4, true));
        assert_eq!(
            decode(envelope::open(&content).unwrap().0, |_| true),
            Ok(vec![a6, b5, b7, b8])
        );
    }
}
