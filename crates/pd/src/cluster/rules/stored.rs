//! The placement rules and rule groups in the replicated state, and atomic changes to them.

use std::collections::BTreeMap;

use prost::Message;
use proto::ferrite_pd::rule_change::Kind as Change;
use proto::ferrite_pd::{PlacementRule, RuleBatch, RuleGroup, RuleName};

use super::{Groups, RuleSet, check, check_group_id, default_rule};
use crate::Error;
use crate::cluster::regions::invalid_reason;

const GROUPS_MAX: usize = 4096;
/// The encoded size of a rule in a batch.
const RULE_BYTES_MAX: usize = 8 << 10;

/// Invariant: the rules compile.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredRules {
    /// By group and id.
    rules: BTreeMap<(String, String), PlacementRule>,
    groups: Groups,
}

impl StoredRules {
    /// Restores the contents of a snapshot.
    pub fn new(rules: Vec<PlacementRule>, groups: Vec<RuleGroup>) -> StoredRules {
        StoredRules {
            rules: rules.into_iter().map(|rule| (key_of(&rule), rule)).collect(),
            groups: groups.into_iter().map(|group| (group.id.clone(), group)).collect(),
        }
    }

    pub fn rules(&self) -> impl Iterator<Item = &PlacementRule> {
        self.rules.values()
    }

    pub fn groups(&self) -> impl Iterator<Item = &RuleGroup> {
        self.groups.values()
    }

    /// All rules, followed by the built-in default rule unless it was replaced.
    pub fn with_default(&self, peers: u32) -> Vec<PlacementRule> {
        let built_in = Some(default_rule(peers)).filter(|rule| !self.rules.contains_key(&key_of(rule)));
        self.rules().cloned().chain(built_in).collect()
    }

    /// `peers` is the replica count where no rule applies.
    pub fn compile(&self, peers: u32) -> RuleSet {
        RuleSet::compile_with_groups(self.rules.values(), &self.groups, peers).expect("rules are checked before they are stored")
    }

    /// Adds or replaces a rule.
    pub fn put(&mut self, rule: &PlacementRule) -> Result<(), Error> {
        self.update(|draft| draft.insert(rule))
    }

    /// Deletes a rule that must exist.
    pub fn delete(&mut self, name: &RuleName) -> Result<(), Error> {
        let missing = || invalid_reason(format!("rule {}/{} does not exist", name.group, name.id));
        self.update(|draft| draft.remove(name).map(drop).ok_or_else(missing))
    }

    /// Applies all changes or none.
    pub fn apply(&mut self, batch: &RuleBatch) -> Result<(), Error> {
        self.update(|draft| {
            if batch.replace_all {
                *draft = StoredRules::default();
            }
            batch.changes.iter().try_for_each(|change| draft.change(change.kind.as_ref()))
        })
    }

    fn update(&mut self, edit: impl FnOnce(&mut StoredRules) -> Result<(), Error>) -> Result<(), Error> {
        let mut draft = self.clone();
        edit(&mut draft)?;
        // Whether rules are satisfiable does not depend on the default replica count.
        RuleSet::compile_with_groups(draft.rules.values(), &draft.groups, 1)?;
        *self = draft;
        Ok(())
    }

    fn change(&mut self, change: Option<&Change>) -> Result<(), Error> {
        match change.ok_or_else(|| invalid_reason("unknown rule change".to_owned()))? {
            Change::Put(rule) if rule.encoded_len() > RULE_BYTES_MAX => {
                return Err(invalid_reason(format!(
                    "rule {}/{} exceeds {RULE_BYTES_MAX} bytes",
                    rule.group, rule.id
                )));
            }
            Change::Put(rule) => self.insert(rule)?,
            Change::Delete(name) => _ = self.remove(name),
            Change::DeletePrefix(name) => self
                .rules
                .retain(|(group, id), _| *group != name.group || !id.starts_with(&name.id)),
            Change::PutGroup(group) => self.put_group(group)?,
        }
        Ok(())
    }

    fn insert(&mut self, rule: &PlacementRule) -> Result<(), Error> {
        self.rules.insert(key_of(rule), rule.clone());
        check(rule, self.rules.len() - 1)
    }

    fn remove(&mut self, name: &RuleName) -> Option<PlacementRule> {
        self.rules.remove(&(name.group.clone(), name.id.clone()))
    }

    fn put_group(&mut self, group: &RuleGroup) -> Result<(), Error> {
        check_group_id(&group.id)?;
        self.groups.remove(&group.id);
        if group.index != 0 || group.overrides {
            self.groups.insert(group.id.clone(), group.clone());
        }
        if self.groups.len() > GROUPS_MAX {
            return Err(invalid_reason(format!(
                "the limit of {GROUPS_MAX} rule groups is reached; delete unused ones"
            )));
        }
        Ok(())
    }
}

fn key_of(rule: &PlacementRule) -> (String, String) {
    (rule.group.clone(), rule.id.clone())
}

#[cfg(test)]
mod tests {
    use proto::ferrite_pd::RuleChange;
    use proto::ferrite_pd::placement_rule::Role;

    use super::*;

    fn rule(group: &str, id: &str, start: &'static str, role: Role) -> Change {
        Change::Put(PlacementRule {
            group: group.into(),
            id: id.into(),
            start_key: start.into(),
            role: role as i32,
            count: 1,
            ..PlacementRule::default()
        })
    }

    fn group(id: &str, index: i32, overrides: bool) -> Change {
        Change::PutGroup(RuleGroup {
            id: id.into(),
            index,
            overrides,
        })
    }

    fn batch(changes: Vec<Change>) -> RuleBatch {
        let changes = changes.into_iter().map(|kind| RuleChange { kind: Some(kind) }).collect();
        RuleBatch {
            changes,
            replace_all: false,
        }
    }

    #[test]
    fn an_overriding_group_hides_groups_with_a_lower_index() {
        let mut stored = StoredRules::default();
        let changes = vec![
            rule("table", "followers", "b", Role::Follower),
            rule("table", "leader", "b", Role::Leader),
            rule("partition", "leader", "c", Role::Leader),
            rule("analytics", "copy", "c", Role::Learner),
            group("table", 40, true),
            group("partition", 80, true),
            group("analytics", 120, false),
        ];
        stored.apply(&batch(changes)).unwrap();
        let names = |key: &[u8]| -> Vec<String> { stored.compile(1).at(key).iter().map(|rule| rule.name()).collect() };
        assert_eq!(names(b"a"), ["pd/default"]);
        assert_eq!(names(b"b"), ["table/leader", "table/followers"]);
        assert_eq!(names(b"c"), ["partition/leader", "analytics/copy"]);

        let before = StoredRules::new(stored.rules().cloned().collect(), stored.groups().cloned().collect());
        let two_leaders = vec![
            rule("other", "copy", "", Role::Learner),
            group("partition", 0, false),
            group("table", 0, false),
        ];
        assert!(stored.apply(&batch(two_leaders)).is_err());
        assert_eq!(stored, before, "a rejected batch changes nothing");
    }
}
