//! Forks after rollbacks of disks. `cargo xtask sim rollback` draws more of them, together with other faults.

use sim::counts::Counts;

#[test]
fn a_fork_is_reported_and_its_recovery_keeps_the_chosen_writes() {
    let mut counts = Counts::default();
    for seed in 0..12 {
        println!("seed {seed}");
        let world = sim::world::rollback::run(seed, sim::trace::Tracing::Off).unwrap_or_else(|failure| panic!("{failure}"));
        counts.merge(&world.all_counts());
    }
    for name in ["replica_forked", "fork_chosen", "fork_without_loss", "split_applied"] {
        assert!(counts.get(name) > 0, "{name} never happened: {counts}");
    }
}
