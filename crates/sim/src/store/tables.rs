//! Serves the requests of table clients with the `storage` crate, and runs its TTL sweep.

use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::{KeyRange, KvPair};
use storage::call::Call;
use storage::import::Importer;
use storage::raw::{self, Raw, expiry};
use storage::txn::{Txn, read};
use txn::mvcc::ReadOptions;

use super::host::{Action, Host};
use super::ingest::{self, RawPair};
use super::requests::{self, CF, CORRUPT};
use crate::table_client::message::{Pairs, ScanOptions, TableAction, TableError};

/// The sweep's timing is scaled down to runs that last seconds.
const SWEEP_POLL: Duration = Duration::from_millis(500);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);
const SWEEP_GRACE: Duration = Duration::from_millis(500);

/// The parts of a store that table requests use.
pub struct Services {
    pub host: Host,
    pub raw: Arc<Raw>,
    pub txn: Arc<Txn>,
    pub importer: Arc<Importer>,
}

pub async fn sweep_expired(host: Host, raw: Arc<Raw>) {
    loop {
        runtime::sleep(SWEEP_POLL).await;
        let Some(ts) = super::wire::timestamps(host.clone(), 1, runtime::now() + SWEEP_POLL).await else {
            continue;
        };
        let cutoff = expiry::cutoff(base::WallTime(ts.physical_ms()), SWEEP_GRACE);
        if expiry::round(&raw, &host, SWEEP_INTERVAL, cutoff).await > 0 {
            host.enqueue(Action::Count("expired_value_removed"));
        }
    }
}

impl Services {
    pub async fn serve(&self, call: &Call, action: TableAction) -> Result<Pairs, TableError> {
        let options = |ts| requests::read_options(call, &ReadOptions::snapshot(ts));
        match action {
            TableAction::Get { keys, ts: None } if keys.len() == 1 => {
                let value = self.raw.get(call, CF, keys[0].clone()).await?;
                Ok(keys.into_iter().zip(value).collect())
            }
            TableAction::Get { keys, ts: Some(ts) } if keys.len() == 1 => {
                let found = self.txn.get(call, keys[0].clone(), options(ts)).await?;
                Ok(keys.into_iter().zip(found.map(|found| found.value)).collect())
            }
            TableAction::Get { keys, ts: None } => pairs(self.raw.batch_get(call, CF, keys).await?),
            TableAction::Get { keys, ts: Some(ts) } => pairs(self.txn.batch_get(call, keys, options(ts), false).await?),
            TableAction::Scan {
                range,
                options: scan,
                ts,
            } if scan.reverse => self.scan(call, range.end, range.start, scan, ts.map(options)).await,
            TableAction::Scan {
                range,
                options: scan,
                ts,
            } => self.scan(call, range.start, range.end, scan, ts.map(options)).await,
            TableAction::RawWrite(changes) => written(self.write_raw(call, changes).await),
            TableAction::RawDeleteRange(range) => written(self.raw.delete_range(call, CF, range.start, range.end).await),
            TableAction::Command(command) => match self.txn.run(call, command).await? {
                txn::Output::Prewritten(prewritten) if !prewritten.locked.is_empty() => {
                    Err(TableError::Unexpected(format!("{:?}", prewritten.locked)))
                }
                _ => Ok(Pairs::new()),
            },
            TableAction::Ingest(content) => {
                let ingested = ingest::write(&self.host, &self.importer, call, content).await;
                written(ingested.map_err(TableError::Region))
            }
        }
    }

    async fn scan(
        &self,
        call: &Call,
        start: Bytes,
        end: Bytes,
        scan: ScanOptions,
        snapshot: Option<ReadOptions>,
    ) -> Result<Pairs, TableError> {
        let ScanOptions {
            limit,
            reverse,
            key_only,
        } = scan;
        let Some(snapshot) = snapshot else {
            let range = KeyRange {
                start_key: start,
                end_key: end,
            };
            let scan = raw::Scan {
                limit,
                key_only,
                reverse,
                page_bytes: usize::MAX,
                with_ttl: false,
            };
            return pairs(self.raw.scan(call, CF, range, scan).await?.decode());
        };
        let scan = read::Scan {
            start,
            end,
            limit,
            key_only,
            reverse,
            page_bytes: usize::MAX,
            sample_step: 0,
            changed_since: Ts(0),
        };
        pairs(self.txn.scan(call, scan, snapshot).await?.decode())
    }

    async fn write_raw(&self, call: &Call, changes: Vec<RawPair>) -> raw::Result<()> {
        let (mut puts, mut ttls, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
        for RawPair { key, value, ttl } in changes {
            match value {
                Some(value) => {
                    puts.push(KvPair {
                        key,
                        value,
                        ..KvPair::default()
                    });
                    ttls.push(ttl);
                }
                None => deletes.push(key),
            }
        }
        self.raw.batch_put(call, CF, puts, &ttls).await?;
        self.raw.batch_delete(call, CF, deletes).await
    }
}

fn written<E: Into<TableError>>(result: Result<(), E>) -> Result<Pairs, TableError> {
    result.map(|()| Pairs::new()).map_err(Into::into)
}

/// A table has no locks while its client reads.
fn pairs(pairs: Vec<KvPair>) -> Result<Pairs, TableError> {
    let pair = |pair: KvPair| match pair.error {
        None => Ok((pair.key, pair.value)),
        Some(error) => Err(TableError::Unexpected(format!("{error:?}"))),
    };
    pairs.into_iter().map(pair).collect()
}

impl From<raw::Error> for TableError {
    fn from(error: raw::Error) -> TableError {
        match error {
            raw::Error::Region { source, .. } => TableError::Region(source),
            raw::Error::Engine(engine::Error::Corrupt { .. }) => TableError::Region(CORRUPT),
            other => TableError::Unexpected(base::log::chain(&other).to_string()),
        }
    }
}

impl From<storage::txn::Error> for TableError {
    fn from(error: storage::txn::Error) -> TableError {
        match error {
            storage::txn::Error::Txn(txn::Error::Region { source, .. }) => TableError::Region(source),
            storage::txn::Error::Txn(txn::Error::Engine(engine::Error::Corrupt { .. })) => TableError::Region(CORRUPT),
            storage::txn::Error::Txn(txn::Error::BrokenHistory { .. }) => TableError::BrokenHistory,
            other => TableError::Unexpected(base::log::chain(&other).to_string()),
        }
    }
}
