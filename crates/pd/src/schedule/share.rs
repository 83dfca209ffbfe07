//! Compares stores that should hold different shares of the cluster's leaders or regions (`pd-ctl store weight`).

/// What a store holds, and its share. A store with twice the share should hold twice as much. The default has no share.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    amount: u128,
    share: u128,
}

/// The fractional bits of a score.
const SCORE_BITS: u32 = 20;

impl Load {
    pub fn new(amount: u64, share: u32) -> Load {
        let (amount, share) = (amount.into(), share.into());
        Load { amount, share }
    }

    /// The amount per share. A store without a share has the highest score.
    pub fn score(self) -> u128 {
        (self.amount << SCORE_BITS).checked_div(self.share).unwrap_or(u128::MAX)
    }

    /// Returns true if this store's score would still be about 5% above that of `to` after giving it `size`. Each such move lowers
    /// the sum of amount² / share over all stores, so balancing terminates.
    pub fn should_give(self, size: u64, to: Load) -> bool {
        let size = u128::from(size);
        let there = to.amount + size + to.amount.div_ceil(20);
        let here = self.amount.checked_sub(size);
        to.share > 0 && here.is_some_and(|here| here * to.share >= there * self.share)
    }

    /// Returns a load to which a store should give whatever it should give to one of `loads`.
    pub fn lower_bound(loads: impl Iterator<Item = Load>) -> Load {
        let bounds = |(score, share): (u128, u128), load: Load| (score.min(load.score()), share.max(load.share));
        let (score, share) = loads.fold((u128::MAX, 0), bounds);
        // Subtracting one makes up for the margin, which is rounded up.
        let amount = (score.saturating_mul(share) >> SCORE_BITS).saturating_sub(1);
        Load { amount, share }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_load() -> impl Strategy<Value = Load> {
        (0..200_u64, prop_oneof![Just(0), Just(1000), 1..5000_u32]).prop_map(|(amount, share)| Load::new(amount, share))
    }

    proptest! {
        #[test]
        fn the_lower_bound_hides_no_target(from in any_load(), all in prop::collection::vec(any_load(), 0..5), size in 1..9_u64) {
            let has_target = all.iter().any(|to| from.should_give(size, *to));
            prop_assert!(!has_target || from.should_give(size, Load::lower_bound(all.into_iter())));
        }

        #[test]
        fn a_move_is_never_reversed(from in any_load(), to in any_load(), size in 1..9_u64) {
            if from.should_give(size, to) {
                let from = Load { amount: from.amount - u128::from(size), ..from };
                let to = Load { amount: to.amount + u128::from(size), ..to };
                prop_assert!(!to.should_give(size, from));
            }
        }
    }
}
