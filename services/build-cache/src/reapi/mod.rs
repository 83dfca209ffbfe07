//! The cache services of the Remote Execution API, over gRPC.

mod bytestream;
mod cas;
mod parked;
mod resource;

use std::cell::Cell;
use std::sync::Arc;

use base::MonoTime;
use blob_store::{Content, Key};
use prost::Message as _;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::access::Caller;
use crate::action::{self, inline};
use crate::cache::{Cache, Coding};
use crate::error::{Error, failure};
use crate::metrics::{Meter, Meters, Op};
use crate::name::{INSTANCE_MAX, Protocol, action_key};
use crate::parts;
use crate::proto::bytestream::byte_stream_server::ByteStreamServer;
use crate::proto::reapi::action_cache_server::{ActionCache, ActionCacheServer};
use crate::proto::reapi::capabilities_server::{Capabilities, CapabilitiesServer};
use crate::proto::reapi::content_addressable_storage_server::ContentAddressableStorageServer;
use crate::proto::reapi::{
    ActionCacheUpdateCapabilities, ActionResult, CacheCapabilities, Digest, GetActionResultRequest, GetCapabilitiesRequest,
    ServerCapabilities, UpdateActionResultRequest, compressor, digest_function, symlink_absolute_path_strategy,
};
use crate::proto::semver::SemVer;
use crate::tier::Id;

use parked::Parked;
pub use resource::{Resource, parse_read, parse_write};

/// The largest message that gRPC clients accept by default.
const RESPONSE_MAX: usize = 4 << 20;
/// The batch size in the capabilities. It counts content only, and each blob adds about 80 bytes for its digest and status.
const BATCH_BYTES_ADVERTISED: usize = RESPONSE_MAX / 2;
/// The batch size that is enforced. Clients that do not read the capabilities assume it.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// The size limit of a message, such as a batch with its digests or an action result.
const MESSAGE_MAX: usize = 16 << 20;

tokio::task_local! {
    /// The instance of the current call, for the access log, which otherwise sees only the path.
    pub(crate) static INSTANCE: Cell<Option<String>>;
}

/// Implements all the gRPC services.
#[derive(Clone)]
pub struct Reapi {
    cache: Cache,
    meters: Arc<Meters>,
    parked: Parked,
}

impl Reapi {
    /// Returns the routes of all services.
    pub fn routes(cache: Cache, meters: Arc<Meters>) -> Routes {
        let parked = Parked::new(cache.pace.idle);
        let reapi = Reapi { cache, meters, parked };
        macro_rules! service {
            ($server:ident) => {
                // Responses stay uncompressed: clients offer gzip by default, and it costs far more CPU than zstd blobs.
                $server::new(reapi.clone())
                    .accept_compressed(CompressionEncoding::Gzip)
                    .max_decoding_message_size(MESSAGE_MAX)
                    .max_encoding_message_size(MESSAGE_MAX)
            };
        }
        Routes::new(service!(CapabilitiesServer))
            .add_service(service!(ActionCacheServer))
            .add_service(service!(ContentAddressableStorageServer))
            .add_service(service!(ByteStreamServer))
    }

    fn meter(&self, instance: &str) -> Arc<Meter> {
        self.meters.of(Protocol::Reapi, instance)
    }

    /// Runs `work` and records its latency and outcome.
    async fn timed<T>(
        &self,
        instance: &str,
        op: Op,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        if instance.len() > INSTANCE_MAX {
            // Reject it before creating a meter, which is never freed.
            return Err(Error::Malformed("the instance name is longer than 200 bytes").into());
        }
        let _no_access_log = INSTANCE.try_with(|named| named.set(Some(instance.to_owned())));
        let start = MonoTime::now();
        let done = work.await;
        let failure = done.as_ref().err().and_then(|status| failure(status.code()));
        self.meter(instance).end(op, start, failure);
        done.map(Response::new)
    }

    /// Parses a digest into its key, length and digest function.
    fn digest(digest: Option<&Digest>, function: i32) -> Result<(Key, u64, Content), Error> {
        let digest = digest.ok_or(Error::Malformed("a digest is missing"))?;
        let function = action::function(function, &digest.hash)?;
        let (key, len) = action::digest_key(digest)?;
        Ok((key, len, function))
    }
}

/// Returns the ID under which an action's result is stored.
fn action_id<'a>(instance: &'a str, digest: &Key, function: Content) -> Id<'a> {
    Id {
        key: action_key(instance, digest, function),
        content: Content::Named,
        instance,
    }
}

