//! CPU and heap profiles of the running process. Only one runs at a time, and its duration is bounded.

#[cfg(all(target_os = "linux", not(feature = "posix")))]
mod jemalloc;
#[cfg(any(not(target_os = "linux"), feature = "posix"))]
mod system_allocator;

use std::io::ErrorKind;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit};

#[cfg(all(target_os = "linux", not(feature = "posix")))]
use self::jemalloc::Sampling;
#[cfg(any(not(target_os = "linux"), feature = "posix"))]
use self::system_allocator::Sampling;
use super::pprof_format::{self, Measure};
use super::stacks::{self, Allocations, Stack};

/// The limit on duration, so that a forgotten profile does not slow the process for long.
const SECONDS_MAX: u64 = 60;
/// The sampling rate. It is not a divisor of common timer rates, so periodic work is neither always missed nor always hit.
const SAMPLE_HZ: i32 = 99;

const CPU_TIME: Measure = Measure {
    name: "cpu",
    unit: "nanoseconds",
    scale: 1e9 / SAMPLE_HZ as f64,
};
const PROTOBUF: &str = "application/protobuf";

/// The image that is returned if the process used no CPU time.
const IDLE_SVG: &[u8] = br#"<svg xmlns="http://www.w3.org/2000/svg" width="480" height="60"><text x="20" y="35">no CPU time was used while sampling</text></svg>"#;

/// CPU and heap profiles share this permit, because each would distort the other.
static RUNNING: Semaphore = Semaphore::const_new(1);

#[derive(Deserialize)]
struct Options {
    #[serde(default = "Options::default_seconds")]
    seconds: u64,
    /// `folded` selects folded stacks, and `pprof` the format of `go tool pprof`.
    #[serde(default)]
    format: String,
}

impl Options {
    fn default_seconds() -> u64 {
        10
    }

    /// Returns the profile's duration and the permit to run it, or an error response.
    fn admit(&self) -> Result<(Duration, SemaphorePermit<'static>), Response> {
        if !(1..=SECONDS_MAX).contains(&self.seconds) {
            let fault = format!("seconds = {}: expected 1 to {SECONDS_MAX}\n", self.seconds);
            return Err((StatusCode::BAD_REQUEST, fault).into_response());
        }
        let permit = RUNNING
            .try_acquire()
            .map_err(|_| (StatusCode::TOO_MANY_REQUESTS, "another profile is running\n").into_response())?;
        Ok((Duration::from_secs(self.seconds), permit))
    }

    fn with_pprof_default(mut self) -> Options {
        if self.format.is_empty() {
            "pprof".clone_into(&mut self.format);
        }
        self
    }

    /// Returns `None` if the request is for the profiler's own format.
    fn encode(&self, measure: &Measure, stacks: impl FnOnce() -> Vec<Stack>) -> Option<Response> {
        match self.format.as_str() {
            "folded" => Some(stacks::folded(&stacks()).into_response()),
            "pprof" => {
                let profile = pprof_format::encode(&stacks(), measure, Duration::from_secs(self.seconds));
                Some(([(header::CONTENT_TYPE, PROTOBUF)], profile).into_response())
            }
            _ => None,
        }
    }
}

pub fn routes() -> Router {
    // As in TiKV, the content type of the request selects the format.
    let cpu = async |headers: HeaderMap, Query(options): Query<Options>| {
        let is_protobuf = headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == PROTOBUF);
        cpu(if is_protobuf { options.with_pprof_default() } else { options }).await
    };
    let heap = async |Query(options): Query<Options>| heap(options, Allocations::Live).await;
    Router::new()
        .route("/debug/pprof/profile", get(cpu))
        .route("/debug/pprof/heap", get(heap))
}

