//! The recent changes of the policy, so that one new grant does not send all grants to every store.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use prost::Message;
use proto::ferrite_tenant::{Policy, PolicyEdit, Quota};
use proto::revocation;

/// The limit on the kept edits. A store that is further behind gets the whole policy.
const EDITS_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct History {
    current: Arc<Policy>,
    /// Each starts at the result of the one before, and the last ends at `current`.
    edits: VecDeque<PolicyEdit>,
    bytes: usize,
}

impl History {
    pub fn current(&self) -> &Policy {
        &self.current
    }

    /// Makes `new` the current policy. Returns the quotas that may have changed.
    pub fn advance(&mut self, new: &Arc<Policy>) -> BTreeMap<u32, Option<Quota>> {
        if Arc::ptr_eq(&self.current, new) {
            return BTreeMap::new();
        }
        let old = std::mem::replace(&mut self.current, new.clone());
        let (of_grants, grants) = difference(&old.grants, &new.grants);
        let (of_keyspaces, keyspaces) = difference(&old.keyspaces, &new.keyspaces);
        let mut quotas = BTreeMap::from_iter(old.keyspaces[of_keyspaces.clone()].iter().map(|each| (each.id, None)));
        quotas.extend(keyspaces.iter().map(|each| (each.id, each.quota)));
        let edit = PolicyEdit {
            from_version: old.version,
            inserted: Some(Policy {
                version: new.version,
                enforcement: new.enforcement,
                grants,
                keyspaces,
                revocations: revocation::missing(&old.revocations, &new.revocations),
                has_only_revocations: new.has_only_revocations,
                security: new.security.clone(),
            }),
            grants_start: of_grants.start as u32,
            grants_end: of_grants.end as u32,
            keyspaces_start: of_keyspaces.start as u32,
            keyspaces_end: of_keyspaces.end as u32,
        };
        self.bytes += edit.encoded_len();
        self.edits.push_back(edit);
        while self.bytes > EDITS_BYTES_MAX
            && let Some(oldest) = self.edits.pop_front()
        {
            self.bytes -= oldest.encoded_len();
        }
        quotas
    }

    /// Returns the edits after `version`. There are none if it is current or unknown.
    pub fn since(&self, version: u64) -> Vec<PolicyEdit> {
        if version == self.current.version {
            return Vec::new();
        }
        self.edits
            .iter()
            .skip_while(|edit| edit.from_version != version)
            .cloned()
            .collect()
    }
}

/// Returns `policy` after the edits, or `None` if they were made for another one.
pub fn apply(mut policy: Policy, edits: Vec<PolicyEdit>) -> Option<Policy> {
    for edit in edits {
        let inserted = edit.inserted.filter(|_| edit.from_version == policy.version)?;
        (policy.version, policy.enforcement) = (inserted.version, inserted.enforcement);
        (policy.has_only_revocations, policy.security) = (inserted.has_only_revocations, inserted.security);
        revocation::merge(&mut policy.revocations, &inserted.revocations);
        splice(&mut policy.grants, edit.grants_start..edit.grants_end, inserted.grants)?;
        splice(
            &mut policy.keyspaces,
            edit.keyspaces_start..edit.keyspaces_end,
            inserted.keyspaces,
        )?;
    }
    Some(policy)
}

/// Returns the shortest run of `old` that must be replaced, and its replacement.
fn difference<T: Clone + PartialEq>(old: &[T], new: &[T]) -> (Range<usize>, Vec<T>) {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let from_end = old[head..].iter().rev().zip(new[head..].iter().rev());
    let tail = from_end.take_while(|(a, b)| a == b).count();
    (head..old.len() - tail, new[head..new.len() - tail].to_vec())
}

fn splice<T>(list: &mut Vec<T>, run: Range<u32>, inserted: Vec<T>) -> Option<()> {
    let run = run.start as usize..run.end as usize;
    list.get(run.clone())?;
    list.splice(run, inserted);
    Some(())
}
