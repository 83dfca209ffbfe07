//! [`Coverage`]: counts the ordered pairs of actions that have passed, and steers to the rarest. It is pure.

use std::collections::BTreeMap;
use std::fmt;

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::step::{Action, Setting, Step};

/// Enough to include most variants of an action.
const DRAWS: usize = 16;

pub struct Coverage {
    setting: Setting,
    /// Has every pair.
    pairs: BTreeMap<(Action, Action), u64>,
    /// How often each variant has run, and how often its command was rejected.
    variants: BTreeMap<&'static str, (u64, u64)>,
}

impl Coverage {
    pub fn new(setting: Setting) -> Coverage {
        let mut pairs = BTreeMap::new();
        for first in Action::all(setting) {
            pairs.extend(Action::all(setting).into_iter().map(|second| ((first, second), 0)));
        }
        let variants = BTreeMap::new();
        Coverage {
            setting,
            pairs,
            variants,
        }
    }

    pub fn record(&mut self, previous: Option<Action>, step: Step, was_rejected: bool) {
        if let Some(previous) = previous {
            *self.pairs.entry((previous, step.action())).or_default() += 1;
        }
        let (runs, rejections) = self.variants.entry(step.name()).or_default();
        *runs += 1;
        *rejections += u64::from(was_rejected);
    }

    /// Chooses the next action. `lacks` names the action that must precede another one, as a backup precedes a restore.
    pub fn choose(&self, previous: Option<Action>, lacks: impl Fn(Action) -> Option<Action>, random: &mut StdRng) -> Action {
        // Some steps ignore the counts, so that longer patterns vary too.
        let limit = if random.random_ratio(1, 6) {
            u64::MAX
        } else {
            self.pairs.values().copied().min().unwrap_or_default()
        };
        let rare = Vec::from_iter(self.pairs.iter().filter(|(_, count)| **count <= limit).map(|(pair, _)| *pair));
        let mut within_reach = rare.clone();
        within_reach.retain(|(first, second)| Some(*first) == previous && lacks(*second).is_none());
        if let Some((_, second)) = within_reach.choose(random) {
            return *second;
        }
        let (first, second) = *rare.choose(random).expect("some pair is the rarest");
        lacks(second).or(lacks(first)).unwrap_or(first)
    }

    /// Draws a step of an action, and prefers a variant that has not run yet.
    pub fn draw(&self, action: Action, random: &mut StdRng) -> Step {
        let steps: [Step; DRAWS] = std::array::from_fn(|_| Step::draw(action, random));
        let new = steps.into_iter().find(|step| !self.variants.contains_key(step.name()));
        new.unwrap_or(steps[0])
    }

    pub fn reached(&self) -> usize {
        self.pairs.values().filter(|count| **count > 0).count()
    }

    pub fn is_complete(&self) -> bool {
        self.reached() == self.pairs.len()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: u64 = self.variants.values().map(|(runs, _)| runs).sum();
        writeln!(
            f,
            "{steps} steps reached {} of {} ordered pairs",
            self.reached(),
            self.pairs.len()
        )?;
        for (name, (runs, rejections)) in &self.variants {
            writeln!(f, "  {name}: {runs} runs, {rejections} rejected")?;
        }
        for first in Action::all(self.setting) {
            let mut missing = Action::all(self.setting);
            missing.retain(|second| self.pairs[&(first, *second)] == 0);
            if !missing.is_empty() {
                writeln!(f, "  not reached after {first:?}: {missing:?}")?;
            }
        }
        Ok(())
    }
}

/// A promotion uses up its standby, so a pair that ends with one needs an earlier third action.
#[test]
fn steering_reaches_every_pair_in_few_steps() {
    for seed in 0..10 {
        let mut random = <StdRng as rand::SeedableRng>::seed_from_u64(seed);
        let (mut coverage, mut previous, mut has_standby) = (Coverage::new(Setting::Plain), None, false);
        for _ in 0..2 * coverage.pairs.len() {
            let can_promote = has_standby || previous == Some(Action::Promote);
            let lacks = |action: Action| (action == Action::Promote && !can_promote).then_some(Action::Standby);
            let action = coverage.choose(previous, lacks, &mut random);
            assert_eq!(lacks(action), None);
            coverage.record(previous, Step::plain(action), false);
            has_standby = action == Action::Standby || (has_standby && action != Action::Promote);
            previous = Some(action);
        }
        assert!(coverage.is_complete(), "seed {seed}: {coverage}");
    }
}
