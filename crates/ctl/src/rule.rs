//! `placement rule`: manages placement rules, which set the number, role and location of the replicas of a key range.

use std::io::Write;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::{KeyRange, RawClient};
use pd::rules::{RuleSet, default_rule};
use proto::ferrite_pd::label_constraint::Op;
use proto::ferrite_pd::placement_rule::Role;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{CheckRulesRequest, LabelConstraint, PlacementRule, RuleBatch, RuleChange, RuleName, rule_change};
use serde_json::{Value, json};

use super::kind::{self, KindFlags};
use super::output::Output;
use super::range::RangeFlags;
use super::schedule::{asked, change, settings};
use super::text::Form;

/// The number of regions checked per request, and the most violations that are printed.
const REGIONS_PER_REQUEST: u32 = 5000;
const FAULTS_MAX: usize = 1000;

/// A rule for both kinds of keys is two rules in PD. The one for raw keys has this after its ID.
const RAW_SUFFIX: &str = ":raw";

const EXAMPLES: &str = "\
Examples:
  ferrite ctl placement rule set app/five --count 5 --prefix app:
      Five replicas of the keys with a prefix.

  ferrite ctl placement rule set geo/lead --role leader --count 1 --constraint zone=z1
  ferrite ctl placement rule set geo/rest --role follower --count 2 --constraint zone!=z1
      Leaders in one zone, the other replicas elsewhere; without the second rule they are anywhere.

  ferrite ctl placement rule check
      Regions that do not satisfy the rules yet, with the reason.";

/// Manage placement rules: the number, role and location of replicas for a key range.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct RuleArgs {
    #[command(subcommand)]
    pub action: Option<RuleAction>,
}

#[derive(Debug, clap::Subcommand)]
pub enum RuleAction {
    /// List rules (the default). `pd/default` applies where no other rule defines the voters.
    List,
    Set(SetArgs),
    /// Remove a rule.
    Remove {
        /// Group and id, separated by `/`.
        name: String,
        /// Confirm a change that deletes replicas.
        #[arg(long)]
        yes: bool,
    },
    /// List regions that violate a rule or have an unreachable or lagging replica; exit code 1 if there are any.
    ///
    /// A cluster that has only ever had one store passes without the default rule's other replicas.
    Check {
        /// Require all replicas even then. Use this to wait for a new cluster's stores.
        #[arg(long)]
        strict: bool,
    },
}

