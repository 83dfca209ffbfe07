//! Turns the rows of [`net::rpcs::tikv`] into the methods of the `Tikv` service, and into traits of their messages.

use net::rpcs::{Rpc, tikv};
use net::tenants::{Caller, Rights};
use net::{limits, listen, request_memory};
use proto::Framed;
use proto::ferrite_read::SafeTsResponse;
use proto::incoming::{Batches, Memory};
use proto::kvrpcpb::*;
use proto::tikvpb::BatchCommandsRequest;
use proto::tikvpb::tikv_server::Tikv;
use storage::call::OpKind;
use storage::error::{self, WireError};
use storage::trace::Trace;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, async_trait};

use super::batch_commands::BatchCommands;
use super::exec_details::{self, Timeline, Units};
use super::guard::mask;
use super::metrics::REJECTED;
use super::{Arrival, TikvService, error_response};

/// What a row says about its request.
pub(super) trait Unary: Sized + Send + 'static {
    type Response: Reply;
    const METHOD: Method = Self::Response::METHOD;
    const ROW: &Rpc = &tikv::UNARY[Self::METHOD as usize];

    /// Returns `None` if the request addresses no region.
    fn context(&self) -> Option<&Context>;

    /// The name of the RPC in the audit log.
    fn action() -> String {
        format!("{}/{}", tikv::SERVICE, Self::ROW.method)
    }
}

/// What a row says about its response.
pub(super) trait Reply: Default + Send + 'static {
    const METHOD: Method;

    /// Returns a response that reports `error` in the fields that clients check.
    fn failed(error: WireError) -> Self;

    /// Returns true if one of those fields is set.
    fn has_failed(&self) -> bool;

    /// Hides other tenants' regions in the region error.
    fn mask_regions(&mut self, _: &Rights) {}

    /// Adds the execution details of a request that has ended.
    fn set_details(&mut self, _: Timeline, _: &Trace) {}
}

/// Rejects a unary request that was discarded for lack of memory. The error is that of a read, because nothing was written.
fn reject_unread<A: Reply>() -> Result<Response<A>, Status> {
    REJECTED.with_label_values(&["memory"]).inc();
    let reason = request_memory::BUSY_REASON;
    let response = A::failed(error::of_region(engine::kv::Error::Busy { reason }, OpKind::Read).for_unary());
    if response.has_failed() {
        Ok(Response::new(response))
    } else {
        // The response has no field for errors.
        Err(Status::resource_exhausted(reason))
    }
}

/// Expands to `$code`, unless the column `keys` is `none`.
macro_rules! if_keys {
    (none, { $($code:tt)* } $(else { $($otherwise:tt)* })?) => { $($($otherwise)*)? };
    ($keys:ident, { $($code:tt)* } $(else { $($otherwise:tt)* })?) => { $($code)* };
}

/// Implements [`Reply`] from the columns `keys`, `errors` and `details`.
macro_rules! reply {
    ($method:ident -> $response:ty, $keys:ident, $report:ident($($field:ident),*) $(, $units:ident)?) => {
        impl Reply for $response {
            const METHOD: Method = Method::$method;

            fn failed(failure: WireError) -> Self {
                let mut response = Self::default();
                let Self { $($field,)* .. } = &mut response;
                error_response::$report(failure $(, $field)*);
                response
            }

            fn has_failed(&self) -> bool {
                false $(|| error_response::is_set(&self.$field))*
            }

            if_keys!($keys, {
                fn mask_regions(&mut self, rights: &Rights) {
                    mask::$keys(rights, &mut self.region_error);
                }
            });

            $(fn set_details(&mut self, timeline: Timeline, trace: &Trace) {
                self.exec_details_v2 = Some(exec_details::of(Units::$units, timeline, trace));
            })?
        }
    };
}

/// Defines [`Method`], and implements [`Unary`], [`Reply`] and the service. `batch_commands::dispatch` uses the column `batch`.
macro_rules! methods {
    ($($rpc:expr => $method:ident($request:ty) -> $response:ty {
        keys: $keys:ident, errors: $report:ident $fields:tt $(, details: $units:ident)? $(, batch: $task:ident $command:tt)?
    })*) => {
        /// The discriminant indexes the rows and the latency histograms, which avoids a lookup by name.
        #[derive(Clone, Copy)]
        #[allow(non_camel_case_types)] // The variants have the names of the trait's methods.
        pub(super) enum Method {
            $($method,)*
            safe_ts,
        }

        impl Method {
            /// In the order of the variants.
            pub const NAMES: &[&str] = &[$(stringify!($method),)* "safe_ts"];
        }

        $(impl Unary for $request {
            type Response = $response;

            fn context(&self) -> Option<&Context> {
                if_keys!($keys, { self.context.as_deref() } else { None })
            }
        })*

        $(reply!($method -> $response, $keys, $report $fields $(, $units)?);)*

        #[async_trait]
        impl Tikv for TikvService {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let arrival = Arrival::read(limits::grpc_timeout(request.metadata()));
                let caller = Caller::of(&request);
                let (_, mut extensions, request) = request.into_parts();
                let memory = extensions.remove::<Memory>();
                if matches!(memory, Some(Memory::Denied)) {
                    return reject_unread();
                }
                self.handlers.guarded(caller, request, arrival).await.map(Response::new)
            })*

            async fn batch_commands_encoded(
                &self,
                request: Request<Batches<BatchCommandsRequest>>,
            ) -> Result<Response<BoxStream<Framed>>, Status> {
                let caller = Caller::of(&request);
                let is_admin = !request.metadata().contains_key(listen::NOT_ADMIN.as_str());
                let messages = request_memory::metered(request.into_inner().into_messages());
                let commands = BatchCommands::new(self.handlers.clone(), messages);
                Ok(Response::new(Box::pin(commands.with_admin_role(is_admin).of(caller))))
            }
        }
    };
}

net::unary_tikv_rpcs!(methods);

// It belongs to the service `ReplicaReads`, which tenants cannot call, but runs like the requests of clients.
reply!(safe_ts -> SafeTsResponse, none, region_only(region_error));
