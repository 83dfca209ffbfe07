//! Handlers of the flashback RPCs, and the checks that flashbacks add to other requests.

use base::Ts;
use engine::kv::{self, Range, breaks, region_range};
use proto::ferrite_raft::Cause;
use proto::ferrite_raft::region_state::State;
use proto::kvrpcpb::{
    FlashbackToVersionRequest, FlashbackToVersionResponse, KeyRange, PrepareFlashbackToVersionRequest,
    PrepareFlashbackToVersionResponse,
};
use proto::metapb::Region;
use storage::ApiVersion;
use storage::call::Call;
use storage::error::WireError;
use storage::txn::flashback::FlashbackHost;
use storage::txn::keys::encode_boundary;
use storage::txn::{Error, Result as TxnResult};
use tokio::sync::RwLock;
use tonic::Status;
use txn::flashback::Flashback;

use super::{Handler, Handlers};
use crate::adapters::flashback::StoreFlashbackHost;
use crate::service::Arrival;
use crate::service::guard::{Check, Verdict};
use crate::service::tidb_flashback::{SchemaRead, TidbFlashbacks};

/// A store's part in flashbacks.
pub(super) struct Flashbacks {
    host: Box<StoreFlashbackHost>,
    tidb: TidbFlashbacks,
    /// UnsafeDestroyRange bypasses Raft, so closing a region does not stop it. It holds this lock for reading.
    destructions: RwLock<()>,
}

impl Flashbacks {
    pub(super) fn new(host: Box<StoreFlashbackHost>, api: ApiVersion) -> Flashbacks {
        Flashbacks {
            tidb: TidbFlashbacks::new(host.pd.clone(), host.tls.clone(), api),
            host,
            destructions: RwLock::default(),
        }
    }

    /// Fails if a replica on this store is closed, and overlaps the encoded `range`.
    async fn check_open(&self, range: &Range) -> TxnResult<()> {
        let engine = self.host.engine.clone();
        let read = storage::import::unblock(move || raftstore::data::read_region_states(&*engine)).await;
        let Ok(Ok(states)) = read else {
            let reason = "failed to read the states of the regions";
            let (proposed, source) = (false, kv::Error::Busy { reason });
            return Err(txn::Error::Region { proposed, source }.into());
        };
        let is_closed = |region: &Region| region.is_in_flashback && region_range(region).intersection(range).is_some();
        let replicas = states.iter().filter(|state| state.state() != State::Tombstone);
        if replicas.filter_map(|state| state.region.as_ref()).any(is_closed) {
            let reason = "a flashback has closed some of the keys; repeat the request when it has ended";
            return Err(txn::Error::Invalid { reason }.into());
        }
        Ok(())
    }
}

impl Handler for PrepareFlashbackToVersionRequest {
    const DESCRIPTION: &str = "a flashback";

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.deny_tenants()
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<PrepareFlashbackToVersionResponse, Status> {
        let PrepareFlashbackToVersionRequest {
            context,
            start_key,
            end_key,
            start_ts,
            version,
        } = self;
        let work = |call| async move {
            let (flashbacks, range) = (handlers.flashbacks()?, KeyRange { start_key, end_key });
            let host: &dyn FlashbackHost = &*flashbacks.host;
            handlers
                .txn
                .prepare_flashback(host, call, range, Ts(version), Ts(start_ts))
                .await?;
            // A destruction that found the region open must record its break before the coordinator lists them.
            drop(flashbacks.destructions.write().await);
            Ok(PrepareFlashbackToVersionResponse::default())
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

impl Handler for FlashbackToVersionRequest {
    const DESCRIPTION: &str = "a flashback";

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.deny_tenants()
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<FlashbackToVersionResponse, Status> {
        let flashback = Flashback {
            to_ts: Ts(self.version),
            start_ts: Ts(self.start_ts),
            commit_ts: Ts(self.commit_ts),
        };
        let work = |call| async move {
            let host: &dyn FlashbackHost = &*handlers.flashbacks()?.host;
            let finished = handlers.txn.finish_flashback(host, call, flashback);
            finished.await.map(|()| Default::default())
        };
        handlers.run_on_leader(self.context, arrival, work).await
    }
}

impl Handlers {
    /// Fails if `read` is the first one of a flashback of TiDB that cannot succeed.
    pub(super) async fn check_schema_read(&self, call: &Call, read: SchemaRead) -> Result<(), WireError> {
        match &self.flashbacks {
            Some(flashbacks) => flashbacks.tidb.check(&self.txn, call, read).await,
            None => Ok(()),
        }
    }

    /// Destroys a range unless a flashback has closed a part of it. No flashback needs the data of a dropped table.
    pub(super) async fn destroy_open_range(&self, start: &[u8], end: &[u8]) -> TxnResult<()> {
        let range = Range::from(encode_boundary(start)..encode_boundary(end));
        let is_drop = breaks::cause_of_destruction(&range) == Cause::Drop;
        let Some(flashbacks) = self.flashbacks.as_ref().filter(|_| !is_drop) else {
            return self.txn.destroy_range(start, end).await;
        };
        let _in_flight = flashbacks.destructions.read().await;
        flashbacks.check_open(&range).await?;
        self.txn.destroy_range(start, end).await
    }

    fn flashbacks(&self) -> TxnResult<&Flashbacks> {
        let missing = || Error::Flashback("this store is not part of a cluster".to_owned());
        self.flashbacks.as_ref().ok_or_else(missing)
    }
}
