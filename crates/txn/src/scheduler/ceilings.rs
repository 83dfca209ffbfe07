//! [`Ceilings`]: of keys, a timestamp above which they have no record. It rules out most conflicts without a walk over a key's records, which costs
//! more than all else that a prewrite does.
//!
//! Within one term and one version of a region's range, a reign, all writes come through this scheduler, so what is known once can be followed. Records
//! of earlier reigns have timestamps that the TSO gave before, or that were computed from such: all lie at or below the one that it gives when the
//! reign has begun. A client that makes timestamps up breaks that, as `docs/transactions.md` tells. Keys that were written or read lately are known
//! one by one; the others of the region share a floor.

use std::collections::BTreeMap;

use base::{RegionId, Ts};
use engine::Cf;
use engine::kv::Modify;

use super::Reign;
use crate::key::Key;
use crate::planted::{self, Bug};

/// Keys that are known at most: two MiB, and the keys themselves.
const KEYS: usize = 1 << 15;
/// Places that a key may take.
const WAYS: usize = 4;

/// See the module. A key has a few places, and drives out the one with the lowest ceiling when all are taken.
#[derive(Default)]
pub struct Ceilings {
    /// Empty until something is known.
    places: Vec<Option<Known>>,
    /// An entry for each region that ever was led here.
    floors: BTreeMap<RegionId, Floor>,
}

struct Known {
    reign: Reign,
    key: Key,
    ceiling: Ts,
}

impl Known {
    fn is(&self, reign: Reign, key: &Key) -> bool {
        self.reign == reign && self.key == *key
    }
}

/// Of the keys of a region that have no place.
struct Floor {
    reign: Reign,
    /// Above it they have no record of this reign.
    ts: Ts,
    /// Nor of an earlier one.
    is_bound: bool,
}

impl Ceilings {
    /// A reign begins: from now on what is written counts for it, also what was decided before.
    pub fn begin(&mut self, reign: Reign) {
        self.floor(reign);
    }

    /// The TSO gave `ts` after the reign had begun.
    pub fn bind(&mut self, reign: Reign, ts: Ts) {
        if let Some(floor) = self.floor(reign) {
            floor.ts = floor.ts.max(ts);
            floor.is_bound = true;
        }
    }

    /// Whether the TSO was asked since the reign began.
    pub fn is_bound(&self, reign: Reign) -> bool {
        self.bound(reign).is_some()
    }

    fn bound(&self, reign: Reign) -> Option<Ts> {
        let floor = self.floors.get(&reign.region)?;
        (floor.is_bound && floor.reign == reign).then_some(floor.ts)
    }

    /// `None` if the reign is over.
    fn floor(&mut self, reign: Reign) -> Option<&mut Floor> {
        let new = || Floor {
            reign,
            ts: Ts::default(),
            is_bound: false,
        };
        let floor = self.floors.entry(reign.region).or_insert_with(new);
        if floor.reign < reign {
            *floor = new();
        }
        (floor.reign == reign).then_some(floor)
    }