/// Returns the caller that the router authenticated.
fn caller<T>(request: &Request<T>) -> Result<Caller, Error> {
    request.extensions().get::<Caller>().cloned().ok_or(Error::Unauthenticated)
}

#[tonic::async_trait]
impl Capabilities for Reapi {
    async fn get_capabilities(&self, request: Request<GetCapabilitiesRequest>) -> Result<Response<ServerCapabilities>, Status> {
        let caller = caller(&request)?;
        caller.check_read()?;
        let version = |minor| SemVer {
            major: 2,
            minor,
            ..Default::default()
        };
        let compressors = vec![compressor::Value::Identity as i32, compressor::Value::Zstd as i32];
        let cache = CacheCapabilities {
            digest_functions: vec![digest_function::Value::Sha256 as i32, digest_function::Value::Blake3 as i32],
            action_cache_update_capabilities: Some(ActionCacheUpdateCapabilities {
                update_enabled: caller.may_write(&request.get_ref().instance_name),
            }),
            max_batch_total_size_bytes: BATCH_BYTES_ADVERTISED as i64,
            symlink_absolute_path_strategy: symlink_absolute_path_strategy::Value::Allowed as i32,
            supported_compressors: compressors.clone(),
            supported_batch_update_compressors: compressors,
            max_cas_blob_size_bytes: i64::try_from(self.cache.blob_max()).unwrap_or(i64::MAX),
        };
        Ok(Response::new(ServerCapabilities {
            cache_capabilities: Some(cache),
            deprecated_api_version: None,
            low_api_version: Some(version(0)),
            high_api_version: Some(version(12)),
        }))
    }
}

#[tonic::async_trait]
impl ActionCache for Reapi {
    async fn get_action_result(&self, request: Request<GetActionResultRequest>) -> Result<Response<ActionResult>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Get, self.read_result(caller, request)).await
    }

    async fn update_action_result(&self, request: Request<UpdateActionResultRequest>) -> Result<Response<ActionResult>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Put, self.store_result(caller, request)).await
    }
}

impl Reapi {
    async fn read_result(&self, caller: Caller, request: GetActionResultRequest) -> Result<ActionResult, Status> {
        caller.check_read()?;
        let (digest, _, function) = Self::digest(request.action_digest.as_ref(), request.digest_function)?;
        let meter = self.meter(&request.instance_name);
        let scope = action::Scope {
            instance: &request.instance_name,
            content: function,
        };
        let result = self.complete_result(scope, &digest).await?;
        let Some(mut result) = result else {
            meter.misses.inc();
            return Err(Error::NotFound.into());
        };
        meter.hits.inc();
        inline::shrink(&mut result, RESPONSE_MAX);
        inline::fill(&self.cache, scope, &request, &mut result, RESPONSE_MAX).await?;
        meter.bytes_out.inc_by(result.encoded_len() as u64);
        Ok(result)
    }

    async fn store_result(&self, caller: Caller, request: UpdateActionResultRequest) -> Result<ActionResult, Status> {
        caller.check_write(&request.instance_name)?;
        let (digest, _, function) = Self::digest(request.action_digest.as_ref(), request.digest_function)?;
        let bytes = request.action_result.ok_or(Error::Malformed("action_result is missing"))?;
        let mut result = parts::decode(bytes.clone())?;
        let scope = action::Scope {
            instance: &request.instance_name,
            content: function,
        };
        action::admit(&self.cache, scope, &mut result).await?;
        inline::shrink(&mut result, RESPONSE_MAX);
        let id = action_id(&request.instance_name, &digest, function);
        let meter = self.meter(&request.instance_name);
        meter.bytes_in.inc_by(bytes.len() as u64);
        // The original bytes keep fields that this server does not know.
        self.cache.put(id, bytes, Coding::Identity).await?;
        meter.stored.inc();
        Ok(result)
    }

    /// Returns the result of an action if all its outputs are present. An undecodable result is a miss.
    async fn complete_result(&self, scope: action::Scope<'_>, digest: &Key) -> Result<Option<ActionResult>, Error> {
        let id = action_id(scope.instance, digest, scope.content);
        let Some(value) = self.cache.read(id, action::RESULT_MAX).await? else {
            return Ok(None);
        };
        let Ok(mut result) = parts::decode(value) else {
            return Ok(None);
        };
        Ok(action::prepare_hit(&self.cache, scope, &mut result).await?.then_some(result))
    }
}
