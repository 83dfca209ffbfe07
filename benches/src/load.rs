//! The load generator: closed-loop clients with one operation in flight each.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::{Builder, Runtime};

/// The durations of one measurement.
#[derive(Clone, Copy)]
pub struct Plan {
    pub warm_up: Duration,
    pub span: Duration,
}

/// The duration and server cost of a measurement.
pub struct Window {
    pub span: Duration,
    /// The servers' CPU time during the span.
    pub cpu: Duration,
}

/// The result of one measurement.
#[derive(Clone, Debug)]
pub struct Sample {
    pub per_second: f64,
    pub p50_us: u32,
    pub p99_us: u32,
    /// The servers' CPU time per operation.
    pub cpu_us: f64,
    pub errors: u64,
}

impl Sample {
    pub fn new(mut latencies_us: Vec<u32>, errors: u64, window: Window) -> Self {
        latencies_us.sort_unstable();
        let at = |share: f64| {
            let last = latencies_us.len().saturating_sub(1);
            latencies_us.get((last as f64 * share) as usize).copied().unwrap_or(u32::MAX)
        };
        let count = latencies_us.len() as f64;
        Self {
            per_second: count / window.span.as_secs_f64(),
            p50_us: at(0.50),
            p99_us: at(0.99),
            cpu_us: window.cpu.as_micros() as f64 / count,
            errors,
        }
    }

    /// Returns the median of each figure separately, and the sum of the errors.
    pub fn median(samples: &[Sample]) -> Sample {
        let median = |figure: fn(&Sample) -> f64| {
            let mut figures: Vec<_> = samples.iter().map(figure).collect();
            figures.sort_by(f64::total_cmp);
            figures[figures.len() / 2]
        };
        Sample {
            per_second: median(|sample| sample.per_second),
            p50_us: median(|sample| f64::from(sample.p50_us)) as u32,
            p99_us: median(|sample| f64::from(sample.p99_us)) as u32,
            cpu_us: median(|sample| sample.cpu_us),
            errors: samples.iter().map(|sample| sample.errors).sum(),
        }
    }
}

/// Builds the clients' runtime on half of the cores. For one core it uses tokio's current-thread scheduler, which sends requests
/// that are ready together in one system call.
pub fn runtime() -> std::io::Result<Runtime> {
    match std::thread::available_parallelism()?.get() / 2 {
        0 | 1 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    }
}

/// One closed-loop client.
pub trait Worker: Send + 'static {
    /// Performs one operation and waits for its response.
    fn work(&mut self, rng: &mut SmallRng) -> impl Future<Output = Result<()>> + Send;
}

/// Runs every worker in a loop, and measures the operations that complete within the span. `cpu` returns the servers' CPU time.
pub async fn measure_workers(workers: Vec<impl Worker>, plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let begin = MonoTime::now() + plan.warm_up;
    let end = begin + plan.span;
    let clients: Vec<_> = workers
        .into_iter()
        .zip(1..)
        .map(|(worker, seed)| tokio::spawn(client(worker, seed, begin, end)))
        .collect();

    tokio::time::sleep(begin.since(MonoTime::now())).await;
    let cpu_before = cpu();
    tokio::time::sleep(end.since(MonoTime::now())).await;
    let window = Window {
        span: plan.span,
        cpu: cpu().saturating_sub(cpu_before),
    };

    let (mut latencies_us, mut errors, mut last_error) = (Vec::new(), 0, None);
    for client in clients {
        let outcome = client.await?;
        latencies_us.extend(outcome.latencies_us);
        errors += outcome.errors;
        last_error = outcome.last_error.or(last_error);
    }
    let done = latencies_us.len() as u64;
    ensure!(
        errors * 100 <= done,
        "{errors} requests failed and {done} succeeded; last error: {}",
        last_error.unwrap_or_default()
    );
    Ok(Sample::new(latencies_us, errors, window))
}

struct Outcome {
    latencies_us: Vec<u32>,
    errors: u64,
    last_error: Option<String>,
}

async fn client(mut worker: impl Worker, seed: u64, begin: MonoTime, end: MonoTime) -> Outcome {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut outcome = Outcome {
        latencies_us: Vec::new(),
        errors: 0,
        last_error: None,
    };
    loop {
        let sent = MonoTime::now();
        if sent >= end {
            return outcome;
        }
        let result = worker.work(&mut rng).await;
        let completed = MonoTime::now();
        match result {
            Ok(()) if completed >= begin && completed < end => {
                outcome.latencies_us.push(completed.since(sent).as_micros() as u32)
            }
            Ok(()) => {}
            Err(error) => {
                outcome.errors += 1;
                outcome.last_error = Some(format!("{error:#}"));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_and_rates() {
        let window = Window {
            span: Duration::from_secs(2),
            cpu: Duration::from_millis(10),
        };
        let sample = Sample::new((1..=100).rev().collect(), 0, window);
        assert_eq!((sample.p50_us, sample.p99_us), (50, 99));
        assert_eq!((sample.per_second, sample.cpu_us), (50.0, 100.0));
    }

    #[test]
    fn median_is_taken_figure_by_figure() {
        let sample = |per_second, p99_us| Sample {
            per_second,
            p50_us: 1,
            p99_us,
            cpu_us: 1.0,
            errors: 1,
        };
        let median = Sample::median(&[sample(1.0, 30), sample(3.0, 10), sample(2.0, 20)]);
        assert_eq!((median.per_second, median.p99_us, median.errors), (2.0, 20, 3));
    }
}