    /// What is known of `keys`.
    pub fn of<'a>(&self, reign: Reign, keys: impl Iterator<Item = &'a Key>) -> BTreeMap<Key, Ts> {
        let floor = self.bound(reign);
        let ceiling = |key: &Key| {
            let mut places = self.places.iter().skip(hash(key) % KEYS).take(WAYS).flatten();
            let known = places.find(|known| known.is(reign, key));
            known.map(|known| known.ceiling).or(floor)
        };
        keys.filter_map(|key| Some((key.clone(), ceiling(key)?))).collect()
    }

    /// Notes what a command saw of its keys, and then what it is about to write, whether that comes to pass or not. The keys are latched.
    pub fn note(&mut self, reign: Reign, seen: BTreeMap<Key, Ts>, changes: &[Modify]) {
        for (key, ceiling) in seen {
            self.put(reign, key, ceiling);
        }
        if planted::on(Bug::CeilingNotRaised) {
            return;
        }
        for change in changes {
            if let Modify::Put { cf: Cf::Write, key, .. } = change
                && let Ok((key, ts)) = Key::split(key)
            {
                self.raise(reign, key, ts);
            }
        }
    }

    fn raise(&mut self, reign: Reign, key: Key, ts: Ts) {
        let places = self.places.iter_mut().skip(hash(&key) % KEYS).take(WAYS).flatten();
        let mut is_known = false;
        // Under a later reign too: the store may lead on, and then takes the write.
        for known in places.filter(|known| known.reign.region == reign.region && known.key == key) {
            known.ceiling = known.ceiling.max(ts);
            is_known |= known.reign == reign;
        }
        match self.floor(reign) {
            Some(_) if is_known => {}
            Some(floor) if floor.is_bound => {
                let ceiling = floor.ts.max(ts);
                self.put(reign, key, ceiling);
            }
            Some(floor) => floor.ts = floor.ts.max(ts),
            None => {
                let later = self.floors.get_mut(&reign.region).expect("a later reign has one");
                later.ts = later.ts.max(ts);
            }
        }
    }

    fn put(&mut self, reign: Reign, key: Key, ceiling: Ts) {
        // A command may end after its reign, and must not drive out what is known since.
        if self.floor(reign).is_none() {
            return;
        }
        if self.places.is_empty() {
            self.places.resize_with(KEYS + WAYS - 1, || None);
        }
        let places = &mut self.places[hash(&key) % KEYS..][..WAYS];
        let rank = |place: &Option<Known>| match place {
            Some(known) if known.reign.region == reign.region && known.key == key => (0, Ts::default()),
            Some(known) if known.reign.region != reign.region || known.reign == reign => (2, known.ceiling),
            // Nothing, or of an earlier reign.
            _ => (1, Ts::default()),
        };
        let place = places.iter_mut().min_by_key(|place| rank(place)).expect("there are some");
        let is_driven_out = rank(place).0 == 2;
        let before = place.replace(Known { reign, key, ceiling });
        if let Some(before) = before.filter(|_| is_driven_out)
            && let Some(floor) = self.floor(before.reign)
        {
            floor.ts = floor.ts.max(before.ceiling);
        }
    }
}

/// The same in every run. Who knows it can only drive keys out.
fn hash(key: &Key) -> usize {
    farmhash::fingerprint64(key.encoded()) as usize
}

#[cfg(test)]
mod tests {
    use base::RegionId;

    use super::*;

    fn reign(term: u64) -> Reign {
        Reign {
            region: RegionId(1),
            term,
            version: 1,
        }
    }

    fn record(key: &Key, ts: u64) -> Modify {
        Modify::Put {
            cf: Cf::Write,
            key: key.at(Ts(ts)),
            value: "record".into(),
        }
    }

    #[test]
    fn a_ceiling_rises_with_what_is_written_and_ends_with_its_reign() {
        let mut ceilings = Ceilings::default();
        let keys = ["a", "b"].map(|name| Key::from_user(name.as_bytes()));
        let of = |ceilings: &Ceilings, term| {
            let known = ceilings.of(reign(term), keys.iter());
            keys.each_ref().map(|key| known.get(key).map(|ts| ts.0))
        };
        ceilings.note(reign(5), BTreeMap::new(), &[record(&keys[0], 3)]);
        assert_eq!(of(&ceilings, 5), [None, None], "older records of the key were not read");
        ceilings.note(
            reign(5),
            BTreeMap::from([(keys[0].clone(), Ts(7))]),
            &[record(&keys[0], 9), record(&keys[1], 9)],
        );
        assert_eq!(of(&ceilings, 5), [Some(9), None]);
        ceilings.note(reign(5), BTreeMap::new(), &[record(&keys[0], 4)]);
        assert_eq!(of(&ceilings, 5), [Some(9), None], "a rollback of an older transaction");
        assert_eq!((of(&ceilings, 4), of(&ceilings, 6)), ([None; 2], [None; 2]));
        ceilings.note(reign(6), BTreeMap::from([(keys[0].clone(), Ts(11))]), &[]);
        assert_eq!((of(&ceilings, 5), of(&ceilings, 6)), ([None; 2], [Some(11), None]));
    }

