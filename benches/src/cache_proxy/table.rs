//! The results as a table and as goals.

use super::Cell;
use super::load::Load;
use super::servers::Target;
use crate::load::Sample;
use crate::report::{Goal, Table};

/// The samples of one cell.
pub struct Row {
    pub cell: Cell,
    /// One per round, for each target.
    samples: [Vec<Sample>; Target::ALL.len()],
}

impl Row {
    pub fn new(cell: Cell) -> Self {
        Self {
            cell,
            samples: Default::default(),
        }
    }

    pub fn push(&mut self, target: Target, sample: Sample) {
        self.samples[target as usize].push(sample);
    }

    fn median(&self, target: Target) -> Sample {
        Sample::median(&self.samples[target as usize])
    }

    /// Each goal is the proxy's median divided by nutcracker's.
    pub fn goals(&self) -> Vec<Goal> {
        let (ours, theirs) = (self.median(Target::Ferrite), self.median(Target::Nutcracker));
        let name = |figure| format!("{figure}_{}_vs_nutcracker", self.cell.name());
        // The kernel's copying dominates the latency and throughput of large values.
        if self.cell.request.is_large() {
            return vec![Goal::at_most(name("cpu"), ours.cpu_us / theirs.cpu_us, 1.0)];
        }
        let mut goals = vec![
            Goal::at_most(name("p50"), f64::from(ours.p50_us) / f64::from(theirs.p50_us), 1.0),
            Goal::at_most(name("p99"), f64::from(ours.p99_us) / f64::from(theirs.p99_us), 1.0),
        ];
        let speedup = match self.cell.load {
            Load::Saturating => Some(1.25),
            Load::Pipelined => Some(3.0),
            Load::Single | Load::Pausing | Load::Open { .. } => None,
        };
        goals.extend(speedup.map(|least| Goal::at_least(name("throughput"), ours.per_second / theirs.per_second, least)));
        goals
    }
}

pub fn markdown(rows: &[Row]) -> String {
    let mut table = Table::new(&[
        "Load",
        "Proxy",
        "p50 µs",
        "p99 µs",
        "Requests/s",
        "Proxy CPU µs/request",
        "p50 range",
    ]);
    for row in rows {
        // Only the first line of a cell names it.
        let mut label = format!("{}, {}", row.cell.request.label(), row.cell.load.label());
        for target in Target::ALL {
            let sample = row.median(target);
            let p50s = row.samples[target as usize].iter().map(|sample| sample.p50_us);
            table.row(vec![
                std::mem::take(&mut label),
                target.name().to_owned(),
                sample.p50_us.to_string(),
                sample.p99_us.to_string(),
                format!("{:.0}", sample.per_second),
                match target {
                    Target::Direct => String::new(),
                    Target::Ferrite | Target::Nutcracker => format!("{:.1}", sample.cpu_us),
                },
                format!("{}–{}", p50s.clone().min().unwrap_or(0), p50s.max().unwrap_or(0)),
            ]);
        }
    }
    table.markdown()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache_proxy::request::Request;

    #[test]
    fn goals_compare_the_medians_of_both_proxies() {
        let mut row = Row::new(Cell {
            request: Request::Get,
            load: Load::Pipelined,
        });
        let sample = |p50_us, p99_us, per_second| Sample {
            per_second,
            p50_us,
            p99_us,
            cpu_us: 1.0,
            errors: 0,
        };
        for p50_us in [900, 50, 40] {
            row.push(Target::Ferrite, sample(p50_us, 300, 250.0));
            row.push(Target::Nutcracker, sample(100, 200, 100.0));
        }
        assert_eq!(
            row.goals().iter().map(Goal::line).collect::<Vec<_>>(),
            [
                "goal p50_get_pipeline_16_vs_nutcracker: 0.50 (wanted <= 1): met",
                "goal p99_get_pipeline_16_vs_nutcracker: 1.50 (wanted <= 1): missed",
                "goal throughput_get_pipeline_16_vs_nutcracker: 2.50 (wanted >= 3): missed",
            ]
        );
    }
}
