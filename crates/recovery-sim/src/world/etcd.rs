//! The key that an application stores through etcd's API.

use anyhow::{Context, Result};
use base::Ts;
use history::timeline::{Kind, State, Value, View, Visibility, Window, Write};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use recovery::Connections;

use super::World;
use super::backups::Backup;
use super::changes::Origin;
use super::cluster::{Cluster, name_of};
use crate::guarantee::Guarantee;

const KEY: &str = "/config/flag";
/// A running log records a change within this time.
const RECORD_DELAY_MS: u64 = 500;

impl Cluster {
    pub async fn put_etcd_key(&mut self) -> Result<()> {
        let (from, value) = (self.now().await?, self.new_value());
        let request = PutRequest {
            key: KEY.into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        let put = async |channel| KvClient::new(channel).put(request.clone()).await;
        Connections::new(self.pd()).call_pd(put).await?;
        self.record_etcd_key("the application", Some(value), from).await
    }

    /// Adds the key's present value to its history, and returns it.
    pub async fn adopt_etcd_key(&mut self, author: &'static str, from: Ts) -> Result<Value> {
        let request = RangeRequest {
            key: KEY.into(),
            ..RangeRequest::default()
        };
        let get = async |channel| KvClient::new(channel).range(request.clone()).await;
        let found = Connections::new(self.pd()).call_pd(get).await?.kvs;
        let value = found.first().map(|pair| name_of(&pair.value));
        self.record_etcd_key(author, value.clone(), from).await?;
        Ok(value)
    }

    async fn record_etcd_key(&mut self, author: &'static str, value: Value, from: Ts) -> Result<()> {
        let window = Window::new(from, self.now().await?);
        self.past.etcd.add(Write {
            author,
            kind: Kind::Raw,
            changes: [(KEY.to_owned(), value)].into(),
            visibility: Visibility::Atomic,
            window,
        });
        Ok(())
    }
}

impl World {
    /// A restore of all keys brings the etcd keys of its time. A log that was not running may have only those of its base.
    pub(super) fn check_restored_etcd_key(&self, origin: Origin, value: Value) -> Result<()> {
        let is_base = |backup: &&Backup| backup.keys.is_empty() && self.inherits(origin.cluster, backup.snapshot);
        let window = match origin.finished {
            Some(finished) => Window::new(origin.ts, finished),
            None if !self.may_have_stopped_log => {
                Window::new(Ts::compose(origin.ts.physical_ms() - RECORD_DELAY_MS, 0), origin.ts)
            }
            None => {
                let oldest = self.backups.iter().filter(is_base).map(|backup| backup.snapshot.ts).min();
                Window::new(oldest.unwrap_or_default().min(origin.ts), origin.ts)
            }
        };
        let found = State::from_iter(value.map(|value| (KEY.to_owned(), value)));
        let checked = self.clusters[origin.cluster]
            .past
            .etcd
            .check(View::new(Kind::Raw, KEY, window), &found);
        self.require(Guarantee::EtcdKeys, checked.context("the etcd key is wrong"))
    }
}
