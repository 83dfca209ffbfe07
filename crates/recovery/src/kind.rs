//! [`Kind`]: a backup in TiKV's format holds either raw or transactional data, and the latter without TTLs.

use std::collections::BTreeSet;

use backup::{Coverage, Error, Result};
use base::Ts;
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Family, RegionSpan, Span};

use crate::Cluster;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Raw,
    Txn,
}

impl Kind {
    fn of(span: &Span) -> Kind {
        if span.family() == Family::Txn { Kind::Txn } else { Kind::Raw }
    }
}

/// Keeps the spans of one kind. The default is the only kind that has data, so that none is left out silently.
pub async fn narrow(cluster: &Cluster, mut spans: Vec<Span>, requested: Option<Kind>) -> Result<Vec<Span>> {
    let kind = match requested {
        Some(kind) => kind,
        None => detect(cluster, &spans).await?,
    };
    spans.retain(|span| Kind::of(span) == kind);
    if spans.is_empty() {
        return Err(Error::Selection(format!("API {} has no transactions", cluster.api.name())));
    }
    Ok(spans)
}

/// Fails if a transactional key has an expiry at `ts`. The stores reject one that is written later when they meet it.
pub async fn check_no_expiries(cluster: &Cluster, spans: &[Span], ts: Ts) -> Result<()> {
    if spans.iter().all(|span| Kind::of(span) == Kind::Raw) {
        return Ok(());
    }
    let probed = cluster.for_each_region(spans, async |route| {
        let probe = async |channel| {
            let request = RegionSpan {
                expiring_at_ts: ts.0,
                ..cluster.region_span(route)
            };
            BackupStoreClient::new(channel).probe(request).await
        };
        if cluster.call_store(route.leader.store_id, probe).await?.has_data {
            return Err(Error::TtlInTikvFormat);
        }
        Ok(())
    });
    probed.await
}

async fn detect(cluster: &Cluster, spans: &[Span]) -> Result<Kind> {
    let found = Mutex::new(BTreeSet::new());
    let probed = cluster.for_each_region(spans, async |route| {
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        if cluster.call_store(route.leader.store_id, probe).await?.has_data {
            found.lock().insert(Kind::of(&route.span));
        }
        Ok(())
    });
    probed.await?;
    let found = found.into_inner();
    if found.len() > 1 {
        return Err(Error::MixedKinds(Coverage::of(cluster.api, spans)));
    }
    Ok(found.first().copied().unwrap_or(Kind::Raw))
}
