//! Measures the CPU time of the parts of a process that only one thread at a time can run.
//!
//! A part with a tenth of the CPU time limits the process to ten cores, so even a small machine shows what a large one could use.
//! Wall time would not do, because it includes the waits for a disk and for a core. Reading a thread's CPU time is a system call,
//! so only a random sample of the calls is measured.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use prometheus::CounterVec;

use crate::time::thread_time;

/// One call in this many is measured.
const CALLS_PER_SAMPLE: u32 = 64;

static SECONDS: LazyLock<CounterVec> = LazyLock::new(|| {
    super::float_counters(
        "ferrite_server_serial_cpu_seconds_total",
        "CPU time of the parts that only one thread of a store or of a connection can run at once, estimated from a sample",
        &["part"],
    )
});

/// Measures until it is dropped, which must happen on the same thread.
#[must_use]
pub struct SerialTimer(Option<(&'static str, Duration)>);

impl SerialTimer {
    /// `part` is the label in `ferrite_server_serial_cpu_seconds_total`.
    pub fn start(part: &'static str) -> SerialTimer {
        SerialTimer(is_sampled().then(|| {
            // Excludes the cost of the clock, which is as high as that of a short part.
            let (first, second) = (thread_time(), thread_time());
            (part, second + second.saturating_sub(first))
        }))
    }
}

impl Drop for SerialTimer {
    fn drop(&mut self) {
        if let Some((part, started)) = self.0 {
            let estimate = thread_time().saturating_sub(started) * CALLS_PER_SAMPLE;
            SECONDS.with_label_values(&[part]).inc_by(estimate.as_secs_f64());
        }
    }
}

/// Draws from a linear congruential generator. A fixed stride could always hit or miss a periodic cost, such as a full buffer.
fn is_sampled() -> bool {
    thread_local!(static STATE: Cell<u32> = const { Cell::new(0) });
    let next = STATE.get().wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
    STATE.set(next);
    next <= u32::MAX / CALLS_PER_SAMPLE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_of_a_cycle_gets_its_share_of_the_samples() {
        let mut samples = [0; CALLS_PER_SAMPLE as usize];
        for _ in 0..200 * CALLS_PER_SAMPLE {
            samples.iter_mut().for_each(|count| *count += u32::from(is_sampled()));
        }
        assert!(samples.iter().all(|count| (140..260).contains(count)), "{samples:?}");
    }

    #[test]
    fn a_sample_stands_for_the_calls_that_were_not_measured() {
        let (started, work) = (thread_time(), Duration::from_millis(1));
        let timer = SerialTimer(Some(("test", started)));
        while thread_time() < started + work {}
        drop(timer);
        let [least, most] = [work, thread_time() - started].map(|took| (took * CALLS_PER_SAMPLE).as_secs_f64());
        assert!((least..=most).contains(&SECONDS.with_label_values(&["test"]).get()));
    }
}
