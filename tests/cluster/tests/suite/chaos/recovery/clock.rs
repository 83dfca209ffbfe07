//! [`Clock`]: the timestamps that a cluster has issued, and the operator's clock at each. It is pure.

use base::{Ts, WallTime};

use history::timeline::Window;

/// How far a cluster may err when it converts a time to a timestamp.
const PRECISION_MS: u64 = 500;

/// PD has issued `ts` between the two times.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub asked: WallTime,
    pub ts: Ts,
    pub answered: WallTime,
}

#[derive(Default)]
pub struct Clock {
    /// In ascending order.
    samples: Vec<Sample>,
    /// The timestamps of the samples that separate the steps.
    marks: Vec<Ts>,
}

impl Clock {
    pub fn record(&mut self, sample: Sample) {
        let index = self.index(sample.ts);
        self.samples.insert(index, sample);
    }

    pub fn mark(&mut self, ts: Ts) {
        self.marks.push(ts);
    }

    pub fn latest(&self) -> Ts {
        self.samples.last().map_or(Ts(0), |sample| sample.ts)
    }

    /// Goes back from the last mark by half steps, so an odd number selects the middle of a step. There must be a mark.
    pub fn past(&self, half_steps: usize) -> Sample {
        let last = self.marks.len() - 1;
        let step = last.saturating_sub(half_steps.div_ceil(2));
        let [first, next] = [step, last.min(step + half_steps % 2)].map(|mark| self.index(self.marks[mark]));
        self.samples[first.midpoint(next)]
    }

    /// Returns the timestamps that `time` may stand for. The window ends at [`Ts::MAX`] until there is a later sample.
    pub fn window_of(&self, time: WallTime) -> Window {
        let before = self.samples.iter().rfind(|sample| sample.answered.0 + PRECISION_MS <= time.0);
        let after = self.samples.iter().find(|sample| sample.asked.0 >= time.0 + PRECISION_MS);
        Window::new(
            before.map_or(Ts(0), |sample| sample.ts),
            after.map_or(Ts::MAX, |sample| sample.ts),
        )
    }

    fn index(&self, ts: Ts) -> usize {
        self.samples.partition_point(|sample| sample.ts < ts)
    }
}

#[test]
fn times_map_to_the_timestamps_around_them_across_a_jump() {
    let mut clock = Clock::default();
    for (second, ts) in [(2, 20), (1, 10), (3, 30), (4, 9040), (5, 9050)] {
        let (asked, answered) = (WallTime(1000 * second), WallTime(1000 * second + 10));
        let ts = Ts(ts);
        clock.record(Sample { asked, ts, answered });
    }
    for ts in [10, 30, 9050] {
        clock.mark(Ts(ts));
    }
    assert_eq!(
        [0, 1, 2, 3, 4, 8].map(|back| clock.past(back).ts.0),
        [9050, 9040, 30, 20, 10, 10]
    );
    assert_eq!(clock.window_of(WallTime(3010)), Window::new(Ts(20), Ts(9040)));
    assert_eq!(clock.window_of(WallTime(5010)), Window::new(Ts(9040), Ts::MAX));
    assert_eq!(clock.window_of(WallTime(1010)), Window::up_to(Ts(20)));
}
