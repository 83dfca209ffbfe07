//! Starts the handler of a command, according to its row in [`net::rpcs::tikv`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use net::access::Role;
use net::tenants::Caller;
use proto::kvrpcpb::{GcResponse, ImportResponse, KeyError, RawCoprocessorResponse};
use proto::tikvpb::batch_commands_request::request::Cmd as Request;
use proto::tikvpb::batch_commands_response::response::Cmd as Response;
use proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsEmptyResponse};
use storage::error::{WireError, response_budget_exhausted};
use tonic::{Code, Status};

use crate::service::Arrival;
use crate::service::handlers::scans::{Encoded, WithPairs};
use crate::service::handlers::{Handler, Handlers};
use crate::service::methods::Reply;

/// The longest delay that an empty command may request.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The response to a command. It is `None` for an unknown command, and for a write whose outcome is unknown.
pub type Answer = WithPairs<Option<Response>>;

/// A command in flight. Each kind has its own future type, because a common one would be as large as the largest and expensive
/// to move.
pub type Work = BoxFuture<'static, Result<Answer, Status>>;

/// Where a command waits if its first poll does not complete it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WaitsIn {
    OwnTask,
    /// For a command that then usually only waits for a Raft entry.
    SharedTask,
}

/// What a command takes from its stream.
pub struct Dispatcher<'a> {
    pub handlers: &'a Arc<Handlers>,
    pub caller: &'a Caller,
    pub is_admin: bool,
    pub arrival: Arrival,
}

macro_rules! dispatch {
    ($($rpc:expr => $method:ident($request:ty) -> $response:ty {
        keys: $keys:ident, errors: $report:ident $fields:tt $(, details: $units:ident)? $(, batch: $task:ident($command:ident))?
    })*) => {
        impl Dispatcher<'_> {
            fn start_by_row(self, command: Option<Request>) -> (Work, WaitsIn) {
                let cmd = match command {
                    $($(Some(Request::$command(request)) => {
                        let wrap = |response| Answer::from(Some(Response::$command(response)));
                        return (self.run(request, wrap), WaitsIn::$task);
                    })?)*
                    Some(Request::Empty(request)) => return (Box::pin(empty(request)), WaitsIn::OwnTask),
                    Some(Request::RawCoprocessor(_)) => Some(Response::RawCoprocessor(RawCoprocessorResponse {
                        error: unsupported("RawCoprocessor"),
                        ..Default::default()
                    })),
                    Some(Request::Import(_)) => Some(Response::Import(ImportResponse {
                        error: unsupported("KvImport"),
                        ..Default::default()
                    })),
                    Some(Request::Gc(_)) => Some(Response::Gc(GcResponse {
                        error: Some(Box::new(KeyError { abort: unsupported("KvGC"), ..Default::default() })),
                        ..Default::default()
                    })),
                    // The protocol has no response type for a command that it does not define.
                    None => None,
                };
                (ready(Answer::from(cmd)), WaitsIn::OwnTask)
            }
        }
    };
}

net::unary_tikv_rpcs!(dispatch);

impl Dispatcher<'_> {
    /// Returns the future that runs a command.
    pub fn start(self, command: Option<Request>) -> (Work, WaitsIn) {
        let scan = match command {
            Some(Request::Scan(scan)) => self.run(Encoded(scan), |found| with_command(found, Response::Scan)),
            Some(Request::RawScan(scan)) => self.run(Encoded(scan), |found| with_command(found, Response::RawScan)),
            other => return self.start_by_row(other),
        };
        (scan, WaitsIn::OwnTask)
    }

    /// Checks the role and writes the audit log, which the listener does only for unary calls.
    fn run<Q: Handler>(self, request: Q, wrap: impl FnOnce(Q::Response) -> Answer + Send + 'static) -> Work {
        const {
            let is_known = matches!(Q::ROW.role, Role::Client | Role::Admin);
            assert!(is_known, "a stream knows only whether its client is an admin");
        }
        if Q::ROW.role == Role::Admin && !self.is_admin {
            let denial = format!("permission denied: {}", Role::Admin.denial(Q::DESCRIPTION));
            let error = WireError::Text(self.caller.deny(&Q::action(), denial));
            return ready(wrap(Q::Response::failed(error)));
        }
        let (handlers, arrival) = (self.handlers.clone(), self.arrival);
        let respond = |result: Result<Q::Response, Status>| match result {
            // The outcome is unknown. Clients treat a response without a command like a failed call, for this command only.
            Err(status) if status.code() == Code::Unavailable => Ok(Answer::default()),
            result => result.map(wrap),
        };
        if const { Q::ROW.is_audited() } {
            let caller = self.caller.clone();
            return Box::pin(async move {
                let result = handlers.guarded(caller.clone(), request, arrival).await;
                let outcome = match &result {
                    Ok(response) if !response.has_failed() => Ok(()),
                    Err(status) if status.code() == Code::Unavailable => Err("undetermined"),
                    Ok(_) | Err(_) => Err("failed"),
                };
                caller.record_change(&Q::action(), outcome);
                respond(result)
            });
        }
        // This spares other callers a reference count that the whole connection shares.
        let caller = if self.caller.is_tenant() {
            self.caller.clone()
        } else {
            Caller::default()
        };
        Box::pin(async move { respond(handlers.guarded(caller, request, arrival).await) })
    }
}

/// Returns a retryable error to send in place of the answer to a read. The results of other commands must be delivered.
pub fn busy_instead_of(answer: &Answer) -> Option<Answer> {
    fn busy<R: Reply>() -> R {
        R::failed(response_budget_exhausted())
    }
    let response = match answer.response.as_ref()? {
        Response::Get(_) => Response::Get(busy()),
        Response::BatchGet(_) => Response::BatchGet(busy()),
        Response::Scan(_) => Response::Scan(busy()),
        Response::RawGet(_) => Response::RawGet(busy()),
        Response::RawBatchGet(_) => Response::RawBatchGet(busy()),
        Response::RawScan(_) => Response::RawScan(busy()),
        Response::Coprocessor(_) => Response::Coprocessor(busy()),
        _ => return None,
    };
    Some(Answer::from(Some(response)))
}

/// A rejection is a response, because a status would end the other commands of the stream.
fn ready(answer: Answer) -> Work {
    Box::pin(std::future::ready(Ok(answer)))
}

fn with_command<A>(found: WithPairs<A>, command: fn(A) -> Response) -> Answer {
    Answer {
        response: Some(command(found.response)),
        pairs: found.pairs,
    }
}

fn unsupported(what: &str) -> String {
    format!("{what} is not supported by Ferrite")
}

async fn empty(request: BatchCommandsEmptyRequest) -> Result<Answer, Status> {
    if request.delay_time != 0 {
        tokio::time::sleep(Duration::from_millis(request.delay_time).min(DELAY_MAX)).await;
    }
    let test_id = request.test_id;
    Ok(Answer::from(Some(Response::Empty(BatchCommandsEmptyResponse { test_id }))))
}
