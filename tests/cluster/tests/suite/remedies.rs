//! The test of remedies. For each health condition, a case produces it on real processes and does what the status recommends.
//! The cluster must then be healthy, and have every acknowledged write whose loss no command has announced.
//!
//! A case is a function that starts a [`Site`] and ends with [`Site::finish`]. `cargo xtask test` runs the quick cases, and
//! `cargo xtask cluster remedies` runs all.

/// Declares the cases of a file as tests, each with the conditions that it must produce and resolve.
macro_rules! cases {
    ($($speed:ident $name:ident: $($condition:ident),+;)*) => {
        pub const COVERED: &[dashboard::Condition] = &[$($(dashboard::Condition::$condition,)+)*];

        mod case {
            $(cases!(@$speed fn $name() { super::$name().must_cover(&[$(dashboard::Condition::$condition),+]) });)*
        }
    };
    (@quick $test:item) => {
        #[test]
        $test
    };
    (@long $test:item) => {
        #[test]
        #[ignore = "it takes long; `cargo xtask cluster remedies` runs it"]
        $test
    };
}

mod damage;
mod forks;
mod full_disks;
mod jobs;
mod nodes;
mod placement;
mod roles;
mod security;
mod site;
mod slow;
mod space;
mod upgrades;

use dashboard::Condition;

use self::site::{Outcome, Site};

#[test]
fn every_condition_has_a_case() {
    let covered: &[&[Condition]] = &[
        slow::COVERED,
        full_disks::COVERED,
        space::COVERED,
        damage::COVERED,
        forks::COVERED,
        nodes::COVERED,
        placement::COVERED,
        security::COVERED,
        upgrades::COVERED,
        roles::COVERED,
        jobs::COVERED,
    ];
    let covered = covered.concat();
    let missing = Vec::from_iter(Condition::ALL.iter().filter(|condition| !covered.contains(condition)));
    assert!(missing.is_empty(), "no case tests the remedy of {missing:?}");
}
