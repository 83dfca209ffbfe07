//! The `Diagnostics` service of stores and PD members, which fills TiDB's `CLUSTER_LOG`, `CLUSTER_HARDWARE`, `CLUSTER_LOAD` and
//! `CLUSTER_SYSTEMINFO` tables.

mod machine;

use std::sync::Arc;

use base::log_buffer::{self, Line};
use proto::diagnosticspb::diagnostics_server::{Diagnostics, DiagnosticsServer};
use proto::diagnosticspb::search_log_request::Target;
use proto::diagnosticspb::{LogLevel, LogMessage, SearchLogRequest, SearchLogResponse, ServerInfoRequest, ServerInfoResponse};
use regex::RegexSetBuilder;
use tokio::sync::Mutex;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, async_trait};
use tracing::Level;

const REQUEST_BYTES_MAX: usize = 16 << 10;
const COMPILED_PATTERN_BYTES_MAX: usize = 1 << 20;
const LINES_PER_RESPONSE: usize = 256;

#[derive(Default)]
struct Service {
    /// Requests take turns, so that they occupy only one blocking thread.
    turn: Arc<Mutex<()>>,
}

pub fn server() -> DiagnosticsServer {
    DiagnosticsServer::new(Service::default()).max_decoding_message_size(REQUEST_BYTES_MAX)
}

impl Service {
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let turn = self.turn.clone().lock_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|_| Status::unavailable("the server is shutting down"))
    }
}

#[async_trait]
impl Diagnostics for Service {
    async fn search_log(&self, request: Request<SearchLogRequest>) -> Result<Response<BoxStream<SearchLogResponse>>, Status> {
        let found = self.run(move || search(request.get_ref(), log_buffer::lines())).await??;
        let response = |lines: &[LogMessage]| {
            Ok(SearchLogResponse {
                messages: lines.to_vec(),
            })
        };
        let responses: Vec<_> = found.chunks(LINES_PER_RESPONSE).map(response).collect();
        Ok(Response::new(Box::pin(futures::stream::iter(responses))))
    }

    async fn server_info(&self, request: Request<ServerInfoRequest>) -> Result<Response<ServerInfoResponse>, Status> {
        let items = self.run(move || machine::describe(request.get_ref().tp())).await?;
        let items = items.map_err(|error| Status::internal(format!("cannot describe the machine: {error}")))?;
        Ok(Response::new(ServerInfoResponse { items }))
    }
}

/// A line must match all patterns. An end time of zero means no end.
fn search(request: &SearchLogRequest, lines: Vec<Line>) -> Result<Vec<LogMessage>, Status> {
    if request.target() == Target::Slow {
        return Err(Status::invalid_argument(
            "there is no separate slow log: search the normal log",
        ));
    }
    let patterns = RegexSetBuilder::new(&request.patterns)
        .size_limit(COMPILED_PATTERN_BYTES_MAX)
        .build();
    let patterns = patterns.map_err(|error| Status::invalid_argument(format!("invalid log pattern: {error}")))?;
    let matches = |line: &LogMessage| {
        line.time >= request.start_time
            && (request.end_time == 0 || line.time <= request.end_time)
            && (request.levels.is_empty() || request.levels.contains(&line.level))
            && patterns.matches(&line.message).matched_all()
    };
    Ok(lines.into_iter().map(log_message).filter(matches).collect())
}

fn log_message(line: Line) -> LogMessage {
    let level = match line.level {
        Level::TRACE => LogLevel::Trace,
        Level::DEBUG => LogLevel::Debug,
        Level::INFO => LogLevel::Info,
        Level::WARN => LogLevel::Warn,
        Level::ERROR => LogLevel::Error,
    };
    LogMessage {
        time: line.time.0 as i64,
        level: level.into(),
        message: line.text.to_string(),
    }
}