/// The profiles of Go's runtime that TiDB reads from PD, as far as this process has an equivalent.
pub fn pd_routes() -> Router {
    let profile = async |Path(name): Path<String>, Query(options): Query<Options>| match name.as_str() {
        "profile" => cpu(options.with_pprof_default()).await,
        "heap" => heap(options.with_pprof_default(), Allocations::Live).await,
        "allocs" => heap(options.with_pprof_default(), Allocations::All).await,
        _ => {
            let reason = "Ferrite has no Go runtime; its profiles are profile, heap and allocs\n";
            (StatusCode::NOT_IMPLEMENTED, reason).into_response()
        }
    };
    Router::new().route("/pd/api/v1/debug/pprof/{name}", get(profile))
}

/// Returns an error response if the process's binary no longer has a path, for example because a package has replaced it. The
/// symbolizer opens the binary by its path, so a profile would silently lack the names of all functions.
fn reject_without_binary() -> Option<Response> {
    let reason =
        "this process's binary was replaced or removed, so its functions have no names; restart the node to profile it\n";
    let exists = std::env::current_exe().is_ok_and(|binary| binary.exists());
    (!exists).then(|| (StatusCode::CONFLICT, reason).into_response())
}

/// Profiles the CPU. The default format is an SVG flame graph.
async fn cpu(options: Options) -> Response {
    let (span, _running) = match options.admit() {
        Ok(admitted) => admitted,
        Err(rejection) => return rejection,
    };
    let profiler = match pprof::ProfilerGuardBuilder::default()
        .frequency(SAMPLE_HZ)
        .blocklist(platform::system::SYSTEM_LIBRARIES)
        .build()
    {
        Ok(profiler) => profiler,
        Err(error) => return failed("start the profiler", error),
    };
    tokio::time::sleep(span).await;
    // Symbolizing addresses reads the binary's debug information, which is too slow for a network thread.
    let drawn = tokio::task::spawn_blocking(move || {
        if let Some(rejection) = reject_without_binary() {
            return Ok(rejection);
        }
        let mut svg = Vec::new();
        let report = profiler.report().build()?;
        if let Some(response) = options.encode(&CPU_TIME, || stacks::cpu(&report)) {
            return Ok(response);
        }
        if report.data.is_empty() {
            svg.extend_from_slice(IDLE_SVG)
        } else {
            report.flamegraph(&mut svg)?
        }
        Ok::<_, pprof::Error>(([(header::CONTENT_TYPE, "image/svg+xml")], svg).into_response())
    });
    match drawn.await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => failed("render the profile", error),
        Err(error) => failed("render the profile", error),
    }
}

/// Profiles the memory that is allocated during the requested time. The default format is jemalloc's, for `jeprof`.
async fn heap(options: Options, allocations: Allocations) -> Response {
    let (span, _running) = match options.admit() {
        Ok(admitted) => admitted,
        Err(rejection) => return rejection,
    };
    let sampling = match Sampling::start() {
        Ok(sampling) => sampling,
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            return (StatusCode::NOT_IMPLEMENTED, format!("{error}\n")).into_response();
        }
        Err(error) => return failed("start heap sampling", error),
    };
    tokio::time::sleep(span).await;
    let measure = Measure {
        name: match allocations {
            Allocations::Live => "inuse_space",
            Allocations::All => "alloc_space",
        },
        unit: "bytes",
        scale: 1.0,
    };
    let respond = move |dump: Vec<u8>| {
        let encoded = options.encode(&measure, || stacks::heap(&dump, allocations));
        // jemalloc's own format has only addresses.
        match encoded {
            Some(named) => reject_without_binary().unwrap_or(named),
            None => dump.into_response(),
        }
    };
    match tokio::task::spawn_blocking(move || sampling.dump().map(respond)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => failed("write the heap profile", error),
        Err(error) => failed("write the heap profile", error),
    }
}

fn failed(action: &str, error: impl std::error::Error) -> Response {
    (
        StatusCode::INTERNAL_SERVER_ERROR,
        format!("{action}: {}\n", base::log::chain(&error)),
    )
        .into_response()
}