/// Create or replace a rule.
///
/// A range has its transactional and its raw keys. Where those are apart, the list shows a second rule, GROUP/ID:raw.
#[derive(Debug, clap::Args)]
pub struct SetArgs {
    /// Group and id, separated by `/`.
    name: String,
    /// Role of the replicas.
    #[arg(long, default_value = "voter")]
    role: RoleName,
    /// Number of replicas.
    #[arg(long, default_value_t = 3)]
    count: u32,
    #[command(flatten)]
    keys: RangeFlags,
    #[command(flatten)]
    kind: KindFlags,
    /// Label constraint: `zone=z1,z2` (one of), `zone!=z1` (none of), `zone` (exists) or `!zone` (absent). Can be repeated.
    #[arg(long = "constraint", value_name = "LABEL", value_parser = constraint, allow_hyphen_values = true)]
    constraints: Vec<LabelConstraint>,
    /// Labels across which to spread the replicas [default: the cluster's location labels].
    #[arg(long, value_delimiter = ',')]
    location_labels: Vec<String>,
    /// Order within the group.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true)]
    index: i32,
    /// Override earlier rules of the group in this range.
    #[arg(long = "override")]
    overrides: bool,
    /// Confirm a change that deletes replicas.
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RoleName {
    Voter,
    Leader,
    Follower,
    Learner,
}

impl RoleName {
    fn role(self) -> Role {
        match self {
            RoleName::Voter => Role::Voter,
            RoleName::Leader => Role::Leader,
            RoleName::Follower => Role::Follower,
            RoleName::Learner => Role::Learner,
        }
    }
}

/// Parses a label constraint.
pub(super) fn constraint(text: &str) -> Result<LabelConstraint, String> {
    let values = |values: &str| values.split(',').map(str::to_owned).collect::<Vec<_>>();
    let (key, op, values) = match (text.split_once("!="), text.split_once('='), text.strip_prefix('!')) {
        (Some((key, list)), ..) => (key, Op::NotIn, values(list)),
        (_, Some((key, list)), _) => (key, Op::In, values(list)),
        (.., Some(key)) => (key, Op::NotExists, Vec::new()),
        _ => (text, Op::Exists, Vec::new()),
    };
    if key.is_empty() || values.iter().any(String::is_empty) {
        return Err("expected zone=z1,z2 or zone!=z1 or zone or !zone".to_owned());
    }
    Ok(LabelConstraint {
        key: key.to_owned(),
        op: op as i32,
        values,
    })
}

/// Formats a constraint in the syntax that [`constraint`] parses.
pub(super) fn constraint_text(constraint: &LabelConstraint) -> String {
    let (key, values) = (&constraint.key, constraint.values.join(","));
    match constraint.op() {
        Op::In => format!("{key}={values}"),
        Op::NotIn => format!("{key}!={values}"),
        Op::Exists => key.clone(),
        Op::NotExists => format!("!{key}"),
    }
}

fn name(text: &str) -> anyhow::Result<(String, String)> {
    let (group, id) = text
        .split_once('/')
        .with_context(|| format!("{text} is not a rule name: expected GROUP/ID"))?;
    Ok((group.to_owned(), id.to_owned()))
}

pub async fn run(
    global: &crate::Args,
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &RuleArgs,
) -> anyhow::Result<bool> {
    match args.action.as_ref().unwrap_or(&RuleAction::List) {
        RuleAction::List => list(client, out).await,
        RuleAction::Set(args) => {
            let ranges = ranges(global, client, out.form, args).await?;
            let new = ranges
                .into_iter()
                .zip(["", RAW_SUFFIX])
                .map(|(range, suffix)| rule(args, range, suffix));
            replace(global, client, out.form, &args.name, new.collect::<Result<_, _>>()?, args.yes).await
        }
        RuleAction::Remove { name, yes } => replace(global, client, out.form, name, Vec::new(), *yes).await,
        RuleAction::Check { strict } => check(client, out, *strict).await,
    }
}

/// Replaces the rule `text` and its rule for raw keys with `new`.
async fn replace(
    global: &crate::Args,
    client: &RawClient,
    form: Form,
    text: &str,
    new: Vec<PlacementRule>,
    yes: bool,
) -> anyhow::Result<bool> {
    let ((group, id), rules) = (name(text)?, settings(client).await?.rules);
    let names = [text.to_owned(), format!("{text}{RAW_SUFFIX}")];
    let has_raw_rule = rules.iter().any(|rule| name_of(rule) == names[1]);
    if !yes {
        check_replicas(rules, form, &names, &new)?;
    }
    let kind = match &new[..] {
        [] if !has_raw_rule => Kind::DropRule(RuleName { group, id }),
        [rule] if !has_raw_rule => Kind::PutRule(rule.clone()),
        _ => {
            let old = [format!("{id}{RAW_SUFFIX}"), id].map(|id| {
                rule_change::Kind::Delete(RuleName {
                    group: group.clone(),
                    id,
                })
            });
            let changes = old.into_iter().chain(new.into_iter().map(rule_change::Kind::Put));
            let changes = changes.map(|kind| RuleChange { kind: Some(kind) }).collect();
            Kind::RuleBatch(RuleBatch {
                changes,
                replace_all: false,
            })
        }
    };
    change(client, kind, global.timeout.0).await
}

fn name_of(rule: &PlacementRule) -> String {
    format!("{}/{}", rule.group, rule.id)
}

/// Fails if replacing the rules `names` with `new` would leave regions with fewer voters than now and than the default. PD
/// deletes the surplus replicas at once, even if the next command requires them again.
fn check_replicas(mut rules: Vec<PlacementRule>, form: Form, names: &[String], new: &[PlacementRule]) -> anyhow::Result<()> {
    let default = rules.iter().find(|rule| name_of(rule) == name_of(&default_rule(1)));
    let wanted = default.map_or(1, |rule| rule.count);
    let before = RuleSet::compile(rules.iter(), wanted)?;
    rules.retain(|rule| !names.contains(&name_of(rule)));
    rules.extend_from_slice(new);
    match RuleSet::compile(rules.iter(), wanted)?.first_with_fewer_voters(wanted as usize, &before) {
        None => Ok(()),
        Some((key, then, now)) => bail!(
            "regions from \"{}\" on would have {then} instead of {now} voters: pass --yes to delete the other replicas",
            form.print(key)
        ),
    }
}

/// Returns the start and the end of a rule. A bound that is not given is that of the whole cluster, not of the keyspace.
fn boundaries(form: Form, keys: &RangeFlags, boundary: impl Fn(Bytes) -> Bytes) -> anyhow::Result<(Bytes, Bytes)> {
    let (range, has_prefix) = (keys.range(form)?, keys.prefix.is_some());
    ensure!(
        !has_prefix || !range.end.is_empty(),
        "no key follows the keys of this --prefix, so the rule would have no end: use --start instead"
    );
    let bound = |flag: &Option<String>, key: Bytes| (has_prefix || flag.is_some()).then(|| boundary(key));
    let (start, end) = (bound(&keys.start, range.start), bound(&keys.end, range.end));
    Ok((start.unwrap_or_default(), end.unwrap_or_default()))
}

/// Returns the region boundaries of each kind of keys that the rule is for.
async fn ranges(global: &crate::Args, client: &RawClient, form: Form, args: &SetArgs) -> anyhow::Result<Vec<KeyRange>> {
    let RangeFlags { start, end, prefix } = &args.keys;
    if start.is_none() && end.is_none() && prefix.is_none() {
        return Ok(vec![KeyRange::default()]);
    }
    let kinds = args.kind.kinds(client.pd(), global.keyspace.is_some()).await?;
    if kinds.len() > 1 && crate::inspect::api_version(client.pd()).await?.is_some_and(|api| api == "v2") {
        ensure!(
            global.keyspace.is_some(),
            "on API V2, the keys of applications are in a keyspace: pass --keyspace, or --txn for TiDB's"
        );
        ensure!(
            prefix.is_some() || (start.is_some() && end.as_ref().is_some_and(|end| !end.is_empty())),
            "an open bound reaches past the keyspace: give both bounds, or pass --txn or --raw"
        );
    }
    let (txn, mut ranges) = (crate::connect_txn(global).await?, Vec::new());
    for kind in kinds {
        let boundary = |key| {
            if kind == kind::Kind::Txn {
                txn.border(key)
            } else {
                client.border(key)
            }
        };
        let (start, end) = boundaries(form, &args.keys, boundary)?;
        ranges.push(KeyRange { start, end });
    }
    Ok(merge_overlap(ranges))
}

/// On API V1, both kinds of keys can share regions. Two rules would add up their replicas there.
fn merge_overlap(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    match &ranges[..] {
        [a, b] if a.contains(&b.start) || b.contains(&a.start) => {
            let end = if a.end.is_empty() || b.end.is_empty() {
                Bytes::new()
            } else {
                (&a.end).max(&b.end).clone()
            };
            vec![KeyRange {
                start: (&a.start).min(&b.start).clone(),
                end,
            }]
        }
        _ => ranges,
    }
}

fn rule(args: &SetArgs, range: KeyRange, suffix: &str) -> anyhow::Result<PlacementRule> {
    let (group, id) = name(&args.name)?;
    Ok(PlacementRule {
        group,
        id: id + suffix,
        start_key: range.start,
        end_key: range.end,
        role: args.role.role() as i32,
        count: args.count,
        constraints: args.constraints.clone(),
        location_labels: args.location_labels.clone(),
        index: args.index,
        overrides: args.overrides,
    })
}

async fn list(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let answer = settings(client).await?;
    let form = out.form;
    let boundary = |key: &[u8]| if key.is_empty() { Value::Null } else { form.value(key) };
    let rows = answer.rules.iter().map(|rule| {
        let constraints: Vec<String> = rule.constraints.iter().map(constraint_text).collect();
        vec![
            ("rule", format!("{}/{}", rule.group, rule.id).into()),
            ("start", boundary(&rule.start_key)),
            ("end", boundary(&rule.end_key)),
            ("role", rule.role().as_str_name().to_lowercase().into()),
            ("count", rule.count.into()),
            ("constraints", json!(constraints)),
            ("location_labels", json!(rule.location_labels)),
            ("index", rule.index.into()),
            ("override", rule.overrides.into()),
        ]
    });
    out.table(rows.collect())?;
    Ok(true)
}

/// Checks all regions, one page per request, so that PD can serve other requests in between.
async fn check(client: &RawClient, out: &mut Output<impl Write>, strict: bool) -> anyhow::Result<bool> {
    // Removed stores count, so that a cluster that has lost its other stores does not pass.
    let is_standalone = !strict && client.pd().stores(false).await?.len() == 1;
    let PlacementRule { group, id, .. } = default_rule(1);
    let lacks_replica = pd::Fault::MissingPeer {
        rule: format!("{group}/{id}"),
    }
    .to_string();
    let mut unreplicated = 0;
    let (cluster_id, mut start_key, mut regions, mut faults) = (client.pd().cluster_id(), Default::default(), 0, Vec::new());
    loop {
        let request = CheckRulesRequest {
            cluster_id,
            start_key,
            limit: REGIONS_PER_REQUEST,
        };
        let answer = asked(client, |mut link| async move { link.check_rules(request).await }).await?;
        regions += answer.regions;
        for fault in answer.faults {
            if is_standalone && fault.fault == lacks_replica {
                unreplicated += 1
            } else {
                faults.push(fault)
            }
        }
        if answer.next_key.is_empty() || faults.len() > FAULTS_MAX {
            break;
        }
        start_key = answer.next_key;
    }
    if faults.len() > FAULTS_MAX {
        bail!("more than {FAULTS_MAX} of the first {regions} regions violate the rules");
    }
    let rows = faults
        .iter()
        .map(|fault| vec![("region", fault.region_id.into()), ("fault", fault.fault.as_str().into())]);
    out.table(rows.collect())?;
    if unreplicated > 0 {
        eprintln!("the cluster has one store, so its data is not replicated; add stores with `ferrite server --join`");
    } else if faults.is_empty() {
        eprintln!("{regions} of {regions} regions satisfy the rules");
    }
    Ok(faults.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_given_bounds_and_prefixes_become_boundaries() {
        let read = |flags: [Option<&str>; 3]| {
            let [start, end, prefix] = flags.map(|flag| flag.map(String::from));
            let in_keyspace = |key: Bytes| Bytes::from([&b"r/"[..], &key[..]].concat());
            boundaries(Form::Escaped, &RangeFlags { start, end, prefix }, in_keyspace).ok()
        };
        let bounds = |start: &'static str, end: &'static str| Some((Bytes::from(start), Bytes::from(end)));
        assert_eq!(read([None, None, None]), bounds("", ""));
        assert_eq!(read([Some(""), None, None]), bounds("r/", ""));
        assert_eq!(read([None, Some("b"), None]), bounds("", "r/b"));
        assert_eq!(read([None, None, Some("app:")]), bounds("r/app:", "r/app;"));
        assert_eq!(read([None, None, Some("")]), None);
    }

    #[test]
    fn the_ranges_of_both_kinds_never_overlap() {
        let both = |prefix: &'static str| {
            let raw = KeyRange::prefix(prefix);
            let [start, end] = [&raw.start, &raw.end].map(|key| base::codec::encode_bytes(key).into());
            merge_overlap(vec![KeyRange { start, end }, raw])
        };
        let [short] = &both("app:")[..] else {
            panic!("they share regions")
        };
        assert!(short.contains(b"app:") && short.contains(&base::codec::encode_bytes(b"app:a long key")));
        assert_eq!(both("customers/eu/").len(), 2);
    }

    #[test]
    fn constraints_are_read_and_printed() {
        for text in ["zone=z1", "zone=z1,z2", "zone!=z1", "zone", "!zone"] {
            let read = constraint(text).expect(text);
            assert_eq!(constraint_text(&read), text);
        }
        for bad in ["", "=z1", "zone=", "zone=z1,", "!"] {
            assert!(constraint(bad).is_err(), "{bad}");
        }
    }
}
