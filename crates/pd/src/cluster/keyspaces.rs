//! Keyspaces, which partition the keys of API V2. Each has a name, and an id that prefixes its keys.
//!
//! A client either looks up the id by name or is configured with an id, so data may exist under ids that have no name. A name
//! gets such an id only on explicit request.
//!
//! Its state changes as in TiKV's PD: enabled ⇄ disabled → archived → tombstone. A tombstone keeps its name and id. A
//! removed keyspace stays disabled for a [grace period](proto::keyspace) first.
//!
//! Invariants: `DEFAULT` always exists, is enabled and has id 0. Names and ids are unique.

use std::collections::BTreeMap;

use proto::ferrite_pd::CreateKeyspace;
use proto::ferrite_tenant::PatchConfig;
use proto::keyspace::GRACE;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

use crate::Error;

/// All keyspaces are in memory and in each snapshot. Without configurations, this many take a few megabytes.
pub const COUNT_MAX: usize = 65_536;
const NAME_BYTES_MAX: usize = 64;
/// The limit on the keys and values of one keyspace's configuration.
const CONFIG_BYTES_MAX: usize = 1024;
/// The entry of a configuration that selects how TiDB collects garbage.
const GC_MODE: &str = "gc_management_type";
/// The first automatically assigned id. Lower ids are left for clients that are configured with an id.
const ID_FIRST: u32 = 1024;
/// An id takes three bytes in a key.
pub const ID_MAX: u32 = (1 << 24) - 1;

/// All keyspaces.
#[derive(Clone, Debug, PartialEq)]
pub struct Keyspaces {
    /// In ascending order of their ids.
    all: Vec<KeyspaceMeta>,
    /// An unused id, or one above `ID_MAX`.
    id_next: u32,
}

impl Default for Keyspaces {
    fn default() -> Keyspaces {
        Keyspaces::from_record(Vec::new(), ID_FIRST)
    }
}

impl Keyspaces {
    /// Creates a keyspace with the requested id, or else the next free one. Fails if the name or the id is invalid or in use.
    pub fn create(&mut self, request: &CreateKeyspace) -> Result<KeyspaceMeta, Error> {
        let id = if request.id == 0 { self.id_next } else { request.id };
        self.check(request, id).map_err(|reason| Error::Invalid { reason })?;
        let now = i64::try_from(request.now_seconds).unwrap_or_default();
        let made = KeyspaceMeta {
            id,
            name: request.name.clone(),
            created_at: now,
            state_changed_at: now,
            config: request.config.clone(),
            ..KeyspaceMeta::default()
        };
        self.all.insert(self.position_of(id), made.clone());
        self.continue_at(self.id_next);
        Ok(made)
    }

    fn check(&self, request: &CreateKeyspace, id: u32) -> Result<(), String> {
        let name = &request.name;
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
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
        match self.find(name) {
            Some(known) if known.state() == KeyspaceState::Tombstone => {
                return Err(format!("keyspace `{name}` was deleted: choose another name"));
            }
            Some(known) if known.erase_seconds().is_some() => {
                return Err(format!(
                    "keyspace `{name}` was removed: run `ferrite ctl keyspace undelete {name}`, or choose another name"
                ));
            }
            Some(_) => return Err(format!("keyspace `{name}` already exists")),
            None => {}
        }
        if let Some(taken) = self.by_id(id) {
            return Err(format!("{id} is the id of keyspace `{}`", taken.name));
        }
        if id > ID_MAX {
            return Err(format!("the maximum keyspace id is {ID_MAX}: specify an unused id"));
        }
        check_config(&request.config)?;
        if self.all.len() >= COUNT_MAX {
            return Err(format!("the limit of {COUNT_MAX} keyspaces is reached"));
        }
        Ok(())
    }

    /// Changes the state of a keyspace, and returns it. Setting its current state changes nothing.
    pub fn set_state(&mut self, id: u32, state: KeyspaceState, now_seconds: u64) -> Result<KeyspaceMeta, Error> {
        use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
        let keyspace = self.get_mut(id)?;
        match (keyspace.state(), state) {
            (from, to) if from == to => {}
            (Enabled, Disabled) | (Disabled, Enabled | Archived) | (Archived, Tombstone) => {
                if state == Enabled {
                    keyspace.config.remove(GRACE);
                }
                keyspace.set_state(state);
                keyspace.state_changed_at = i64::try_from(now_seconds).unwrap_or_default();
            }
            (from, to) => {
                let (name, from, to) = (&keyspace.name, from.as_str_name(), to.as_str_name());
                let reason = format!(
                    "keyspace `{name}` cannot change from {from} to {to}: the order is ENABLED, DISABLED, ARCHIVED, TOMBSTONE, \
                     and only DISABLED can be undone"
                );
                return Err(Error::Invalid { reason });
            }
        }
        Ok(keyspace.clone())
    }

