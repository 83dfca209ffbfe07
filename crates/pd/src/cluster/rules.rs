//! Placement rules, which set the number, roles and stores of the peers in a key range.
//!
//! [`RuleSet`] compiles the stored rules into *segments*: key ranges in which the same rules apply. Regions are split at segment
//! boundaries and never merged across them.
//!
//! Where no rule specifies the voters, `pd/default` applies. It has the cluster's replica count and location labels. A leader
//! rule specifies only the leader, so the default rule supplies the other voters.

mod capacity;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use proto::ferrite_pd as record;
use proto::ferrite_pd::label_constraint::Op;
use proto::ferrite_pd::placement_rule::Role;
use proto::metapb::StoreLabel;

pub use self::capacity::Shortfall;
pub use self::stored::StoredRules;
use crate::Error;
use crate::cluster::regions::{ends_after, invalid_reason};

/// The limit on the peers of a region, and therefore on the rules of a segment. It is far above any practical replica count.
pub const PEERS_MAX: usize = 16;
/// The limit on the rules of a cluster.
const RULES_MAX: usize = 1000;
/// The limit on the labels in a rule, and on the values in a constraint.
const LABELS_MAX: usize = 64;
const GROUP: &str = "pd";
const ID: &str = "default";

/// The groups whose settings differ from the default, by id.
pub type Groups = BTreeMap<String, record::RuleGroup>;

/// A rule as it applies in a segment.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    pub group: String,
    pub id: String,
    pub role: Role,
    pub count: usize,
    pub constraints: Vec<record::LabelConstraint>,
    /// If empty, the cluster's location labels apply.
    pub location_labels: Vec<String>,
}

impl Rule {
    /// Returns true if a store with these labels may hold a peer of the rule.
    pub fn allows(&self, labels: &[StoreLabel]) -> bool {
        self.constraints.iter().all(|constraint| {
            let label = labels.iter().find(|label| label.key == constraint.key);
            let is_listed = label.is_some_and(|label| constraint.values.contains(&label.value));
            match constraint.op() {
                Op::In => is_listed,
                Op::NotIn => !is_listed,
                Op::Exists => label.is_some(),
                Op::NotExists => label.is_none(),
            }
        })
    }

    /// Returns true if the rule's peers are voters.
    pub fn votes(&self) -> bool {
        self.role != Role::Learner
    }

    /// Returns the display name, `group/id`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.group, self.id)
    }
}

/// The rules of every segment.
#[derive(Debug)]
pub struct RuleSet {
    /// By start key, beginning with the empty key. Within a segment, the most constrained rules come first.
    segments: BTreeMap<Bytes, Arc<[Rule]>>,
}

impl RuleSet {
    /// Compiles the rules. `peers` is the replica count where no rule applies. Fails if some region could have no leader, or
    /// would have too many peers.
    pub fn compile<'a>(rules: impl Iterator<Item = &'a record::PlacementRule> + Clone, peers: u32) -> Result<RuleSet, Error> {
        RuleSet::compile_with_groups(rules, &Groups::new(), peers)
    }

    /// Like [`RuleSet::compile`], for groups that have an index or override others.
    pub fn compile_with_groups<'a>(
        rules: impl Iterator<Item = &'a record::PlacementRule> + Clone,
        groups: &Groups,
        peers: u32,
    ) -> Result<RuleSet, Error> {
        let ends = rules.clone().map(|rule| &rule.end_key).filter(|end| !end.is_empty());
        let boundaries: BTreeSet<Bytes> = rules.clone().map(|rule| &rule.start_key).chain(ends).cloned().collect();
        let first = std::iter::once(Bytes::new());
        let mut segments = BTreeMap::new();
        for boundary in first.chain(boundaries) {
            let covers = |rule: &&record::PlacementRule| rule.start_key <= boundary && ends_after(&rule.end_key, &boundary);
            let mut held: Vec<_> = rules.clone().filter(covers).collect();
            held.sort_by_key(|rule| {
                (
                    groups.get(&rule.group).map_or(0, |group| group.index),
                    &rule.group,
                    rule.index,
                    &rule.id,
                )
            });
            let segment = in_force(&held, groups, peers);
            check_segment(&segment)?;
            segments.insert(boundary, segment.into());
        }
        Ok(RuleSet { segments })
    }

    /// Returns the rules of the segment that contains a region key.
    pub fn at(&self, key: &[u8]) -> &Arc<[Rule]> {
        let mut before = self.segments.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before
            .next_back()
            .map(|(_, rules)| rules)
            .expect("the first segment begins with the empty key")
    }

    /// Returns the first key at which this set has fewer voters than both `wanted` and `other`, and the voter counts of both
    /// sets.
    pub fn first_with_fewer_voters<'a>(&'a self, wanted: usize, other: &'a RuleSet) -> Option<(&'a Bytes, usize, usize)> {
        let boundaries: BTreeSet<&Bytes> = self.segments.keys().chain(other.segments.keys()).collect();
        let mut counts = boundaries.into_iter().map(|key| (key, self.voters(key), other.voters(key)));
        counts.find(|(_, own, others)| own < others && *own < wanted)
    }

    fn voters(&self, key: &[u8]) -> usize {
        let voting = self.at(key).iter().filter(|rule| rule.votes());
        voting.map(|rule| rule.count).sum()
    }

    /// Returns the segment boundaries strictly inside a range, ascending.
    pub fn boundaries<'a>(&'a self, start: &'a Bytes, end: &'a Bytes) -> impl Iterator<Item = &'a Bytes> {
        let inside = self.segments.range::<Bytes, _>((Bound::Excluded(start), Bound::Unbounded));
        inside
            .map(|(boundary, _)| boundary)
            .take_while(|boundary| ends_after(end, boundary))
    }
}

