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

use super::{Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::{Check, Verdict};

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
            let (host, range) = (handlers.flashback_host()?, KeyRange { start_key, end_key });
            let prepared = handlers.txn.prepare_flashback(host, call, range, Ts(version), Ts(start_ts));
            prepared.await.map(|()| Default::default())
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
            let finished = handlers.txn.finish_flashback(handlers.flashback_host()?, call, flashback);
            finished.await.map(|()| Default::default())
        };
        handlers.run_on_leader(self.context, arrival, work).await
    }
}

impl Handlers {
    fn flashback_host(&self) -> TxnResult<&dyn FlashbackHost> {
        let missing = || Error::Flashback("this store is not part of a cluster".to_owned());
        self.flashback.as_deref().ok_or_else(missing)
    }
}
