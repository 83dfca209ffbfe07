//! Writes the lines of the audit log, to the process's log or to a file of their own.

use std::sync::OnceLock;

use base::WallTime;
use serde::Serialize;

/// Stores a line with its time. Returns false if it could not.
pub type Sink = Box<dyn Fn(WallTime, &Line<'_>) -> bool + Send + Sync>;

static SINK: OnceLock<Sink> = OnceLock::new();

/// One event. It holds no keys, values or credentials.
#[derive(Debug, Default, Serialize)]
pub struct Line<'a> {
    pub message: &'static str,
    /// The common names of the certificate, if there is one, and the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<&'a str>,
    /// The node that forwarded the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<&'a str>,
    /// The RPC, or the HTTP method and target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response: Option<&'a str>,
    /// The names of the settings that have changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed: Option<&'a str>,
    /// How often this caller was denied this action in the current window, if it was more than once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
}

/// Sends all further lines to `sink`. Those that it fails to store go to the process's log. A second call has no effect.
pub fn set_sink(sink: Sink) {
    SINK.get_or_init(|| sink);
}

/// Records a change of this process's settings.
pub fn record_settings(message: &'static str, changed: &[String]) {
    let line = Line {
        message,
        changed: Some(&changed.join(", ")),
        ..Line::default()
    };
    // Operators look for the result of a reload in the process's log, so it goes there too.
    let _is_stored = line.store();
    line.log_info();
}

macro_rules! log {
    ($level:ident, $line:ident) => {
        tracing::$level!(
            target: "audit",
            caller = $line.caller,
            via = $line.via,
            action = $line.action,
            status = $line.status,
            request = $line.request.map(tracing::field::display),
            response = $line.response,
            changed = $line.changed,
            count = $line.count,
            "{}",
            $line.message
        )
    };
}

impl Line<'_> {
    pub(super) fn write(&self) {
        if !self.store() {
            self.log_info();
        }
    }

    /// For repeats beyond the limit.
    pub(super) fn log_debug(&self) {
        log!(debug, self);
    }

    fn log_info(&self) {
        log!(info, self);
    }

    fn store(&self) -> bool {
        SINK.get().is_some_and(|sink| sink(WallTime::now(), self))
    }
}