    #[test]
    fn keys_without_a_place_drive_others_out() {
        let mut ceilings = Ceilings::default();
        let first = Key::from_user(b"0");
        let names = (1u64..).map(|number| Key::from_user(&number.to_be_bytes()));
        let alike = names.filter(|key| hash(key) % KEYS == hash(&first) % KEYS);
        let keys: Vec<Key> = std::iter::once(first.clone()).chain(alike.take(WAYS)).collect();
        for key in &keys {
            ceilings.note(reign(5), BTreeMap::from([(key.clone(), Ts(4))]), &[]);
        }
        let left = ceilings.of(reign(5), keys.iter());
        assert_eq!(left.len(), WAYS, "{left:?}");
        let gone: Vec<&Key> = keys.iter().filter(|key| !left.contains_key(key)).collect();
        ceilings.note(reign(5), BTreeMap::new(), &[record(gone[0], 9)]);
        assert!(
            ceilings.of(reign(5), gone.into_iter()).is_empty(),
            "nothing is known of it but that write"
        );
        ceilings.note(reign(6), BTreeMap::from([(first.clone(), Ts(5))]), &[]);
        assert_eq!(ceilings.of(reign(6), [&first].into_iter()), BTreeMap::from([(first, Ts(5))]));
    }

    #[test]
    fn keys_of_which_nothing_is_known_lie_below_the_first_timestamp_of_a_reign_or_what_was_driven_out() {
        let mut ceilings = Ceilings::default();
        let names = (0u64..).map(|number| Key::from_user(&number.to_be_bytes()));
        let place = hash(&Key::from_user(b"0")) % KEYS;
        let keys: Vec<Key> = names.filter(|key| hash(key) % KEYS == place).take(WAYS + 2).collect();
        let of = |ceilings: &Ceilings, term, key: &Key| ceilings.of(reign(term), [key].into_iter()).get(key).map(|ts| ts.0);
        ceilings.note(reign(5), BTreeMap::new(), &[record(&keys[0], 20)]);
        assert_eq!(of(&ceilings, 5, &keys[0]), None, "others may have written before this reign");
        ceilings.bind(reign(5), Ts(10));
        assert_eq!(of(&ceilings, 5, &keys[0]), Some(20), "written since it began");
        ceilings.bind(reign(6), Ts(30));
        let last = &keys[WAYS + 1];
        assert_eq!((of(&ceilings, 5, last), of(&ceilings, 6, last)), (None, Some(30)));
        for (key, ts) in keys.iter().zip([41, 43, 42, 44, 45]) {
            ceilings.note(reign(6), BTreeMap::new(), &[record(key, ts)]);
        }
        let known: Vec<_> = keys.iter().map(|key| of(&ceilings, 6, key)).collect();
        assert_eq!(known, [41, 43, 42, 44, 45, 41].map(Some));
        ceilings.note(reign(5), BTreeMap::new(), &[record(last, 99)]);
        assert_eq!(of(&ceilings, 6, last), Some(99), "the store may lead on, and take it");
        // Also before the TSO answers, and of a key that is known of then.
        ceilings.begin(reign(7));
        ceilings.note(reign(6), BTreeMap::new(), &[record(last, 120)]);
        ceilings.bind(reign(7), Ts(110));
        assert_eq!(of(&ceilings, 7, last), Some(120));
    }

    #[test]
    fn a_command_that_ends_after_its_reign_drives_nothing_out() {
        let mut ceilings = Ceilings::default();
        let names = (0u64..).map(|number| Key::from_user(&number.to_be_bytes()));
        let place = hash(&Key::from_user(b"0")) % KEYS;
        let keys: Vec<Key> = names.filter(|key| hash(key) % KEYS == place).take(WAYS + 1).collect();
        let (late, written) = keys.split_first().expect("there are some");
        ceilings.bind(reign(6), Ts(10));
        for key in written {
            ceilings.note(reign(6), BTreeMap::new(), &[record(key, 20)]);
        }
        ceilings.note(reign(5), BTreeMap::from([(late.clone(), Ts(3))]), &[]);
        let known = ceilings.of(reign(6), written.iter());
        assert!(
            known.len() == WAYS && known.values().all(|ceiling| *ceiling == Ts(20)),
            "{known:?}"
        );
    }
}
