//! TiKV's `Debug` service. Only `Compact` is served.

use std::sync::Arc;

use engine::{Cf, Engine};
use proto::debugpb::debug_server::{Debug, DebugServer};
use proto::debugpb::{CompactRequest, CompactResponse, Db};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, async_trait};

pub struct DebugService {
    engine: Arc<dyn Engine>,
    /// Serializes requests, so that they occupy only one blocking thread.
    compaction_lock: Arc<Mutex<()>>,
}

impl DebugService {
    pub fn server(engine: Arc<dyn Engine>) -> DebugServer {
        let compaction_lock = Arc::default();
        DebugServer::new(DebugService { engine, compaction_lock })
    }
}

/// Returns the transactional and the raw column family with this name. An empty name selects all.
fn families(name: &str) -> Vec<Cf> {
    let is_selected = |cf: &Cf| name.is_empty() || cf.shared().name() == name;
    Cf::ALL.into_iter().filter(is_selected).collect()
}

#[async_trait]
impl Debug for DebugService {
    /// As in TiKV, the bounds are engine keys, which start with `z`.
    async fn compact(&self, request: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        let request = request.into_inner();
        if request.db() != Db::Kv {
            return Err(Status::invalid_argument(
                "db must be KV: the Raft log is compacted automatically",
            ));
        }
        let families = families(&request.cf);
        if families.is_empty() {
            return Err(Status::invalid_argument(
                "unknown column family: expected default, lock or write",
            ));
        }
        let (engine, compaction_lock) = (self.engine.clone(), self.compaction_lock.clone().lock_owned().await);
        let compact = move || {
            let _guard = compaction_lock;
            (families.into_iter()).try_for_each(|cf| engine.compact_range(cf, &request.from_key, &request.to_key))
        };
        match tokio::task::spawn_blocking(compact).await {
            Ok(Ok(())) => Ok(Response::new(CompactResponse {})),
            Ok(Err(full @ engine::Error::DiskFull { .. })) => Err(Status::resource_exhausted(full.to_string())),
            Ok(Err(error)) => Err(Status::internal(base::log::chain(&error).to_string())),
            Err(_) => Err(Status::unavailable("the store is shutting down")),
        }
    }
}
