//! Keyspaces: parts of the keys of API V2, each with a name for people and an id that its keys begin with.
//!
//! Clients ask for the id by the name when they start, or are given it: so there may be data under ids that have no name. A name gets such an
//! id only if it asks for it. Invariants: `DEFAULT`, with id 0, always is there; no two have one name or one id.

use proto::ferrite_pd::CreateKeyspace;
use proto::keyspacepb::KeyspaceMeta;

use crate::Error;

/// All are in memory and in each snapshot: with names alone some megabytes.
pub const COUNT_MAX: usize = 65_536;
const NAME_BYTES_MAX: usize = 64;
/// Settings of one keyspace, which clients keep here: names and values.
const CONFIG_BYTES_MAX: usize = 1024;
/// Names begin here. Below are the numbers that people choose for clients to which they give an id.
const ID_FIRST: u32 = 1024;
/// Keys have three bytes for it.
pub const ID_MAX: u32 = (1 << 24) - 1;

/// See the module.
#[derive(Clone, Debug, PartialEq)]
pub struct Keyspaces {
    /// In ascending order of their ids.
    all: Vec<KeyspaceMeta>,
    /// Free, or beyond the last.
    id_next: u32,
}

impl Default for Keyspaces {
    fn default() -> Keyspaces {
        Keyspaces::from_record(Vec::new(), ID_FIRST)
    }
}

impl Keyspaces {
    /// Makes one, with the id that it asks for or else the next. Errors if its name or its id is taken or a bad one.
    pub fn create(&mut self, wanted: &CreateKeyspace) -> Result<KeyspaceMeta, Error> {
        let id = if wanted.id == 0 { self.id_next } else { wanted.id };
        self.check(wanted, id).map_err(|reason| Error::Invalid { reason })?;
        let now = i64::try_from(wanted.now_seconds).unwrap_or_default();
        let made = KeyspaceMeta {
            id,
            name: wanted.name.clone(),
            created_at: now,
            state_changed_at: now,
            config: wanted.config.clone(),
            ..KeyspaceMeta::default()
        };
        self.all.insert(self.place(id), made.clone());
        self.go_on_at(self.id_next);
        Ok(made)
    }

