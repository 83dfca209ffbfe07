//! [`Dataset`]: the client through which a transfer reads or writes one kind of data.

use std::cell::Cell;
use std::time::Duration;

use base::expiry::ExpiryClock;
use base::{Ts, WallTime};
use bytes::Bytes;
use client::{Api, ClientOptions, KeyRange, Keyspace, Pd, RawClient, TxnClient};
use storage::ApiVersion;

use super::{Error, Result};
use crate::gc_hold::{GcHold, Scope};
use crate::{Cluster, Connections, Site};

/// The lower limit of a client's deadline once connected. A long transfer must outlast elections and write stalls.
const DEADLINE_MIN: Duration = Duration::from_secs(60);

/// The raw or the transactional data of one keyspace, or of all.
pub struct Dataset {
    pub(crate) client: Client,
    pub connections: Connections,
    /// `None` on API V1, and for all keyspaces.
    pub keyspace_id: Option<u32>,
    /// The keys include the prefixes of their keyspaces.
    pub(crate) has_all_keyspaces: bool,
    /// The time limit of one request or batch, including its retries.
    pub deadline: Duration,
    /// TiKV's `storage.enable-ttl`, if the caller knows it. TiKV's protocol does not show it.
    pub tikv_has_ttl: Option<bool>,
    fence_token: Cell<Ts>,
}

pub(crate) enum Client {
    Raw(RawClient),
    Txn(TxnClient),
}

impl Dataset {
    /// Connects to the site's keyspace.
    pub async fn connect(site: &Site, is_txn: bool) -> Result<Dataset, client::Error> {
        Dataset::open(site, Some(site.options.api.clone()), is_txn).await
    }

    /// Without an `api`, connects to all keyspaces of API V2.
    pub(crate) async fn open(site: &Site, api: Option<Api>, is_txn: bool) -> Result<Dataset, client::Error> {
        let (endpoints, deadline, has_all_keyspaces) = (&site.endpoints, site.options.deadline.max(DEADLINE_MIN), api.is_none());
        let options = ClientOptions {
            api: api.clone().unwrap_or(Api::V1),
            batch_commands: true,
            // A copy is the only writer of its keys.
            isolation: client::Isolation::Snapshot,
            retry_undetermined: true,
            ..site.options.clone()
        };
        let txn = |client: TxnClient| (client.pd().clone(), Client::Txn(client));
        let raw = |client: RawClient| (client.pd().clone(), Client::Raw(client));
        let (pd, client) = match (is_txn, has_all_keyspaces) {
            (true, false) => txn(TxnClient::connect(endpoints, options).await?.with_deadline(deadline)),
            (false, false) => raw(RawClient::connect(endpoints, options).await?.with_deadline(deadline)),
            (true, true) => txn(TxnClient::connect_to_all_keyspaces(endpoints, options)
                .await?
                .with_deadline(deadline)),
            (false, true) => raw(RawClient::connect_to_all_keyspaces(endpoints, options)
                .await?
                .with_deadline(deadline)),
        };
        let keyspace_id = match api {
            None | Some(Api::V1) => None,
            Some(Api::V2(Keyspace::Id(id))) => Some(id),
            Some(Api::V2(Keyspace::Name(name))) => Some(pd.keyspace_id(&name).await?),
        };
        Ok(Dataset {
            client,
            connections: Connections::new(&pd).with_timings(site.timings),
            keyspace_id,
            has_all_keyspaces,
            deadline,
            tikv_has_ttl: None,
            fence_token: Cell::default(),
        })
    }

    pub fn pd(&self) -> &Pd {
        self.connections.pd()
    }

    /// Only a barrier for the cluster covers all keyspaces. Other data gets a service safe point, which TiKV supports too.
    pub(crate) fn gc_hold(&self, name: String) -> GcHold<'_> {
        let scope = if self.has_all_keyspaces {
            Scope::Cluster
        } else {
            Scope::Service(self.keyspace_id)
        };
        GcHold::new(&self.connections, scope, name)
    }

    pub fn is_txn(&self) -> bool {
        matches!(self.client, Client::Txn(_))
    }

    /// Lets applications go first in a busy store.
    pub fn set_low_priority(&self) {
        match &self.client {
            Client::Raw(client) => client.set_low_priority(),
            Client::Txn(client) => client.set_low_priority(),
        }
    }

    /// Lets a job that knows the recovery points read the keys of a standby or a fenced cluster.
    pub(crate) fn read_recovery_points(&self) {
        match &self.client {
            Client::Raw(client) => client.read_recovery_points(),
            Client::Txn(client) => client.read_recovery_points(),
        }
    }

    /// Lets later reads see the recovery point of `range`, and returns its timestamp and, unless the keys are a primary, its time.
    pub(crate) async fn accept_stale(&self, range: &KeyRange) -> Result<(Ts, Option<WallTime>), client::Error> {
        match &self.client {
            Client::Raw(client) => Ok((self.pd().timestamp().await?, client.accept_stale(range.clone()).await?)),
            Client::Txn(client) => {
                let snapshot = client.recovery_point(range.clone()).await?;
                let time = snapshot.stale_time_ms().inspect(|_| client.read_recovery_points());
                Ok((snapshot.ts(), time.map(WallTime)))
            }
        }
    }

    pub fn fence_token(&self) -> Ts {
        self.fence_token.get()
    }

    /// Zero clears the token.
    pub fn set_fence_token(&self, owner: Ts) {
        self.fence_token.set(owner);
        match &self.client {
            Client::Raw(client) => client.set_fence_token(owner),
            Client::Txn(client) => client.set_fence_token(owner),
        }
    }

    /// Encodes `key` as a region boundary.
    pub fn boundary(&self, key: Bytes) -> Bytes {
        match &self.client {
            Client::Raw(client) => client.border(key),
            Client::Txn(client) => client.border(key),
        }
    }

    pub async fn expiry_clock(&self) -> Result<ExpiryClock, client::Error> {
        Ok(ExpiryClock::new(&self.pd().clock_map().await?))
    }

    /// Returns whether this is raw data that can have a TTL, or `None` if that is unknown.
    pub async fn supports_ttl(&self) -> Result<Option<bool>, client::Error> {
        Ok(match (&self.client, self.keyspace_id) {
            (Client::Txn(_), _) => Some(false),
            (Client::Raw(_), Some(_)) => Some(true),
            (Client::Raw(_), None) => match api_version(self.pd()).await? {
                Some(api) => Some(api != "v1"),
                None => self.tikv_has_ttl,
            },
        })
    }
}

/// Returns `v1`, `v1ttl` or `v2`, or `None` if the cluster has no Ferrite store.
pub async fn api_version(pd: &Pd) -> Result<Option<String>, client::Error> {
    let mut labels = pd.stores(true).await?.into_iter().flat_map(|store| store.labels);
    Ok(labels.find(|label| label.key == proto::API_LABEL).map(|label| label.value))
}

/// Resolves the keyspace that `site` selects. `cluster` is its connection, which covers all keyspaces.
pub async fn keyspace_id(site: &Site, cluster: &Cluster) -> Result<Option<u32>> {
    match &site.options.api {
        Api::V1 => Ok(None),
        Api::V2(_) if cluster.api() != ApiVersion::V2 => Err(Error::NoKeyspaces),
        Api::V2(Keyspace::Id(id)) => Ok(Some(*id)),
        Api::V2(Keyspace::Name(name)) => Ok(Some(cluster.pd().keyspace_id(name).await?)),
    }
}
