//! The routes that `ferrite ctl debug support-bundle` reads. The store and PD ports serve them too, because a status port may
//! listen only on loopback.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use base::log_buffer::{self, Line};
use dashboard::Audience;
use tokio::sync::Semaphore;

use super::Status;
use crate::log_file::old_path;

/// How much of the end of `log.file` is served.
const LOG_BYTES_MAX: u64 = 16 << 20;

/// Limits the memory and the blocking threads that reads of the log file take.
static READING: Semaphore = Semaphore::const_new(1);

pub(super) fn routes(status: &Arc<Status>) -> Router {
    Router::new()
        .route(
            "/debug/support/status",
            get(|State(status): State<Arc<Status>>| async move { Json(status.report().await) }),
        )
        .route("/debug/support/config", get(super::settings::show))
        .route("/debug/support/metrics", get(super::metrics))
        .route("/debug/support/log", get(recent_log))
        .route("/debug/support/log-file", get(log_file))
        .with_state(status.clone())
}

/// An anonymous status port serves no logs, because they can contain keys.
pub(super) fn status_port_routes(status: &Arc<Status>) -> Router {
    match status.audience {
        Audience::Anonymous => Router::new(),
        Audience::Clients => routes(status),
    }
}

/// Serves the lines in memory, which exist even if the log goes to standard error or its disk is full.
async fn recent_log() -> String {
    let format = |Line { time, level, text }| {
        let time = jiff::Timestamp::from_millisecond(time.0 as i64).unwrap_or_default();
        format!("{time:.3} {level:>5} {text}\n")
    };
    log_buffer::lines().into_iter().map(format).collect()
}

/// Serves the end of `log.file`, which also covers earlier runs. The body is empty if there is no file.
async fn log_file(State(status): State<Arc<Status>>) -> Result<Vec<u8>, (StatusCode, String)> {
    let path = status.config.borrow().log.file.clone();
    if path.as_os_str().is_empty() {
        return Ok(Vec::new());
    }
    let permit = READING.acquire().await;
    let read = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let newest = read_end(&path, LOG_BYTES_MAX)?;
        let older = read_end(&old_path(&path, 1), LOG_BYTES_MAX - newest.len() as u64)?;
        Ok([older, newest].concat())
    });
    let read: io::Result<_> = read.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    read.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("read log.file: {error}\n")))
}

/// Returns nothing unless `path` is a regular file.
fn read_end(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if let Some(meta) = fs::metadata(path).ok().filter(fs::Metadata::is_file) {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(meta.len().saturating_sub(bytes_max)))?;
        file.take(bytes_max).read_to_end(&mut content)?;
    }
    Ok(content)
}
