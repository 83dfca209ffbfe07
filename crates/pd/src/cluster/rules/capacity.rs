//! Checks whether a set of stores can satisfy the placement rules.
//!
//! A store holds at most one replica of a region, so the rules of a segment compete for the stores. With stores in the zones
//! `a`, `a` and `b`, the rules "one replica in `b`" and "three replicas anywhere" are each satisfiable, but not together. The
//! replicas are therefore assigned to the stores by bipartite matching.

use std::collections::BTreeMap;

use proto::metapb::Store;

use super::{Rule, RuleSet};

/// A rule for which there are too few stores.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rule {rule} has {available} of the {required} stores that it needs")]
pub struct Shortfall {
    pub rule: String,
    pub required: usize,
    pub available: usize,
}

impl RuleSet {
    /// Returns the rules that `stores` cannot satisfy, ordered by name.
    pub fn shortfalls(&self, stores: &[&Store]) -> Vec<Shortfall> {
        let all = self
            .segments
            .values()
            .flat_map(|rules| rules.iter().zip(place(rules, stores)));
        let short = all.filter(|(rule, placed)| *placed < rule.count);
        let by_name: BTreeMap<_, _> = short.map(|(rule, placed)| (rule.name(), shortfall(rule, placed))).collect();
        by_name.into_values().collect()
    }

    /// Returns a rule that would lose a replica if `store` were removed and only `others` remained.
    pub fn shortfall_without(&self, store: &Store, others: &[&Store]) -> Option<Shortfall> {
        let all = [others, &[store]].concat();
        self.segments.values().find_map(|rules| {
            let mut counts = rules.iter().zip(place(rules, &all)).zip(place(rules, others));
            counts.find_map(|((rule, before), after)| (after < before).then(|| shortfall(rule, after)))
        })
    }
}

fn shortfall(rule: &Rule, available: usize) -> Shortfall {
    Shortfall {
        rule: rule.name(),
        required: rule.count,
        available,
    }
}

/// Returns how many replicas of each rule get a store. Earlier rules have priority.
fn place<'a>(rules: &'a [Rule], stores: &[&Store]) -> Vec<usize> {
    let mut owners = vec![None; stores.len()];
    let count = |rule: &'a Rule| {
        let replicas = (0..rule.count).take_while(|_| assign(rule, stores, &mut owners, &mut vec![false; stores.len()]));
        replicas.count()
    };
    rules.iter().map(count).collect()
}

/// Finds a store for one more replica of `rule`. It takes an occupied store if that store's replica can move to another.
fn assign<'a>(rule: &'a Rule, stores: &[&Store], owners: &mut [Option<&'a Rule>], visited: &mut [bool]) -> bool {
    for (index, store) in stores.iter().enumerate() {
        if visited[index] || !rule.allows(&store.labels) {
            continue;
        }
        visited[index] = true;
        if owners[index].is_none_or(|owner| assign(owner, stores, owners, visited)) {
            owners[index] = Some(rule);
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use proto::ferrite_pd::{LabelConstraint, PlacementRule};
    use proto::metapb::StoreLabel;

    use super::*;

    /// Each letter is the zone of a store.
    fn stores(zones: &str) -> Vec<Store> {
        let store = |zone: char| Store {
            labels: vec![StoreLabel {
                key: "zone".into(),
                value: zone.into(),
            }],
            ..Store::default()
        };
        zones.chars().map(store).collect()
    }

    /// Each rule is named after the zones that it allows.
    fn rules(counts: &[(&str, u32)]) -> RuleSet {
        let rule = |(zones, count): &(&str, u32)| PlacementRule {
            group: "in".into(),
            id: (*zones).into(),
            count: *count,
            constraints: vec![LabelConstraint {
                key: "zone".into(),
                values: zones.chars().map(String::from).collect(),
                ..LabelConstraint::default()
            }],
            ..PlacementRule::default()
        };
        RuleSet::compile(counts.iter().map(rule).collect::<Vec<_>>().iter(), 3).unwrap()
    }

    #[test]
    fn rules_compete_for_stores() {
        let short = |counts: &[(&str, u32)], zones| -> Vec<String> {
            let shortfalls = rules(counts).shortfalls(&stores(zones).iter().collect::<Vec<_>>());
            shortfalls.iter().map(Shortfall::to_string).collect()
        };
        assert!(short(&[], "abc").is_empty());
        assert_eq!(short(&[], "ab"), ["rule pd/default has 2 of the 3 stores that it needs"]);
        assert_eq!(short(&[("ab", 3), ("b", 1)], "aab").len(), 1);
        assert!(
            short(&[("ab", 1), ("b", 1)], "ba").is_empty(),
            "the first rule must yield `b`"
        );
    }

    #[test]
    fn only_a_store_that_a_rule_depends_on_cannot_be_removed() {
        let blocker = |counts: &[(&str, u32)], zones| {
            let stores = stores(zones);
            let shortfall = rules(counts).shortfall_without(&stores[0], &stores[1..].iter().collect::<Vec<_>>());
            shortfall.map(|shortfall| shortfall.rule)
        };
        assert_eq!(blocker(&[], "abc").as_deref(), Some("pd/default"));
        assert_eq!(blocker(&[], "abcd"), None);
        assert_eq!(blocker(&[("a", 2), ("b", 1)], "baaa").as_deref(), Some("in/b"));
        assert_eq!(blocker(&[("a", 2), ("z", 1)], "aaa"), None, "`z` was unsatisfiable before");
    }
}
