//! Structured logging to standard error, and the formatting of error chains.

mod queue;
mod repeats;
mod throttle;

use std::error::Error;
use std::fmt;
use std::io::{IsTerminal, Write as _};
use std::sync::{Mutex, OnceLock, PoisonError};

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use self::queue::{Kind, Notice, Queue};
use self::repeats::RepeatLimit;
pub use self::throttle::Throttle;

/// The filter of the process, and its source text.
static FILTER: OnceLock<(reload::Handle<Targets, Registry>, Mutex<String>)> = OnceLock::new();

/// Exists after [`init_queued`].
static QUEUE: OnceLock<Queue> = OnceLock::new();
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// These log only warnings and errors, unless the filter names them.
const LIBRARIES: [&str; 2] = ["raft_engine", "pprof"];

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Logs `tracing` events to standard error. `level` is a level, or a filter such as `info,raftstore=debug`. Fails if it is
/// invalid. A second call does nothing, so every test may call it.
pub fn init(level: &str, format: LogFormat) -> Result<(), String> {
    install(level, format, None)
}

/// As [`init`], for a process that must neither wait for its log nor flood it. The thread `log` writes the lines, and repeated
/// messages are limited. Call [`flush`] before the process ends.
pub fn init_queued(level: &str, format: LogFormat) -> Result<(), String> {
    let queue = QUEUE.get_or_init(|| {
        crate::thread::spawn("log", || write_lines(QUEUE.wait()));
        Queue::new(QUEUE_BYTES_MAX)
    });
    install(level, format, Some(queue))
}

/// Waits until all lines so far are written. Returns false after a second if standard error is blocked.
pub fn flush() -> bool {
    QUEUE.get().is_none_or(Queue::flush)
}

/// Prints the last words of a process to standard error, after its log. Unlike `eprintln!` it does not panic on a full disk, and
/// it waits no longer than [`flush`] if the log is queued.
pub fn print_last(text: &str) {
    let line = format!("{}\n", crate::secret::redact(text)).into_bytes();
    match QUEUE.get() {
        Some(queue) => queue.push(Kind::Ordinary, line),
        None => drop(std::io::stderr().write_all(&line)),
    }
    flush();
}

fn write_lines(queue: &Queue) {
    loop {
        match queue.write_until_notice(&mut std::io::stderr()) {
            Notice::Dropped { lines } => tracing::warn!(lines, "dropped log lines, because the output was blocked or failed"),
            Notice::Repeated { source } => tracing::warn!(source, "a message repeats too often: omitting it for up to 10 s"),
        }
    }
}

fn install(level: &str, format: LogFormat, queue: Option<&'static Queue>) -> Result<(), String> {
    let subscriber = tracing_subscriber::registry().with(reloadable(level)?);
    let subscriber = subscriber.with(queue.map(RepeatLimit::new)).with(crate::log_buffer::Recorder);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(queue.map_or_else(|| BoxMakeWriter::new(std::io::stderr), BoxMakeWriter::new))
        .with_ansi(std::io::stderr().is_terminal());
    let _already_set = match format {
        LogFormat::Text => subscriber.with(lines).try_init(),
        LogFormat::Json => subscriber.with(lines.json()).try_init(),
    };
    Ok(())
}

fn reloadable(filter: &str) -> Result<reload::Layer<Targets, Registry>, String> {
    let (layer, handle) = reload::Layer::new(read_filter(filter)?);
    FILTER.get_or_init(|| (handle, Mutex::new(filter.to_owned())));
    Ok(layer)
}

/// The current filter. It is empty before [`init`].
pub fn filter() -> String {
    let text = FILTER
        .get()
        .map(|(_, text)| text.lock().unwrap_or_else(PoisonError::into_inner).clone());
    text.unwrap_or_default()
}

