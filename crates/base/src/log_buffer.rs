//! The most recent log lines of the process, kept in memory so that they can be searched wherever the log itself goes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Layer};

use crate::WallTime;

const LINES_MAX: usize = 4096;
const LINE_BYTES_MAX: usize = 1024;

static LINES: Mutex<VecDeque<Line>> = Mutex::new(VecDeque::new());

#[derive(Clone, Debug)]
pub struct Line {
    pub time: WallTime,
    pub level: Level,
    /// The module, the message and the fields.
    pub text: Arc<str>,
}

/// Oldest first.
pub fn lines() -> Vec<Line> {
    lock().iter().cloned().collect()
}

fn lock() -> MutexGuard<'static, VecDeque<Line>> {
    LINES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let mut text = format!("{}: ", event.metadata().target());
        let _incomplete = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        let text = text[..text.floor_char_boundary(LINE_BYTES_MAX)].into();
        let mut lines = lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        let (time, level) = (WallTime::now(), *event.metadata().level());
        lines.push_back(Line { time, level, text });
    }
}
