//! Request deadlines, and [`Admission`], which limits the requests in flight. The rest is re-exported from the `limits` crate.

use std::time::Duration;

use base::priority::Priority;
pub use limits::*;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::metadata::MetadataMap;

/// Returns a request's timeout, which is the shorter of those in the gRPC metadata and the request context.
pub fn time_allowed(timeout: Option<Duration>, max_execution_ms: u64) -> Duration {
    let context = (max_execution_ms != 0).then(|| Duration::from_millis(max_execution_ms));
    [timeout, context]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or(DEADLINE_DEFAULT)
        .min(DEADLINE_MAX)
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit. A malformed value counts as absent.
pub fn grpc_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// Limits the requests in flight in the process. Further requests wait briefly, in arrival order.
///
/// Low priority may hold a quarter of the permits, so it cannot keep others waiting. High priority has a reserve of another
/// sixteenth, so it does not queue behind them.
pub struct Admission {
    permits: Semaphore,
    low_priority: Semaphore,
    reserve: Semaphore,
    wait: Duration,
}

/// The permits of an admitted request.
pub struct Admitted<'a> {
    _permits: SemaphorePermit<'a>,
    _low_priority: Option<SemaphorePermit<'a>>,
}

impl Default for Admission {
    fn default() -> Admission {
        Admission::new(REQUESTS_MAX, REQUEST_WAIT_MAX)
    }
}

impl Admission {
    pub fn new(permits: usize, wait: Duration) -> Admission {
        Admission {
            permits: Semaphore::new(permits),
            low_priority: Semaphore::new(permits.div_ceil(4)),
            reserve: Semaphore::new(permits / 16),
            wait,
        }
    }

    /// Acquires the permits of a request. Returns `None` if the wait times out.
    pub async fn enter(&self, priority: Priority) -> Option<Admitted<'_>> {
        let low_priority = match priority {
            Priority::Low => Some(self.acquire(&self.low_priority).await?),
            Priority::Medium | Priority::High => None,
        };
        let reserved = match priority {
            Priority::High => self.reserve.try_acquire().ok(),
            Priority::Low | Priority::Medium => None,
        };
        let permits = match reserved {
            Some(permits) => permits,
            None => self.acquire(&self.permits).await?,
        };
        Some(Admitted {
            _permits: permits,
            _low_priority: low_priority,
        })
    }

    /// Returns true if a request would be admitted without a wait. One that completes on the calling thread needs no permit then,
    /// because the number of threads bounds such requests.
    pub fn has_capacity(&self, priority: Priority) -> bool {
        let is_free = |semaphore: &Semaphore| semaphore.available_permits() > 0;
        match priority {
            Priority::Low => is_free(&self.low_priority) && is_free(&self.permits),
            Priority::Medium => is_free(&self.permits),
            Priority::High => is_free(&self.reserve) || is_free(&self.permits),
        }
    }

    async fn acquire<'a>(&self, semaphore: &'a Semaphore) -> Option<SemaphorePermit<'a>> {
        if let Ok(held) = semaphore.try_acquire() {
            return Some(held);
        }
        // Box the rare slow path, so that it does not enlarge every request's future.
        let held = Box::pin(tokio::time::timeout(self.wait, semaphore.acquire())).await.ok()?;
        Some(held.expect("the semaphore is never closed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listen::MESSAGE_MAX;

    /// Each row of the table starts with the limit's name and value.
    #[test]
    fn documented_limits_match_the_constants() {
        let page = include_str!("../../../docs/reference/limits.md");
        let rows = [
            ("Request message", format!("{} MiB", MESSAGE_MAX >> 20)),
            ("Key", format!("{} KiB", KEY_BYTES_MAX >> 10)),
            ("Keys and values in a response", format!("{} GiB", RESPONSE_BYTES_MAX >> 30)),
            ("Reads that wait for that memory", RESPONSES_WAITING_MAX.to_string()),
            (
                "Memory of unsent responses",
                format!(
                    "at most {} GiB, plus responses of up to {} KiB",
                    RESPONSE_BUDGET_BYTES >> 30,
                    SMALL_RESPONSE_BYTES >> 10
                ),
            ),
            ("Pending commands per `BatchCommands` stream", STREAM_COMMANDS_MAX.to_string()),
            ("Pending pessimistic lock requests per stream", STREAM_LOCKS_MAX.to_string()),
            ("Requests in flight per process", REQUESTS_MAX.to_string()),
            ("Wait for admission", format!("{} ms", REQUEST_WAIT_MAX.as_millis())),
            ("Default request timeout", format!("{} s", DEADLINE_DEFAULT.as_secs())),
            ("Maximum request timeout", format!("{} s", DEADLINE_MAX.as_secs())),
        ];
        for (what, bound) in rows {
            let row = format!("| {what} | {bound} |");
            assert!(page.contains(&row), "docs/reference/limits.md has no row `{row}`");
        }
    }

    #[test]
    fn the_shorter_time_counts() {
        let (s, ms) = (Duration::from_secs, Duration::from_millis);
        let cases = [
            (None, 0, DEADLINE_DEFAULT),
            (Some(s(2)), 0, s(2)),
            (None, 300, ms(300)),
            (Some(s(2)), 300, ms(300)),
            (Some(ms(100)), 300, ms(100)),
            (Some(s(3600)), 0, DEADLINE_MAX),
            (None, u64::MAX, DEADLINE_MAX),
        ];
        for (timeout, context, allowed) in cases {
            assert_eq!(time_allowed(timeout, context), allowed, "{timeout:?} {context}");
        }
    }

    #[test]
    fn reads_grpc_timeouts() {
        let read = |text: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", tonic::metadata::MetadataValue::from_static(text));
            grpc_timeout(&metadata)
        };
        for (text, millis) in [
            ("1H", 3_600_000),
            ("2M", 120_000),
            ("3S", 3000),
            ("4m", 4),
            ("5000u", 5),
            ("6000000n", 6),
            ("99999999m", 99_999_999),
        ] {
            assert_eq!(read(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "5", "S", "123456789S", "-1S", "+1S", "1.5S", "5 S", "5s"] {
            assert_eq!(read(text), None, "{text}");
        }
        assert_eq!(grpc_timeout(&MetadataMap::new()), None);
    }

    #[tokio::test]
    async fn admission_waits_and_then_rejects() {
        let admission = Admission::new(1, Duration::from_millis(5));
        let held = admission.enter(Priority::Medium).await.expect("free");
        assert!(admission.enter(Priority::Medium).await.is_none(), "rejected after the wait");
        drop(held);
        assert!(admission.enter(Priority::Medium).await.is_some(), "free again");
        let long_wait = Admission::new(1, Duration::from_secs(60));
        let held = long_wait.enter(Priority::Medium).await.expect("free");
        let (permit, ()) = tokio::join!(long_wait.enter(Priority::Medium), async { drop(held) });
        assert!(permit.is_some(), "a permit was released during the wait");
    }

    #[tokio::test]
    async fn admission_confines_low_priority_and_has_a_reserve_for_high() {
        let admission = Admission::new(16, Duration::from_millis(1));
        let mut held = Vec::new();
        for (priority, permits) in [(Priority::Low, 4), (Priority::Medium, 12), (Priority::High, 1)] {
            for _ in 0..permits {
                assert!(admission.has_capacity(priority));
                held.push(admission.enter(priority).await.expect("a permit is free"));
            }
            assert!(!admission.has_capacity(priority));
            assert!(admission.enter(priority).await.is_none());
        }
    }
}
