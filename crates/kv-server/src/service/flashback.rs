//! Handlers of the flashback RPCs.

use base::Ts;
use proto::kvrpcpb::{
    FlashbackToVersionRequest, FlashbackToVersionResponse, KeyRange, PrepareFlashbackToVersionRequest,
    PrepareFlashbackToVersionResponse,
};
use storage::txn::flashback::FlashbackHost;
use storage::txn::{Error, Result as TxnResult};
use tonic::Status;
use txn::flashback::Flashback;

use super::handlers::Handlers;
use super::{Arrival, Rpc};

impl Handlers {
    pub async fn kv_prepare_flashback_to_version(
        &self,
        request: PrepareFlashbackToVersionRequest,
        arrival: Arrival,
    ) -> Result<PrepareFlashbackToVersionResponse, Status> {
        let PrepareFlashbackToVersionRequest {
            context,
            start_key,
            end_key,
            start_ts,
            version,
        } = request;
        let work = |call| async move {
            let (host, range) = (self.flashback_host()?, KeyRange { start_key, end_key });
            let prepared = self.txn.prepare_flashback(host, call, range, Ts(version), Ts(start_ts));
            prepared.await.map(|()| Default::default())
        };
        self.run_on_leader(Rpc::KvPrepareFlashbackToVersion, context, arrival, work)
            .await
    }

    pub async fn kv_flashback_to_version(
        &self,
        request: FlashbackToVersionRequest,
        arrival: Arrival,
    ) -> Result<FlashbackToVersionResponse, Status> {
        let flashback = Flashback {
            to_ts: Ts(request.version),
            start_ts: Ts(request.start_ts),
            commit_ts: Ts(request.commit_ts),
        };
        let work = |call| async move {
            let finished = self.txn.finish_flashback(self.flashback_host()?, call, flashback);
            finished.await.map(|()| Default::default())
        };
        self.run_on_leader(Rpc::KvFlashbackToVersion, request.context, arrival, work)
            .await
    }

    fn flashback_host(&self) -> TxnResult<&dyn FlashbackHost> {
        let missing = || Error::Flashback("this store is not part of a cluster".to_owned());
        self.flashback.as_deref().ok_or_else(missing)
    }
}
