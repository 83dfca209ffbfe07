//! What a migration and a standby check before they write.

use backup::span;
use bytes::Bytes;
use client::{ErrorCode, KeyRange};
use futures::TryStreamExt;
use proto::ferrite_backup::{Family, Span};

use super::source::Source;
use super::{Context, Dataset, Error, Result, TtlPolicy, api_version};
use crate::text::excerpt;
use crate::{Selection, tenants};

/// Fails if both sides are the same, or if the source lacks its keyspace.
pub(crate) async fn check_pair(from: &Dataset, to: &Dataset, range: &KeyRange) -> Result<()> {
    // In API V2, only TiDB's transactional keys are outside of keyspaces.
    let may_be_tidb = from.is_txn() && (to.keyspace_id.is_none() || matches!(range.start.first(), Some(b'm' | b't')));
    if from.keyspace_id.is_none() && !may_be_tidb {
        let api = api_version(from.pd()).await?;
        if api.is_some_and(|api| api == "v2") {
            return Err(Error::NoSourceKeyspace);
        }
    }
    if (from.pd().cluster_id(), from.keyspace_id) == (to.pd().cluster_id(), to.keyspace_id) {
        return Err(Error::SameCluster);
    }
    Ok(())
}

/// Checks that the source has data, and that the target can store its TTLs.
pub(crate) async fn check_source(source: &Source<'_>, to: &Dataset, range: &KeyRange, allow_empty: bool) -> Result<()> {
    if source.reads_ttl && to.supports_ttl().await? == Some(false) {
        return Err(Error::NoRawTtl);
    }
    check_raw_families(source.cluster, range).await?;
    if to.is_txn() && to.pd().is_tikv() && !source.cluster.pd().is_tikv() {
        let mut records = source.scan(range.clone());
        while let Some(record) = records.try_next().await.context("read the source")? {
            if record.expires_at.is_some() {
                return Err(Error::NoTxnTtl {
                    key: excerpt(&record.key),
                });
            }
        }
    }
    // A standby of all keyspaces allows that, and must not read one that a restore has closed.
    if !allow_empty
        && source
            .scan(range.clone())
            .try_next()
            .await
            .context("read the source")?
            .is_none()
    {
        return Err(Error::EmptySource);
    }
    Ok(())
}

/// Fails if a copy of raw keys would leave some out. Only API V1 has the other column families, and only an admin can look.
pub(crate) async fn check_raw_families(from: &Dataset, range: &KeyRange) -> Result<()> {
    if from.is_txn() || from.keyspace_id.is_some() || from.has_all_keyspaces || from.pd().is_tikv() {
        return Ok(());
    }
    let Span { start, end, .. } = Selection::client_span(None, range, false);
    let others = [Family::RawLock, Family::RawWrite].map(|family| span::new_span(family, start.clone(), end.clone()));
    match tenants::has_data(&from.connections, &others).await.map_err(Error::from) {
        Ok(true) => Err(Error::OtherRawFamilies),
        Err(error) if !error.is_denied() => Err(error),
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Returns true if `range` has keys of the dataset's kind. A store that cannot hold that kind has none.
pub async fn has_keys(dataset: &Dataset, range: &KeyRange) -> Result<bool> {
    let first = Source::new(dataset, Some(TtlPolicy::Drop))
        .await?
        .scan(range.clone())
        .try_next()
        .await;
    match first {
        Ok(None) => check_raw_families(dataset, range).await.map(|()| false),
        Ok(Some(_)) => Ok(true),
        Err(error) if error.code() == ErrorCode::NoTransactions => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn first_key(target: &Dataset, range: &KeyRange) -> Result<Option<Bytes>> {
    let mut existing = Source::new(target, Some(TtlPolicy::Drop)).await?.scan(range.clone());
    Ok(existing.try_next().await.context("read the target")?.map(|record| record.key))
}
