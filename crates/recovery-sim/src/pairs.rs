//! [`Pair`]: two operations in order, each in a cluster of some role, and the table from which all pairs follow. It is pure.
//!
//! A pair's sequence prepares what both operations need, and then performs them. This one flashes a primary back while a backup
//! of its standby is paused:
//!
//! ```text
//! standby,backup:on=1:dir=1:pause@57,flashback:pick=3
//! ```

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use storage::ApiVersion;

use self::Place::{Chained, Fenced, Primary, Standby};
use crate::shape::Shape;
use crate::step::{Action, Interruption, ON_CHAINED, PICKS, Sequence, Step, ZONES};

/// The role of the cluster in which an operation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Primary,
    Standby,
    /// The standby of a standby.
    Chained,
    /// The old primary after a switchover.
    Fenced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub action: Action,
    pub place: Place,
}

#[derive(Clone, Debug)]
pub struct Pair {
    pub seed: u64,
    pub first: Operation,
    pub second: Operation,
    setup: Vec<Step>,
    steps: [Step; 2],
}

struct Row {
    /// What gives the action something to work on. These run in its own cluster.
    setup: &'static [Action],
    places: &'static [Place],
    /// The shapes in which it does anything.
    fits: fn(Shape) -> bool,
}

/// A new action needs a row here. It then meets every other action, in both orders and at each interruption.
fn row(action: Action) -> Row {
    use Action::*;
    const PRIMARY: &[Place] = &[Place::Primary];
    const STANDBY: &[Place] = &[Place::Standby];
    const STANDBYS: &[Place] = &[Place::Standby, Chained];
    const ANY: &[Place] = &[Place::Primary, Place::Standby, Chained, Fenced];
    const LOGGING: &[Place] = &[Place::Primary, Fenced];
    const REFUSING: &[Place] = &[Place::Primary, Place::Standby];
    let row = |setup, places| Row {
        setup,
        places,
        fits: |_| true,
    };
    let on_api_v2 = |row| Row {
        fits: |shape| shape.api == ApiVersion::V2,
        ..row
    };
    match action {
        Wait | Split | DeleteRange | Write | Die | Clone | Move | Stray | Outage => row(&[], PRIMARY),
        Restart | Gc | Backup | Schedule | Tenant | Flashback => row(&[], ANY),
        Upgrade => Row {
            fits: |shape| shape.level == base::ClusterLevel::OLDEST,
            ..row(&[], PRIMARY)
        },
        Lock => row(&[Lock], PRIMARY),
        Claim => row(&[Follow], PRIMARY),
        Increment => row(&[Backup], REFUSING),
        Prune => row(&[Backup, Increment], PRIMARY),
        Rehearse | CopyBackups => row(&[Follow], PRIMARY),
        Follow => row(&[], LOGGING),
        StopFollower | KillFollower => row(&[Follow], PRIMARY),
        PauseSchedule | RemoveSchedule | KillAgent => row(&[Schedule], PRIMARY),
        Restore => row(&[Backup], ANY),
        RestoreTrial => row(&[Backup], PRIMARY),
        RestoreTs | RestoreClock | RestoreLatest => row(&[Follow], PRIMARY),
        // In a primary it creates the standby, and in a fenced cluster it turns that into one.
        Action::Standby => row(&[], &[Place::Primary, Place::Standby, Fenced]),
        Chain => row(&[], STANDBYS),
        StopStandby | FailOver => row(&[], STANDBYS),
        SwitchOver | GiveUp | Advice => row(&[], STANDBY),
        RevokeCertificate => row(&[], REFUSING),
        AddKeyspace => on_api_v2(row(&[], PRIMARY)),
        RemoveKeyspace | Undelete => on_api_v2(row(&[AddKeyspace], REFUSING)),
        LoseFile | CorruptFile | ArchiveBackup | LoseBackups | RollBack => row(&[Follow, Backup], PRIMARY),
        LoseDirectory | CopyFiles => row(&[Follow], PRIMARY),
    }
}

impl Operation {
    fn all() -> impl Iterator<Item = Operation> {
        Action::all().flat_map(|action| row(action).places.iter().map(move |&place| Operation { action, place }))
    }
}

