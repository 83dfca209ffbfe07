//! Forks after rollbacks of disks. `FERRITE_SIM_FORKS=100..2000` selects other seeds, and a single one prints its trace.

use sim::counts::Counts;

#[test]
fn a_fork_is_reported_and_its_recovery_keeps_the_chosen_writes() {
    let seeds = std::env::var("FERRITE_SIM_FORKS").unwrap_or_else(|_| "0..12".to_owned());
    let (first, end) = seeds.split_once("..").expect("a range of seeds");
    let [first, end] = [first, end].map(|seed| seed.parse::<u64>().expect("a seed"));
    let (mut counts, mut failed) = (Counts::default(), Vec::new());
    for seed in first..end {
        let run = || sim::world::rollback::run(seed, end == first + 1).unwrap_or_else(|failure| panic!("{failure}"));
        match std::panic::catch_unwind(run) {
            Ok(world) => counts.merge(&world.all_counts()),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "the seeds {failed:?} have failed");
    for name in ["replica_forked", "fork_chosen", "fork_without_loss", "split_applied"] {
        assert!(end == first + 1 || counts.get(name) > 0, "{name} never happened: {counts}");
    }
}