    /// Starts the grace period of a disabled keyspace. Another length starts it again. Returns the keyspace.
    pub fn remove(&mut self, id: u32, grace_seconds: u64, now_seconds: u64) -> Result<KeyspaceMeta, Error> {
        let keyspace = self.get(id)?;
        if keyspace.state() != KeyspaceState::Disabled {
            let reason = format!(
                "keyspace `{}` is {}: only a disabled one can be removed",
                keyspace.name,
                keyspace.state_name()
            );
            return Err(Error::Invalid { reason });
        }
        let patch = PatchConfig {
            keyspace: id,
            puts: [(GRACE.to_owned(), grace_seconds.to_string())].into(),
            deletes: Vec::new(),
        };
        self.patch_config(&patch, now_seconds)
    }

    /// Changes the configuration of a keyspace, and returns it.
    pub fn patch_config(&mut self, patch: &PatchConfig, now_seconds: u64) -> Result<KeyspaceMeta, Error> {
        let keyspace = self.get_mut(patch.keyspace)?;
        let mut config = keyspace.config.clone();
        config.retain(|key, _| !patch.deletes.contains(key));
        config.extend(patch.puts.clone());
        let checked = if keyspace.state() > KeyspaceState::Disabled {
            Err(format!("keyspace `{}` is {}", keyspace.name, keyspace.state().as_str_name()))
        } else if config.get(GC_MODE) != keyspace.config.get(GC_MODE) {
            Err(format!("{GC_MODE} can be set only when a keyspace is created"))
        } else {
            check_config(&config)
        };
        checked.map_err(|reason| Error::Invalid { reason })?;
        if config.contains_key(GRACE) && config.get(GRACE) != keyspace.config.get(GRACE) {
            keyspace.state_changed_at = i64::try_from(now_seconds).unwrap_or_default();
        }
        keyspace.config = config;
        Ok(keyspace.clone())
    }

    /// Like [`Keyspaces::get`], but rejects `DEFAULT`, which snapshots do not store.
    fn get_mut(&mut self, id: u32) -> Result<&mut KeyspaceMeta, Error> {
        if self.get(id)?.id == 0 {
            let reason = "the state and the configuration of keyspace `DEFAULT` cannot change".to_owned();
            return Err(Error::Invalid { reason });
        }
        let at = self.position_of(id);
        Ok(&mut self.all[at])
    }

    pub fn get(&self, id: u32) -> Result<&KeyspaceMeta, Error> {
        self.by_id(id).ok_or_else(|| Error::Invalid {
            reason: format!("no keyspace has the id {id}: name it with `ferrite ctl keyspace create NAME --id {id}`"),
        })
    }

    /// Skips `seen` and all ids that lost members may have assigned. There are at most [`COUNT_MAX`] of those.
    pub fn skip_ids(&mut self, seen: u32) {
        self.continue_at((self.id_next.max(seen) + COUNT_MAX as u32).min(ID_MAX + 1));
    }

    fn continue_at(&mut self, id: u32) {
        self.id_next = self.free_id(id);
    }

    /// Returns the first id from `from` on that has no name.
    pub fn free_id(&self, mut from: u32) -> u32 {
        while self.by_id(from).is_some() {
            from += 1;
        }
        from
    }

    /// Returns the next automatically assigned id.
    pub fn id_next(&self) -> u32 {
        self.id_next
    }

    pub fn find(&self, name: &str) -> Option<&KeyspaceMeta> {
        self.all.iter().find(|keyspace| keyspace.name == name)
    }

    fn by_id(&self, id: u32) -> Option<&KeyspaceMeta> {
        self.tail(id).first().filter(|keyspace| keyspace.id == id)
    }

    /// Returns the keyspaces with an id of `start` or greater, ascending.
    pub fn tail(&self, start: u32) -> &[KeyspaceMeta] {
        &self.all[self.position_of(start)..]
    }

