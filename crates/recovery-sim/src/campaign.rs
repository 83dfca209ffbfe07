//! [`Run`]: one sequence in a new world, and its result.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use object_store::ObjectStore;

use crate::bucket::Bucket;
use crate::network::Network;
use crate::step::Sequence;
use crate::world::{Counts, Journal, World};
use crate::{process, shrink};

pub struct Run {
    pub seed: u64,
    pub sequence: Sequence,
    /// The requirement that it has violated.
    pub failure: Option<String>,
    /// What has happened, with virtual times.
    pub lines: Vec<String>,
    pub counts: Counts,
}

impl Run {
    pub fn draw(seed: u64) -> Run {
        Run::replay(seed, Sequence::draw(seed))
    }

    /// The seed selects the shape of the clusters, the writes, and the order of all events.
    pub fn replay(seed: u64, sequence: Sequence) -> Run {
        let (network, bucket, journal) = (Network::default(), Bucket::default(), Journal::default());
        let sites = process::Sites::default();
        let parts: Vec<Box<dyn Any + Send + Sync>> = vec![
            Box::new(sites.clone()),
            Box::new(Arc::new(network.clone()) as Arc<dyn tls::Network>),
            Box::new(Arc::new(bucket.clone()) as Arc<dyn ObjectStore>),
        ];
        let main = World::new(seed, network, bucket, journal.clone()).run(sequence.clone());
        let failure = match catch_unwind(AssertUnwindSafe(|| process::run(seed, parts, main))) {
            Ok(outcome) => outcome.err().map(|error| format!("{error:#}")),
            Err(_printed) => Some("a task has panicked".to_owned()),
        };
        let (lines, mut counts) = journal.take();
        sites.lock().iter().for_each(|site| counts.add("(coverage)", site, 1));
        Run {
            seed,
            sequence,
            failure,
            lines,
            counts,
        }
    }

    /// Returns the run of the simplest part of a failed sequence that fails too.
    #[must_use]
    pub fn shrunk(self) -> Run {
        let fails = |candidate: &Sequence| Run::replay(self.seed, candidate.clone()).failure.is_some();
        Run::replay(self.seed, shrink::shrink(self.sequence, fails))
    }
}

/// Moves the last interruption of `sequence` through the messages of its command, from where it is and `stride` at a time.
pub fn sweep(seed: u64, mut sequence: Sequence, stride: u32) -> impl Iterator<Item = Run> {
    let planned = sequence.0.iter().filter(|step| step.interruption.is_some()).count() as u64;
    std::iter::from_fn(move || {
        let run = Run::replay(seed, sequence.clone());
        sequence.0.iter_mut().rev().find_map(|step| step.interruption.as_mut())?.at += stride;
        let is_reached = run.counts.sum("interrupted") == planned;
        if !is_reached {
            sequence.0.clear();
        }
        (is_reached || run.failure.is_some()).then_some(run)
    })
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.lines.join("\n"))?;
        let Some(failure) = &self.failure else { return Ok(()) };
        writeln!(f, "FAILED: {failure}")?;
        writeln!(
            f,
            "replay: cargo xtask recovery-sim --seed {} --replay {}",
            self.seed, self.sequence
        )
    }
}
