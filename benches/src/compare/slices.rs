//! Divides a measurement into short slices in which the systems take turns, and charges each system for its work.
//!
//! The speed of a shared machine changes within seconds. Systems that alternate faster than that see the same machine, so the
//! ratio of their CPU times is steady. A second copy of the baseline, the *control*, shows the noise that remains.

use std::time::Duration;

use anyhow::Result;
use base::{MonoTime, TimeSpan};

use super::cluster::Cluster;
use super::results::{Figure, Sample};
use super::{BASELINE, CONTROL, System};
use crate::spread;

const SLICE_MIN: Duration = Duration::from_millis(100);
/// A slice ends when the servers have been idle for this long, so that their compactions do not slow down the next system.
const IDLE_AFTER_SLICE: Duration = Duration::from_millis(25);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
#[group(id = "slices")]
pub struct Args {
    /// Keep all systems up, and let them alternate in slices of this length. A second copy of the baseline is the control.
    #[arg(long, num_args = 0..=1, default_missing_value = "500ms", value_parser = parse_slice)]
    pub slice: Option<Duration>,
}

/// What one system has used for one workload.
#[derive(Default)]
pub struct Account {
    /// The end of the last slice, and the servers' CPU time then.
    paused: Option<(MonoTime, Duration)>,
    /// The lowest share of a core that the servers have used between two slices.
    idle_share: Option<f64>,
    cpu_us: f64,
    sleeps: u64,
}

impl Args {
    /// Adds the control if there are slices and a baseline.
    pub fn add_control(&self, systems: &mut Vec<System>) {
        if let Some(index) = systems.iter().position(|system| system.name == BASELINE)
            && self.slice.is_some()
        {
            let control = System {
                name: CONTROL.to_owned(),
                ..systems[index].clone()
            };
            systems.insert(index + 1, control);
        }
    }

    /// Returns the number and the length of the slices that last `duration` together.
    pub fn divide(&self, duration: Duration) -> (usize, Duration) {
        let count = self.slice.map_or(1, |slice| duration.as_nanos().div_ceil(slice.as_nanos()));
        let count = count.max(1) as u32;
        (count as usize, duration / count)
    }
}

/// Returns the systems in the order of their turns, in a round of `slices` for each.
pub fn turns(round: usize, slices: usize, systems: usize) -> impl Iterator<Item = usize> {
    (0..slices).flat_map(move |slice| spread::order(round * slices + slice, systems))
}

impl Account {
    /// Runs one slice. It also charges the work that the servers have deferred to the other systems' turns.
    pub async fn charge<T>(&mut self, cluster: &Cluster, slice: impl Future<Output = Result<T>>) -> Result<T> {
        let (cpu, sleeps) = (cluster.cpu(), cluster.sleeps());
        if let Some((paused_at, cpu_then)) = self.paused {
            self.charge_pause(MonoTime::now().since(paused_at), cpu.saturating_sub(cpu_then));
        }
        let output = slice.await?;
        cluster.wait_until_idle(IDLE_AFTER_SLICE, IDLE_TIMEOUT).await;
        self.cpu_us += cluster.cpu_us_since(cpu);
        self.sleeps += cluster.sleeps().since(&sleeps);
        self.paused = Some((MonoTime::now(), cluster.cpu()));
        Ok(output)
    }

    /// Returns the charges per operation, and clears them. The sample is empty if the servers' processes are unknown.
    pub fn take(&mut self, operations: f64) -> Sample {
        let (cpu_us, sleeps) = (std::mem::take(&mut self.cpu_us), std::mem::take(&mut self.sleeps));
        if cpu_us.is_nan() {
            return Sample::new();
        }
        Sample::from([
            (Figure::Cpu, cpu_us / operations),
            (Figure::Sleeps, sleeps as f64 / operations),
        ])
    }

    /// Excludes the cost of being idle, which would grow with the number of systems. A short pause cannot measure that cost.
    fn charge_pause(&mut self, pause: Duration, cpu: Duration) {
        if pause >= SLICE_MIN {
            let share = cpu.div_duration_f64(pause);
            let idle_share = *self
                .idle_share
                .insert(self.idle_share.map_or(share, |lowest| lowest.min(share)));
            self.cpu_us += (share - idle_share) * pause.as_secs_f64() * 1e6;
        }
    }
}

fn parse_slice(text: &str) -> Result<Duration, String> {
    let TimeSpan(slice) = text.parse::<TimeSpan>()?;
    if slice < SLICE_MIN {
        return Err(format!("expected at least {}", TimeSpan(SLICE_MIN)));
    }
    Ok(slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systems_alternate_within_a_round() {
        let slice = Some(parse_slice("600ms").unwrap());
        assert_eq!(Args { slice }.divide(Duration::from_secs(1)), (2, Duration::from_millis(500)));
        assert_eq!(
            Args { slice: None }.divide(Duration::from_secs(6)),
            (1, Duration::from_secs(6))
        );
        let both_rounds: Vec<_> = (0..2).flat_map(|round| turns(round, 2, 3)).collect();
        assert_eq!(both_rounds, [0, 1, 2, 1, 2, 0, 2, 0, 1, 0, 1, 2]);
        assert!(parse_slice("0s").is_err());
    }

    #[test]
    fn deferred_work_is_charged_and_idle_time_is_not() {
        let mut account = Account::default();
        for (pause_ms, cpu_ms) in [(1000, 125), (1, 0), (2000, 250), (1000, 625)] {
            account.charge_pause(Duration::from_millis(pause_ms), Duration::from_millis(cpu_ms));
        }
        assert_eq!(account.take(1000.0)[&Figure::Cpu], 500.0);
        assert_eq!(account.take(1000.0)[&Figure::Cpu], 0.0);
    }
}
