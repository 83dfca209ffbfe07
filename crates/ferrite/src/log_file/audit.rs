//! Writes the audit log to `log.audit-file`, as one JSON object per line. The file rotates as `log.file` does.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;

use anyhow::Context;
use base::WallTime;
use net::audit::Line;
use parking_lot::Mutex;
use serde::Serialize;

use super::rotation;
use crate::config::LoggingConfig;

/// A handle to the audit file, if there is one.
#[derive(Clone)]
pub struct AuditFile(Option<Arc<Mutex<Writer>>>);

struct Writer {
    /// Its `file` is the audit file.
    config: LoggingConfig,
    file: File,
    /// The last write has failed, and may have left part of a line.
    has_failed: bool,
}

#[derive(Serialize)]
struct Stamped<'a> {
    time: String,
    #[serde(flatten)]
    line: &'a Line<'a>,
}

impl AuditFile {
    /// Sends the audit log of the process to `log.audit-file`, if that is set.
    pub fn start(config: &LoggingConfig) -> anyhow::Result<AuditFile> {
        let path = &config.audit_file;
        if path.as_os_str().is_empty() {
            return Ok(AuditFile(None));
        }
        let config = LoggingConfig {
            file: path.clone(),
            ..config.clone()
        };
        let writer = Arc::new(Mutex::new(Writer {
            file: open(&config).with_context(|| format!("open audit file {}", path.display()))?,
            config,
            has_failed: false,
        }));
        let sink = writer.clone();
        net::audit::set_sink(Box::new(move |time, line| sink.lock().write(time, line)));
        Ok(AuditFile(Some(writer)))
    }

    /// Opens the configured path again, in case another program has renamed the file.
    pub fn reopen(&self) {
        let Some(mut writer) = self.0.as_ref().map(|writer| writer.lock()) else {
            return;
        };
        match open(&writer.config) {
            Ok(file) => writer.file = file,
            Err(error) => tracing::error!(%error, "failed to reopen the audit file; continuing in the old one"),
        }
    }
}

impl Writer {
    fn write(&mut self, time: WallTime, line: &Line<'_>) -> bool {
        let time = jiff::Timestamp::from_millisecond(time.0 as i64).unwrap_or_default();
        let time = format!("{time:.3}");
        let json = serde_json::to_string(&Stamped { time, line }).expect("a line consists of strings and numbers");
        // If a new file cannot be started, the line goes to the old one, and the next line tries again.
        if let Ok(Some(next)) = rotation::successor(&self.config, &self.file) {
            self.file = next;
        }
        let separator = if self.has_failed { "\n" } else { "" };
        let written = self.file.write_all(format!("{separator}{json}\n").as_bytes());
        if let Some(error) = written.as_ref().err().filter(|_| !self.has_failed) {
            tracing::error!(%error, "failed to write the audit file; its lines go to this log instead");
        }
        self.has_failed = written.is_err();
        written.is_ok()
    }
}

fn open(config: &LoggingConfig) -> io::Result<File> {
    config.file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::options().append(true).create(true).mode(0o600).open(&config.file)
}
