//! Chooses between transactional and raw keys, which are separate.
//!
//! Applications have transactional keys, so those are the default. A command that relies on that default fails if only raw keys
//! match, because it would otherwise succeed without doing what its user meant.

use std::time::Duration;

use anyhow::{Result, ensure};
use client::{KeyRange, Pd, RawClient, ScanOptions, TxnClient};
use futures::TryStreamExt;
use recovery::transfer::api_version;

use crate::Args;

/// The limit on a lookup, which may meet a lock or a long run of deleted keys.
const TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_KEY: ScanOptions = ScanOptions {
    limit: 1,
    reverse: false,
    keys_only: true,
};

// It has no doc comment, because clap would use that to describe the commands that include it.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct KindFlags {
    /// Use only the transactional keys, which `open` and HTTP use.
    #[arg(long)]
    pub txn: bool,
    /// Use only the raw keys of `RawClient`.
    #[arg(long, conflicts_with = "txn")]
    pub raw: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kind {
    Txn,
    Raw,
}

/// A client for the keys that a command uses.
pub enum Keys {
    Txn(TxnClient),
    Raw(RawClient),
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Txn => "txn",
            Kind::Raw => "raw",
        }
    }
}

impl KindFlags {
    pub fn given(self) -> Option<Kind> {
        self.txn.then_some(Kind::Txn).or(self.raw.then_some(Kind::Raw))
    }

    /// Returns the kinds that the flags allow and the cluster can have. The first is the default.
    pub async fn kinds(self, pd: &Pd, has_keyspace: bool) -> Result<Vec<Kind>> {
        if let Some(kind) = self.given() {
            return Ok(vec![kind]);
        }
        ensure!(
            has_keyspace || !pd.is_tikv(),
            "without a keyspace, TiKV cannot keep transactional and raw keys apart: pass --txn or --raw"
        );
        let is_raw = !has_keyspace && api_version(pd).await?.is_some_and(|api| api == "v1ttl");
        Ok(if is_raw { vec![Kind::Raw] } else { vec![Kind::Txn, Kind::Raw] })
    }

    pub async fn connect(self, args: &Args) -> Result<Keys> {
        if !self.raw {
            let client = crate::connect_txn(args).await?;
            if self.kinds(client.pd(), args.keyspace.is_some()).await?[0] == Kind::Txn {
                return Ok(Keys::Txn(client));
            }
        }
        Ok(Keys::Raw(crate::connect(args).await?))
    }

    /// Fails if transactional keys are only the default, and `range` has just raw ones. A lookup that fails proves nothing.
    pub async fn check(self, args: &Args, range: &KeyRange) -> Result<()> {
        let lookup = async {
            crate::connect(args)
                .await
                .ok()?
                .scan(range.clone(), FIRST_KEY)
                .try_next()
                .await
                .ok()??;
            let client = crate::connect_txn(args).await.ok()?;
            let mut keys = client.snapshot(client.timestamp().await.ok()?).scan(range.clone(), FIRST_KEY);
            keys.try_next().await.ok()?.is_none().then_some(())
        };
        ensure!(
            self.given().is_some() || tokio::time::timeout(TIMEOUT, Box::pin(lookup)).await != Ok(Some(())),
            "no transactional key matches, but a raw key does: pass --raw to use that, or --txn to ignore it"
        );
        Ok(())
    }
}

impl Keys {
    pub fn pd(&self) -> &Pd {
        match self {
            Keys::Txn(client) => client.pd(),
            Keys::Raw(client) => client.pd(),
        }
    }

    /// Encodes `key` as a region boundary.
    pub fn boundary(&self, key: bytes::Bytes) -> bytes::Bytes {
        match self {
            Keys::Txn(client) => client.border(key),
            Keys::Raw(client) => client.border(key),
        }
    }

    /// Waits until the client has removed its locks, which it does in the background, also after a failed commit.
    pub async fn settled(&self) {
        if let Keys::Txn(client) = self {
            client.settled().await;
        }
    }
}