    fn position_of(&self, id: u32) -> usize {
        self.all.partition_point(|keyspace| keyspace.id < id)
    }

    /// Returns the keyspaces that a snapshot stores: all except `DEFAULT`.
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

fn check_config(config: &BTreeMap<String, String>) -> Result<(), String> {
    // A full configuration must not prevent a removal.
    let counted = config.iter().filter(|(key, value)| *key != GRACE || value.len() > 20);
    let bytes: usize = counted.map(|(key, value)| key.len() + value.len()).sum();
    if bytes > CONFIG_BYTES_MAX {
        return Err(format!(
            "a configuration of {bytes} bytes exceeds the limit of {CONFIG_BYTES_MAX}"
        ));
    }
    Ok(())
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

    /// A client may store data under an id that has no name.
    #[test]
    fn low_ids_are_assigned_only_on_request() {
        let mut keyspaces = Keyspaces::default();
        let request = [
            (named("shop"), 1024),
            (with_id("old", 1), 1),
            (with_id("next", 1025), 1025),
            (named("SHOP"), 1026),
            (with_id("last", ID_MAX), ID_MAX),
        ];
        for (request, id) in request {
            assert_eq!(keyspaces.create(&request).expect("good").id, id, "{request:?}");
            assert_eq!(keyspaces.find(&request.name).map(|found| found.id), Some(id));
        }
        for id in [1, 1026, ID_MAX, ID_MAX + 1] {
            let rejected = keyspaces.create(&with_id("other", id));
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{id}: {rejected:?}");
        }
        let ids = |start| keyspaces.tail(start).iter().map(|keyspace| keyspace.id).collect::<Vec<_>>();
        assert_eq!(ids(0), [0, 1, 1024, 1025, 1026, ID_MAX]);
        assert_eq!((ids(1026), ids(1027)), (vec![1026, ID_MAX], vec![ID_MAX]));
        assert!(ids(u32::MAX).is_empty());
        assert_eq!(Keyspaces::from_record(keyspaces.to_record(), keyspaces.id_next), keyspaces);
    }

    #[test]
    fn a_grace_period_counts_from_the_removal_and_ends_when_the_keyspace_is_enabled() {
        let mut keyspaces = Keyspaces::default();
        let id = keyspaces.create(&named("shop")).unwrap().id;
        assert!(keyspaces.remove(id, 50, 5).is_err());
        keyspaces.set_state(id, KeyspaceState::Disabled, 10).unwrap();
        for now in [100, 120] {
            assert_eq!(keyspaces.remove(id, 50, now).unwrap().erase_seconds(), Some(150));
        }
        assert_eq!(keyspaces.remove(id, 10, 125).unwrap().erase_seconds(), Some(135));
        let taken = keyspaces.create(&named("shop")).unwrap_err().to_string();
        assert!(taken.contains("keyspace undelete shop"), "{taken}");
        for state in [KeyspaceState::Enabled, KeyspaceState::Disabled] {
            assert_eq!(keyspaces.set_state(id, state, 130).unwrap().erase_seconds(), None);
        }
    }

    #[test]
    fn exhausted_ids_are_reported() {
        let mut keyspaces = Keyspaces::default();
        keyspaces.skip_ids(ID_MAX);
        let rejected = keyspaces.create(&named("shop")).expect_err("none is left above").to_string();
        assert!(rejected.contains("specify an unused id"), "{rejected}");
        keyspaces.create(&with_id("shop", 7)).expect("there are others");
    }

    #[test]
    fn invalid_and_duplicate_names_are_rejected() {
        let mut keyspaces = Keyspaces::default();
        let long = "k".repeat(NAME_BYTES_MAX + 1);
        for name in ["", "a b", "a/b", "ä", "42", "DEFAULT", &long] {
            let rejected = keyspaces.create(&named(name));
            assert!(matches!(rejected, Err(Error::Invalid { .. })), "{name}: {rejected:?}");
        }
        let heavy = CreateKeyspace {
            config: [("note".to_owned(), "x".repeat(CONFIG_BYTES_MAX))].into(),
            ..named("heavy")
        };
        assert!(keyspaces.create(&heavy).is_err());
        assert_eq!(keyspaces, Keyspaces::default());
    }
}