/// Returns the effective rules of a segment. `covering` lists the rules that cover it, in order of precedence.
fn in_force(covering: &[&record::PlacementRule], groups: &Groups, peers: u32) -> Vec<Rule> {
    let mut held: Vec<&record::PlacementRule> = Vec::new();
    for rule in covering {
        if groups.get(&rule.group).is_some_and(|group| group.overrides) {
            held.retain(|other| other.group == rule.group);
        }
        if rule.overrides {
            held.retain(|other| other.group != rule.group);
        }
        held.push(rule);
    }
    let is_default = |rule: &record::PlacementRule| rule.group == GROUP && rule.id == ID;
    let votes = |rule: &record::PlacementRule| rule.role() != Role::Learner;
    let set = held.iter().find(|rule| is_default(rule) && votes(rule));
    let mut default = set.map_or_else(|| default_rule(peers), |set| (*set).clone());
    if held.iter().any(|rule| votes(rule) && !is_default(rule)) {
        held.retain(|rule| !is_default(rule));
    }
    let count = |role: Role| -> u32 { held.iter().filter(|rule| rule.role() == role).map(|rule| rule.count).sum() };
    // A leader rule does not specify the other replicas.
    let leaders = count(Role::Leader);
    let voters_max = (PEERS_MAX as u32).saturating_sub(count(Role::Learner));
    let voters = default.count.min(voters_max).max(1);
    if count(Role::Voter) + count(Role::Follower) == 0 && voters > leaders {
        (default.role, default.count) = (Role::Voter as i32, voters - leaders);
        held.push(&default);
    }
    let mut rules: Vec<Rule> = held.into_iter().map(of_record).collect();
    // Rules take their peers in this order, so that an unconstrained rule does not take a peer that another rule needs.
    rules.sort_by_key(|rule| (std::cmp::Reverse(rule.constraints.len()), role_order(rule.role)));
    rules
}

fn role_order(role: Role) -> u8 {
    match role {
        Role::Leader => 0,
        Role::Follower => 1,
        Role::Voter => 2,
        Role::Learner => 3,
    }
}

fn of_record(rule: &record::PlacementRule) -> Rule {
    Rule {
        group: rule.group.clone(),
        id: rule.id.clone(),
        role: rule.role(),
        count: rule.count as usize,
        constraints: rule.constraints.clone(),
        location_labels: rule.location_labels.clone(),
    }
}

/// Returns the rule that applies where no other rule specifies the voters.
pub fn default_rule(peers: u32) -> record::PlacementRule {
    record::PlacementRule {
        group: GROUP.to_owned(),
        id: ID.to_owned(),
        count: peers.clamp(1, PEERS_MAX as u32),
        ..record::PlacementRule::default()
    }
}