    fn check(&self, wanted: &CreateKeyspace, id: u32) -> Result<(), String> {
        let name = &wanted.name;
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let config_bytes: usize = wanted.config.iter().map(|(key, value)| key.len() + value.len()).sum();
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_good) {
            return Err(format!(
                "a keyspace name must have 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`"
            ));
        }
        if name.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(format!(
                "`{name}` would be mistaken for a keyspace id: a name must not consist only of digits"
            ));
        }
        if self.find(name).is_some() {
            return Err(format!("keyspace `{name}` already exists"));
        }
        if let Some(taken) = self.by_id(id) {
            return Err(format!("{id} is the id of keyspace `{}`", taken.name));
        }
        if id > ID_MAX {
            return Err(format!("the maximum keyspace id is {ID_MAX}: specify an unused id"));
        }
        if config_bytes > CONFIG_BYTES_MAX {
            return Err(format!(
                "a configuration of {config_bytes} bytes exceeds the limit of {CONFIG_BYTES_MAX}"
            ));
        }
        if self.all.len() >= COUNT_MAX {
            return Err(format!("the limit of {COUNT_MAX} keyspaces is reached"));
        }
        Ok(())
    }

    /// Goes on above `seen` and all ids that others, now lost, may have given to names: there never are more of those.
    pub fn pass_over(&mut self, seen: u32) {
        self.go_on_at((self.id_next.max(seen) + COUNT_MAX as u32).min(ID_MAX + 1));
    }

    fn go_on_at(&mut self, id: u32) {
        self.id_next = id;
        while self.by_id(self.id_next).is_some() {
            self.id_next += 1;
        }
    }

    /// What the next name gets that asks for no id.
    pub fn id_next(&self) -> u32 {
        self.id_next
    }

    pub fn find(&self, name: &str) -> Option<&KeyspaceMeta> {
        self.all.iter().find(|keyspace| keyspace.name == name)
    }

    fn by_id(&self, id: u32) -> Option<&KeyspaceMeta> {
        self.tail(id).first().filter(|keyspace| keyspace.id == id)
    }

    /// Those with `start` and greater ids, in their order.
    pub fn tail(&self, start: u32) -> &[KeyspaceMeta] {
        &self.all[self.place(start)..]
    }

    fn place(&self, id: u32) -> usize {
        self.all.partition_point(|keyspace| keyspace.id < id)
    }

    /// The form that snapshots hold beside the next id: all but `DEFAULT`.
    pub fn to_record(&self) -> Vec<KeyspaceMeta> {
        self.tail(1).to_vec()
    }

    pub fn from_record(mut all: Vec<KeyspaceMeta>, id_next: u32) -> Keyspaces {
        let default = KeyspaceMeta {
            name: "DEFAULT".to_owned(),
            ..KeyspaceMeta::default()
        };
        all.insert(0, default);
        let id_next = id_next.max(ID_FIRST);
        Keyspaces { all, id_next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> CreateKeyspace {
        CreateKeyspace {
            name: name.to_owned(),
            ..CreateKeyspace::default()
        }
    }

    fn with_id(name: &str, id: u32) -> CreateKeyspace {
        CreateKeyspace { id, ..named(name) }
    }

    /// Somebody may keep data under a number that has no name.
    #[test]
    fn names_get_numbers_of_people_only_if_they_ask() {
        let mut keyspaces = Keyspaces::default();
        let wanted = [
            (named("shop"), 1024),
            (with_id("old", 1), 1),
            (with_id("next", 1025), 1025),
            (named("SHOP"), 1026),
            (with_id("last", ID_MAX), ID_MAX),
        ];
        for (wanted, id) in wanted {
            assert_eq!(keyspaces.create(&wanted).expect("good").id, id, "{wanted:?}");
            assert_eq!(keyspaces.find(&wanted.name).map(|found| found.id), Some(id));
        }
        for id in [1, 1026, ID_MAX, ID_MAX + 1] {
            let refused = keyspaces.create(&with_id("other", id));
            assert!(matches!(refused, Err(Error::Invalid { .. })), "{id}: {refused:?}");
        }
        let ids = |start| keyspaces.tail(start).iter().map(|keyspace| keyspace.id).collect::<Vec<_>>();
        assert_eq!(ids(0), [0, 1, 1024, 1025, 1026, ID_MAX]);
        assert_eq!((ids(1026), ids(1027)), (vec![1026, ID_MAX], vec![ID_MAX]));
        assert!(ids(u32::MAX).is_empty());
        assert_eq!(Keyspaces::from_record(keyspaces.to_record(), keyspaces.id_next), keyspaces);
    }

    #[test]
    fn ids_that_end_are_told_of() {
        let mut keyspaces = Keyspaces::default();
        keyspaces.pass_over(ID_MAX);
        let refused = keyspaces.create(&named("shop")).expect_err("none is left above").to_string();
        assert!(refused.contains("specify an unused id"), "{refused}");
        keyspaces.create(&with_id("shop", 7)).expect("there are others");
    }

    #[test]
    fn bad_names_and_taken_ones_are_refused() {
        let mut keyspaces = Keyspaces::default();
        let long = "k".repeat(NAME_BYTES_MAX + 1);
        for name in ["", "a b", "a/b", "ä", "42", "DEFAULT", &long] {
            let refused = keyspaces.create(&named(name));
            assert!(matches!(refused, Err(Error::Invalid { .. })), "{name}: {refused:?}");
        }
        let heavy = CreateKeyspace {
            config: [("note".to_owned(), "x".repeat(CONFIG_BYTES_MAX))].into(),
            ..named("heavy")
        };
        assert!(keyspaces.create(&heavy).is_err());
        assert_eq!(keyspaces, Keyspaces::default());
    }
}
