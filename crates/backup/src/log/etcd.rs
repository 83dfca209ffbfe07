//! [`Record`]: the keys that clients store through etcd's API. The log of a whole cluster has all of them again for each change.
//!
//! ```text
//! log/etcd/TS.keys      an EtcdKeys with their state at TS
//! REACH/etcd_TS.keys    the log has this record; written after it
//! ```

use base::Ts;
use futures::{StreamExt, TryStreamExt, future, stream};
use proto::ferrite_backup::EtcdKeys;

use super::{Log, name, stated};
use crate::directory::Directory;
use crate::ownership::Branch;
use crate::{Error, Result};

const RECORDS: &str = "etcd";
const STATEMENT_PREFIX: &str = "etcd_";
const RECORD_SUFFIX: &str = ".keys";
/// A record can be as large as PD's etcd store.
const RECORDS_AT_ONCE: usize = 4;

/// A file with the state of the clients' keys.
pub struct Record {
    pub name: String,
    pub branch: Branch,
    pub ts: Ts,
}

impl Record {
    pub fn new(branch: Branch, ts: Ts) -> Record {
        let name = branch.prefix("") + &name::prefix(ts) + RECORD_SUFFIX;
        Record { name, branch, ts }
    }

    /// Returns where the log in `parent` has its records.
    pub fn directory(parent: &Directory) -> Result<Directory> {
        parent.join(&format!("{}/{RECORDS}", super::DIRECTORY))
    }

    pub async fn list(directory: &Directory) -> Result<Vec<Record>> {
        let names = directory.names().await?.files;
        Ok(names.iter().filter_map(|name| Record::parse(name)).collect())
    }

    /// Returns the records that the log in `parent` [has stated](stated), whether or not they exist.
    async fn stated(parent: &Directory) -> Result<Vec<Record>> {
        let names = parent.join(stated::DIRECTORY)?.names_after("").await?;
        let parse = |name: &String| Record::parse(name.strip_prefix(STATEMENT_PREFIX)?);
        Ok(names.iter().filter_map(parse).collect())
    }

    /// Returns the records that `log` must have after `ts`, in ascending order, whether or not they exist.
    async fn after(log: &Log, ts: Ts) -> Result<Vec<Record>> {
        let parent = log.directory.join("..")?;
        let mut records = Record::stated(&parent).await?;
        records.extend(Record::list(&Record::directory(&parent)?).await?);
        records.retain(|record| record.ts > ts && log.ownership.has(record.branch, record.ts));
        records.sort_by_key(|record| record.ts);
        records.dedup_by(|next, kept| next.name == kept.name);
        Ok(records)
    }

    async fn read(&self, log: &Log) -> Result<EtcdKeys> {
        Ok(log.directory.join(RECORDS)?.read_message(&self.name).await?.0)
    }

    /// The name of its statement.
    pub fn statement(&self) -> String {
        format!("{STATEMENT_PREFIX}{}", self.name)
    }

    fn parse(name: &str) -> Option<Record> {
        let ts = name.strip_suffix(RECORD_SUFFIX)?.rsplit('-').next()?.parse().ok()?;
        Some(Record::new(Branch::of_segment(name), Ts(ts))).filter(|record| record.name == name)
    }
}

impl Log {
    /// Returns the etcd keys at `ts`, unless the base at `base_ts` has later ones. Fails if the log has lost that record.
    pub async fn etcd_keys(&self, base_ts: Ts, ts: Ts) -> Result<Option<EtcdKeys>> {
        let records = Record::after(self, base_ts).await?;
        match records.iter().rfind(|record| record.ts <= ts) {
            Some(record) => record.read(self).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the time before which no base continues with this log, so that its records are not needed.
    pub fn start_of_etcd_keys(&self) -> Ts {
        let starts = self.tracks.iter().map(|track| track.segments.first().map(|name| name.from));
        starts.min().flatten().unwrap_or_default()
    }

    /// Reads the records after `ts`, and returns those that are bad or missing.
    pub(super) async fn verify_etcd_keys(&self, ts: Ts) -> Result<Vec<Error>> {
        let records = Record::after(self, ts.max(self.start_of_etcd_keys())).await?;
        let check = async |record: Record| match record.read(self).await {
            Err(error) if error.is_bad_backup() => Ok(Some(error)),
            read => read.map(|_| None),
        };
        let checks = stream::iter(records).map(check).buffered(RECORDS_AT_ONCE);
        checks.try_filter_map(future::ok).try_collect().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_record_has_its_branch_and_timestamp() {
        let parsed = |name| Record::parse(name).map(|record| (record.branch.0, record.ts.0));
        assert_eq!(parsed("00000000000000000007.keys"), Some((0, 7)));
        assert_eq!(parsed("00000000000000ab-00000000000000000007.keys"), Some((0xab, 7)));
        assert_eq!(["7.keys", "00000000000000000007.keys#1", "x.keys"].map(parsed), [None; 3]);
    }
}