fn check_segment(rules: &[Rule]) -> Result<(), Error> {
    let peers: usize = rules.iter().map(|rule| rule.count).sum();
    let leaders: usize = rules
        .iter()
        .filter(|rule| rule.role == Role::Leader)
        .map(|rule| rule.count)
        .sum();
    let may_lead = rules.iter().any(|rule| matches!(rule.role, Role::Leader | Role::Voter));
    let names: Vec<String> = rules.iter().map(Rule::name).collect();
    let names = names.join(" and ");
    if peers > PEERS_MAX {
        return Err(invalid_reason(format!(
            "{names} require {peers} peers per region: the limit is {PEERS_MAX}"
        )));
    }
    if leaders > 1 {
        return Err(invalid_reason(format!("{names} require {leaders} leaders per region")));
    }
    if may_lead {
        Ok(())
    } else {
        Err(invalid_reason(format!(
            "{names} allow only followers: no peer could be the leader"
        )))
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= 128 && !name.contains('/')
}

/// Returns an error unless `id` can name a rule group.
pub fn check_group_id(id: &str) -> Result<(), Error> {
    if is_name(id) {
        Ok(())
    } else {
        Err(invalid_reason(format!(
            "rule group id {id:?} must have 1 to 128 bytes and no `/`"
        )))
    }
}

/// Validates one rule. `rules` is the number of other rules.
pub fn check(rule: &record::PlacementRule, rules: usize) -> Result<(), Error> {
    let valued = |constraint: &record::LabelConstraint| match constraint.op() {
        Op::In | Op::NotIn => !constraint.values.is_empty(),
        Op::Exists | Op::NotExists => constraint.values.is_empty(),
    };
    let known_op = |constraint: &record::LabelConstraint| Op::try_from(constraint.op).is_ok();
    let small = |constraint: &record::LabelConstraint| !constraint.key.is_empty() && constraint.values.len() <= LABELS_MAX;
    let fault = match rule {
        _ if rules >= RULES_MAX => "exceeds the limit on the number of rules: delete others first",
        _ if !is_name(&rule.group) || !is_name(&rule.id) => "requires a group and an id of up to 128 bytes, without `/`",
        _ if !rule.end_key.is_empty() && rule.start_key >= rule.end_key => {
            "has an end key that is not greater than its start key"
        }
        _ if rule.count == 0 || rule.count as usize > PEERS_MAX => "requires a count from 1 to 16",
        _ if Role::try_from(rule.role).is_err() || !rule.constraints.iter().all(known_op) => "requires a newer version",
        _ if rule.constraints.len() > LABELS_MAX || rule.location_labels.len() > LABELS_MAX => "has too many labels",
        _ if !rule.constraints.iter().all(small) => "has a constraint without key or with too many values",
        _ if !rule.constraints.iter().all(valued) => "requires values for in and notIn, and none for exists and notExists",
        _ => return Ok(()),
    };
    Err(invalid_reason(format!("rule {}/{} {fault}", rule.group, rule.id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(name: &str, range: [&str; 2], role: Role, count: u32) -> record::PlacementRule {
        let (group, id) = name.split_once('/').expect("group and id");
        record::PlacementRule {
            group: group.to_owned(),
            id: id.to_owned(),
            start_key: range[0].to_owned().into(),
            end_key: range[1].to_owned().into(),
            role: role as i32,
            count,
            ..record::PlacementRule::default()
        }
    }

    fn names(set: &RuleSet, key: &str) -> Vec<String> {
        set.at(key.as_bytes())
            .iter()
            .map(|rule| format!("{}:{}", rule.name(), rule.count))
            .collect()
    }

    #[test]
    fn segments_have_the_rules_that_cover_them() {
        let mut late = rule("a/late", ["d", "f"], Role::Voter, 1);
        (late.overrides, late.index) = (true, 1);
        let rules = [
            rule("a/five", ["b", "k"], Role::Voter, 5),
            late,
            rule("x/copy", ["", "c"], Role::Learner, 1),
        ];
        let set = RuleSet::compile(rules.iter(), 3).expect("good rules");
        for (key, wanted) in [
            ("", vec!["pd/default:3", "x/copy:1"]),
            ("b", vec!["a/five:5", "x/copy:1"]),
            ("c", vec!["a/five:5"]),
            ("d", vec!["a/late:1"]),
            ("ezzz", vec!["a/late:1"]),
            ("f", vec!["a/five:5"]),
            ("k", vec!["pd/default:3"]),
        ] {
            assert_eq!(names(&set, key), wanted, "{key}");
        }
        let boundaries = |start: &'static str, end: &'static str| -> Vec<Bytes> {
            set.boundaries(&start.into(), &end.into()).cloned().collect()
        };
        assert_eq!(boundaries("", ""), ["b", "c", "d", "f", "k"]);
        assert_eq!(boundaries("b", "d"), ["c"], "a region's own boundaries do not split it");
    }

    #[test]
    fn the_default_can_be_replaced() {
        let set = RuleSet::compile([rule("pd/default", ["", ""], Role::Voter, 1)].iter(), 3).expect("good");
        assert_eq!(names(&set, "k"), ["pd/default:1"]);
        assert_eq!(names(&RuleSet::compile([].iter(), 5).expect("good"), ""), ["pd/default:5"]);
    }

    /// Setting a leader rule before the follower rule must not remove the other replicas.
    #[test]
    fn a_leader_rule_keeps_the_other_replicas() {
        let (leader, five) = (
            rule("a/lead", ["", ""], Role::Leader, 1),
            rule("pd/default", ["", ""], Role::Voter, 5),
        );
        let rest = rule("a/rest", ["b", ""], Role::Follower, 1);
        let compile =
            |rules: &[&record::PlacementRule], peers| RuleSet::compile(rules.iter().copied(), peers).expect("good rules");
        for (rules, peers, wanted) in [
            (&[&leader][..], 3, vec!["a/lead:1", "pd/default:2"]),
            (&[&leader], 1, vec!["a/lead:1"]),
            (&[&leader, &five], 3, vec!["a/lead:1", "pd/default:4"]),
            (&[&leader, &rest], 3, vec!["a/lead:1", "a/rest:1"]),
        ] {
            assert_eq!(names(&compile(rules, peers), "k"), wanted);
        }
        let (three, two) = (compile(&[&leader], 3), compile(&[&leader, &rest], 3));
        assert_eq!(two.first_with_fewer_voters(3, &three), Some((&Bytes::from("b"), 2, 3)));
        assert_eq!(two.first_with_fewer_voters(2, &three), None, "the target is met");
        assert_eq!(two.first_with_fewer_voters(3, &two), None, "no fewer than before");
    }

    #[test]
    fn labels_decide_by_each_operation() {
        let label = |key: &str, value: &str| StoreLabel {
            key: key.to_owned(),
            value: value.to_owned(),
        };
        let with = |op: Op, values: &[&str]| Rule {
            constraints: vec![record::LabelConstraint {
                key: "zone".to_owned(),
                op: op as i32,
                values: values.iter().map(|value| (*value).to_owned()).collect(),
            }],
            ..of_record(&default_rule(3))
        };
        let (in_z1, nowhere) = ([label("disk", "ssd"), label("zone", "z1")], []);
        for (op, values, in_zone, without) in [
            (Op::In, &["z1", "z2"][..], true, false),
            (Op::In, &["z2"], false, false),
            (Op::NotIn, &["z1"], false, true),
            (Op::NotIn, &["z2"], true, true),
            (Op::Exists, &[], true, false),
            (Op::NotExists, &[], false, true),
        ] {
            let rule = with(op, values);
            assert_eq!(
                (rule.allows(&in_z1), rule.allows(&nowhere)),
                (in_zone, without),
                "{op:?} {values:?}"
            );
        }
    }

    #[test]
    fn unsatisfiable_rules_are_rejected() {
        let leaders = [
            rule("a/one", ["", ""], Role::Leader, 1),
            rule("b/two", ["k", ""], Role::Leader, 1),
        ];
        let followers = [rule("a/one", ["", "k"], Role::Follower, 3)];
        let many = [
            rule("a/one", ["", ""], Role::Voter, 9),
            rule("a/two", ["", ""], Role::Learner, 8),
        ];
        for rules in [&leaders[..], &followers, &many] {
            assert!(RuleSet::compile(rules.iter(), 3).is_err(), "{rules:?}");
        }
        let constraint = |op: Op, values: &[&str]| record::PlacementRule {
            constraints: vec![record::LabelConstraint {
                key: "zone".to_owned(),
                op: op as i32,
                values: values.iter().map(|value| (*value).to_owned()).collect(),
            }],
            ..rule("a/one", ["", ""], Role::Voter, 3)
        };
        for bad in [
            rule("/one", ["", ""], Role::Voter, 3),
            rule("a/one", ["k", "b"], Role::Voter, 3),
            rule("a/one", ["", ""], Role::Voter, 0),
            rule("a/one", ["", ""], Role::Voter, 17),
            constraint(Op::In, &[]),
            constraint(Op::Exists, &["z1"]),
        ] {
            assert!(check(&bad, 0).is_err(), "{bad:?}");
        }
        let good = constraint(Op::In, &["z1"]);
        assert_eq!((check(&good, 0), check(&good, RULES_MAX).is_err()), (Ok(()), true));
    }
}