/// Replaces the filter that [`init`] installed. An invalid one changes nothing.
pub fn set_filter(filter: &str) -> Result<(), String> {
    let (handle, text) = FILTER.get().ok_or("logging is not initialized")?;
    let mut text = text.lock().unwrap_or_else(PoisonError::into_inner);
    handle.reload(read_filter(filter)?).map_err(|error| error.to_string())?;
    filter.clone_into(&mut text);
    Ok(())
}

/// Validates a filter for [`init`].
pub fn check_filter(filter: &str) -> Result<(), String> {
    read_filter(filter).map(drop)
}

/// Parses comma-separated parts: a default level (`info` if absent), or `module=level` for a module and its children.
fn read_filter(filter: &str) -> Result<Targets, String> {
    let level = |word: &str| {
        word.parse::<LevelFilter>()
            .map_err(|_| format!("`{word}` is not a log level"))
    };
    let is_module = |name: &str| name.chars().all(|letter| letter.is_alphanumeric() || "_:".contains(letter));
    let mut parts = filter.split(',').map(str::trim);
    // At every start, `pipe_builder` reports the Raft log's preallocated tail as corruption. Our log detects real corruption
    // itself.
    let defaults = Targets::new()
        .with_default(LevelFilter::INFO)
        .with_targets(LIBRARIES.map(|library| (library, LevelFilter::WARN)))
        .with_target("raft_engine::file_pipe_log::pipe_builder", LevelFilter::ERROR);
    parts.try_fold(defaults, |targets, part| match part.split_once('=') {
        None => {
            let level = level(part)?;
            let library_levels = LIBRARIES.map(|library| (library, level.min(LevelFilter::WARN)));
            let unnamed = library_levels
                .into_iter()
                .filter(|(library, _)| !filter.contains(&format!("{library}=")));
            Ok(targets.with_default(level).with_targets(unnamed))
        }
        Some((module, word)) if is_module(module) => Ok(targets.with_target(module, level(word)?)),
        Some((other, _)) => Err(format!("`{other}` is not a module path, such as raftstore::peer")),
    })
}

/// Formats an error with its causes: `write raft log: no space left on device`.
pub fn chain<'a>(error: &'a (dyn Error + 'a)) -> impl fmt::Display + 'a {
    struct Chain<'a>(&'a (dyn Error + 'a));
    impl fmt::Display for Chain<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{}", self.0)?;
            let mut cause = self.0.source();
            while let Some(error) = cause {
                write!(f, ": {error}")?;
                cause = error.source();
            }
            Ok(())
        }
    }
    Chain(error)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn longest_module_path_wins() {
        let filter = read_filter("warn, raftstore=debug,raftstore::log=error").expect("is a filter");
        assert!(filter.would_enable("raftstore::peer", &Level::DEBUG));
        assert!(!filter.would_enable("raftstore::log::engine", &Level::WARN));
        assert!(filter.would_enable("pd", &Level::WARN));
        assert!(!filter.would_enable("pd", &Level::INFO));
        let filter = read_filter("raftstore=debug").expect("is a filter");
        assert!(filter.would_enable("pd", &Level::INFO) && !filter.would_enable("pd", &Level::DEBUG));
    }

    #[test]
    fn libraries_stay_quiet_unless_the_filter_names_them() {
        let enables = |filter, level| read_filter(filter).expect(filter).would_enable("raft_engine::engine", &level);
        for filter in ["info", "info,raftstore=debug", "raftstore=debug", "debug"] {
            assert!(enables(filter, Level::WARN) && !enables(filter, Level::INFO), "{filter}");
        }
        assert!(enables("raft_engine=debug,info", Level::DEBUG));
        assert!(!enables("error", Level::WARN));
    }

    #[test]
    fn misspelled_filter_is_rejected() {
        for (filter, word) in [("inof", "`inof`"), ("info,pd=degub", "`degub`"), ("[span]=debug", "`[span]`")] {
            assert!(check_filter(filter).expect_err(filter).starts_with(word));
        }
    }
}
