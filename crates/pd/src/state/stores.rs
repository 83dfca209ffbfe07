//! Applies an administrator's changes to store records: labels, weights, rate limits and the removal of tombstones.

use proto::API_LABEL;
use proto::metapb::StoreLabel;

use super::*;
use crate::cluster::regions::invalid_reason;
use crate::cluster::stores::{check_label_count, check_label_texts};

impl State {
    /// Applies the whole patch or nothing.
    pub(super) fn patch_store(&mut self, patch: &record::StorePatch) -> Result<Reply, Error> {
        let id = StoreId(patch.store);
        let store = self.stores.get_mut(&id).ok_or(Error::StoreNotFound { store: id })?;
        if is_tombstone(store) {
            return Err(Error::StoreTombstone { store: id });
        }
        let keys = || patch.set_labels.iter().map(|label| &label.key).chain(&patch.delete_labels);
        if let Some(key) = keys().find(|key| is_reserved(key)) {
            return Err(invalid_reason(format!("label {key:?} is reserved")));
        }
        check_label_texts(patch.set_labels.iter().flat_map(|label| [&label.key, &label.value]))?;
        let patched = |labels: &[StoreLabel]| -> Vec<StoreLabel> {
            let stays =
                |label: &&StoreLabel| is_reserved(&label.key) || !(patch.replace_labels || keys().any(|key| *key == label.key));
            labels.iter().filter(stays).chain(&patch.set_labels).cloned().collect()
        };
        let labels = patched(&store.labels);
        check_label_count(labels.len())?;
        store.labels = labels;
        let settings = self.scheduling.store_mut(id);
        settings.labels = patched(&settings.labels);
        settings.add_peer_rate = patch.add_peer_rate.unwrap_or(settings.add_peer_rate);
        settings.shares = patch.shares.or(settings.shares);
        Ok(Reply::Done)
    }

    /// Creates the tombstone of a store that has never registered, so that it never can.
    pub(super) fn lose_unknown_store(&mut self, id: StoreId) -> Result<Reply, Error> {
        if !id.is_some() || self.stores.get(&id).is_some_and(|store| !is_tombstone(store)) {
            return Err(invalid_reason(format!("store {id} is not an unknown store")));
        }
        self.stores.entry(id).or_insert(Store {
            id: id.0,
            state: StoreState::Tombstone as i32,
            node_state: NodeState::Removed as i32,
            physically_destroyed: true,
            ..Store::default()
        });
        Ok(Reply::Done)
    }

    /// Hides all tombstones from store lists. Their records stay, so that a removed store can never register again.
    pub(super) fn hide_tombstones(&mut self) -> Reply {
        for (id, _) in self.stores.iter().filter(|(_, store)| is_tombstone(store)) {
            self.scheduling.store_mut(*id).is_hidden = true;
        }
        Reply::Done
    }

    /// Adds the administrator's labels to those that a store registers with. The store's own value of a key wins.
    pub(super) fn restore_labels(&self, store: &mut Store) {
        for label in self
            .scheduling
            .store(StoreId(store.id))
            .iter()
            .flat_map(|settings| &settings.labels)
        {
            if store.labels.iter().all(|own| own.key != label.key) {
                store.labels.push(label.clone());
            }
        }
    }
}

/// Safety checks depend on the first two labels, and clients choose their protocol by `engine`. This list must not change,
/// because a patch in the log has to give the same result in every release. [`crate::stores::is_reserved_label`] has the full list.
fn is_reserved(key: &str) -> bool {
    [API_LABEL, leases::LABEL, "engine"].contains(&key)
}