impl Pair {
    /// Returns every ordered pair, always in the same order. `seed` selects their shapes and arguments.
    pub fn all(seed: u64) -> impl Iterator<Item = Pair> {
        let random = SmallRng::seed_from_u64(seed);
        let pairs = Operation::all().flat_map(|first| Operation::all().map(move |second| (first, second)));
        // After a switchover, the old primary is either fenced or a standby.
        let is_possible =
            |places: [Place; 2]| !places.contains(&Fenced) || places.iter().all(|it| matches!(it, Primary | Fenced));
        pairs
            .filter(move |(first, second)| is_possible([first.place, second.place]))
            .scan(random, |random, (first, second)| Some(Pair::draw(first, second, random)))
    }

    /// Returns the sequence in which the first operation has this interruption.
    ///
    /// `variant` varies the second operation. It also varies a first one that cannot be interrupted, such as the step of its
    /// commit at which a client dies.
    pub fn sequence(&self, interruption: Option<Interruption>, variant: usize) -> Sequence {
        let [mut first, mut second] = self.steps;
        first.interruption = interruption;
        second.pick = (second.pick + variant) % PICKS;
        if !first.action.can_be_interrupted() {
            first.pick = (first.pick + variant) % PICKS;
        }
        Sequence([&self.setup[..], &[first, second]].concat())
    }

    fn draw(first: Operation, second: Operation, random: &mut SmallRng) -> Pair {
        let both = [first, second];
        let fits = |seed: &u64| {
            let shape = Shape::of(*seed);
            // The old level has fewer guarantees, so only an upgrade starts there.
            let is_upgraded = both.iter().any(|it| it.action == Action::Upgrade);
            let is_level_right = is_upgraded || shape.level == base::ClusterLevel::NEWEST;
            is_level_right && both.iter().all(|it| (row(it.action).fits)(shape))
        };
        let seed = (random.random_range(0..1_000_000)..).find(fits).expect("every shape recurs");
        let has = |place| both.iter().any(|it| it.place == place);
        let roles: &[Action] = match (has(Fenced), has(Chained), has(Standby)) {
            (true, ..) => &[Action::SwitchOver],
            (_, true, _) => &[Action::Chain],
            (_, _, true) => &[Action::Standby],
            _ => &[],
        };
        let step = |action, place| {
            let on = match place {
                Primary => has(Fenced).into(),
                Fenced => 0,
                Standby => 1,
                Chained => ON_CHAINED,
            };
            Step {
                on,
                dir: on.min(1),
                ..Step::plain(action)
            }
        };
        let mut setup = Vec::from_iter(roles.iter().map(|action| Step::plain(*action)));
        for Operation { action, place } in both {
            for &needed in row(action).setup {
                // A standby gets its keyspaces from its source.
                let needed = step(needed, if needed == Action::AddKeyspace { Primary } else { place });
                if !setup.contains(&needed) {
                    // The first cluster is prepared while it is the only one.
                    let end = setup
                        .iter()
                        .position(|it| roles.contains(&it.action))
                        .filter(|_| needed.on == 0);
                    setup.insert(end.unwrap_or(setup.len()), needed);
                }
            }
        }
        let steps = both.map(|Operation { action, place }| Step {
            keys: ["", "", ZONES[0], ZONES[1]].choose(random).expect("there is a choice"),
            pick: random.random_range(0..PICKS),
            ..step(action, place)
        });
        Pair {
            seed,
            first,
            second,
            setup,
            steps,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_action_precedes_every_action() {
        let pairs = Vec::from_iter(Pair::all(0).map(|pair| (pair.first.action, pair.second.action)));
        for first in Action::all() {
            assert!(Action::all().all(|second| pairs.contains(&(first, second))), "{first:?}");
        }
    }

    #[test]
    fn a_pair_prepares_its_clusters_and_what_its_operations_need() {
        let operation = |action, place| Operation { action, place };
        for (first, second, expected) in [
            (
                (Action::Restore, Primary),
                (Action::Increment, Standby),
                "backup,standby,backup:on=1:dir=1",
            ),
            (
                (Action::Restore, Fenced),
                (Action::Lock, Primary),
                "backup,switch-over,lock:on=1:dir=1",
            ),
            ((Action::RemoveKeyspace, Standby), (Action::Gc, Chained), "add-keyspace,chain"),
        ] {
            let (first, second) = (operation(first.0, first.1), operation(second.0, second.1));
            let pair = Pair::draw(first, second, &mut SmallRng::seed_from_u64(0));
            assert_eq!(Sequence(pair.setup).to_string(), expected);
        }
    }
}
