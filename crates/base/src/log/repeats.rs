//! Limits how often each statement in the code logs, so that no lasting fault floods the log.

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::Throttle;
use super::queue::{DROPPED, Kind, Queue};
use crate::MonoTime;

/// Per statement and ten seconds.
const LINES_MAX: u64 = 50;

/// Exempts audit records, and the levels that an operator enables to see every event.
pub(super) struct RepeatLimit {
    throttle: Throttle,
    queue: &'static Queue,
}

impl RepeatLimit {
    pub fn new(queue: &'static Queue) -> RepeatLimit {
        let throttle = Throttle::new(LINES_MAX);
        RepeatLimit { throttle, queue }
    }
}

impl<S: Subscriber> Layer<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _context: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || Kind::of(metadata) == Kind::Audit {
            return true;
        }
        // An event is named after its file and line.
        let source = metadata.name().trim_start_matches("event ");
        let number = self.throttle.count(source, MonoTime::now());
        if number == LINES_MAX + 1 {
            // A layer cannot log by itself.
            self.queue.note_repeats(source);
        }
        if number > LINES_MAX {
            DROPPED.with_label_values(&["repeated"]).inc();
        }
        number <= LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;
    use crate::log::queue::Notice;
    use crate::log_buffer::{self, Recorder};

    #[test]
    fn each_statement_has_its_own_limit_and_audit_records_have_none() {
        let queue: &Queue = Box::leak(Box::new(Queue::new(1)));
        let subscriber = tracing_subscriber::registry().with(RepeatLimit::new(queue)).with(Recorder);
        tracing::subscriber::with_default(subscriber, || {
            for number in 0..60 {
                tracing::warn!(number, "frequent");
                tracing::info!(target: "audit", "recorded");
            }
            tracing::warn!("rare");
        });
        let count = |word| log_buffer::lines().iter().filter(|line| line.text.contains(word)).count();
        assert_eq!(["frequent", "recorded", "rare"].map(count), [50, 60, 1]);
        let notice = queue.write_until_notice(&mut Vec::new());
        assert!(matches!(notice, Notice::Repeated { source } if source.starts_with(file!())));
    }
}
