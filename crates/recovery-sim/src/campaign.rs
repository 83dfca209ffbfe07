//! [`Run`]: one sequence in a new world, and its result. A [`Model`] makes runs, sweeps and pairs.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::{fmt, iter};

use object_store::ObjectStore;

use crate::bucket::Bucket;
use crate::guarantee::{Guarantee, Guarantees};
use crate::network::Network;
use crate::pairs::Pair;
use crate::step::{Fault, Interruption, PICKS, Sequence};
use crate::world::{Counts, Journal, World};
use crate::{process, shrink};

/// The default checks everything.
#[derive(Clone, Copy, Default)]
pub struct Model {
    /// The guarantees whose violation is not reported, so that a known fault does not hide others.
    pub waived: Guarantees,
}

pub struct Run {
    pub seed: u64,
    pub sequence: Sequence,
    /// The requirement that it has violated.
    pub failure: Option<String>,
    /// Set if that requirement has a name.
    pub violated: Option<Guarantee>,
    /// What has happened, with virtual times.
    pub lines: Vec<String>,
    pub counts: Counts,
    model: Model,
    /// See [`process::Turning`].
    turning_points: Vec<u32>,
}

impl Model {
    pub fn draw(self, seed: u64) -> Run {
        self.replay(seed, Sequence::draw(seed))
    }

    /// The seed selects the shape of the clusters, the reads and writes, and the order of all events.
    pub fn replay(self, seed: u64, sequence: Sequence) -> Run {
        let (network, bucket, journal) = (Network::default(), Bucket::default(), Journal::default());
        let (sites, turning) = (process::Sites::default(), process::Turning::default());
        let parts: Vec<Box<dyn Any + Send + Sync>> = vec![
            Box::new(sites.clone()),
            Box::new(turning.clone()),
            Box::new(Arc::new(network.clone()) as Arc<dyn tls::Network>),
            Box::new(Arc::new(bucket.clone()) as Arc<dyn ObjectStore>),
        ];
        let main = World::new(seed, self.waived, network, bucket, journal.clone()).run(sequence.clone());
        let outcome = catch_unwind(AssertUnwindSafe(|| process::run(seed, parts, main)));
        let error = outcome
            .unwrap_or_else(|_printed| Err(anyhow::anyhow!("a task has panicked")))
            .err();
        let (lines, mut counts) = journal.take();
        sites.lock().iter().for_each(|site| counts.add("(coverage)", site, 1));
        Run {
            seed,
            sequence,
            violated: error.as_ref().and_then(|error| error.downcast_ref().copied()),
            failure: error.map(|error| format!("{error:#}")),
            lines,
            counts,
            model: self,
            turning_points: turning.points(),
        }
    }

    /// Moves the last interruption of `sequence` through the messages of its command, from where it is and `stride` at a time.
    pub fn sweep(self, seed: u64, mut sequence: Sequence, stride: u32) -> impl Iterator<Item = Run> {
        let planned = sequence.0.iter().filter(|step| step.interruption.is_some()).count() as u64;
        iter::from_fn(move || {
            let run = self.replay(seed, sequence.clone());
            sequence.0.iter_mut().rev().find_map(|step| step.interruption.as_mut())?.at += stride;
            let is_reached = run.counts.sum("interrupted") >= planned;
            if !is_reached {
                sequence.0.clear();
            }
            (is_reached || run.failure.is_some()).then_some(run)
        })
    }

    /// Runs the second operation after the first, and then at each turning point of the first: once after the first was killed
    /// there, and once while it is paused there. Only every `stride`th of those cases runs.
    pub fn pair(self, pair: Pair, stride: usize) -> impl Iterator<Item = Run> {
        let interruption = |fault, at| Some(Interruption { fault, at });
        let mut whole = self.replay(pair.seed, pair.sequence(interruption(Fault::Pause, process::NEVER), 0));
        whole.sequence = pair.sequence(None, 0);
        let cases = if pair.first.action.can_be_interrupted() {
            let faults = |at: &u32| [Fault::Abandon, Fault::Pause].map(|fault| interruption(fault, *at));
            let variants = (1..).map(|case| case + case / PICKS);
            Vec::from_iter(whole.turning_points.iter().flat_map(faults).zip(variants))
        } else {
            Vec::from_iter((1..pair.first.action.variants()).map(|variant| (None, variant)))
        };
        whole.counts.add("(pairs)", "pairs", 1);
        whole
            .counts
            .add("(pairs)", "sequences without a stride", 1 + cases.len() as u64);
        let cases = cases.into_iter().skip(pair.seed as usize % stride).step_by(stride);
        iter::once(whole).chain(cases.map(move |(at, variant)| self.replay(pair.seed, pair.sequence(at, variant))))
    }
}

impl Run {
    /// Returns the run of the simplest part of a failed sequence that fails in the same way.
    #[must_use]
    pub fn shrunk(self) -> Run {
        let fails = |candidate: &Sequence| {
            let run = self.model.replay(self.seed, candidate.clone());
            run.failure.is_some() && run.violated == self.violated
        };
        self.model.replay(self.seed, shrink::shrink(self.sequence, fails))
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.lines.join("\n"))?;
        let Some(failure) = &self.failure else { return Ok(()) };
        writeln!(f, "FAILED: {failure}")?;
        write!(
            f,
            "replay: cargo xtask recovery-sim --seed {} --replay {}",
            self.seed, self.sequence
        )?;
        let waived = Vec::from_iter(self.model.waived.iter().map(Guarantee::name));
        if !waived.is_empty() {
            write!(f, " --waive {}", waived.join(","))?;
        }
        writeln!(f)
    }
}
