//! `rule`: manages placement rules, which set the number, role and location of the replicas of a key range.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::RawClient;
use pd::rules::{RuleSet, default_rule};
use proto::ferrite_pd::label_constraint::Op;
use proto::ferrite_pd::placement_rule::Role;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{CheckRulesRequest, LabelConstraint, PlacementRule, RuleName};
use serde_json::{Value, json};

use super::output::Output;
use super::range::RangeFlags;
use super::schedule::{asked, change, settings};
use super::text::Form;

/// The number of regions checked per request, and the most violations that are printed.
const REGIONS_PER_REQUEST: u32 = 5000;
const FAULTS_MAX: usize = 1000;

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
    /// Keys are transactional, not raw.
    #[arg(long)]
    pub txn: bool,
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

/// Runs `rule`. `border` encodes a key as a region boundary, and `time` is the timeout of a change.
pub async fn run(
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &RuleArgs,
    boundary: impl Fn(Bytes) -> Bytes,
    time: Duration,
) -> anyhow::Result<bool> {
    match args.action.as_ref().unwrap_or(&RuleAction::List) {
        RuleAction::List => list(client, out).await,
        RuleAction::Set(args) => {
            let new = rule(out.form, args, boundary)?;
            if !args.yes {
                check_replicas(client, out.form, &args.name, Some(&new)).await?;
            }
            change(client, Kind::PutRule(new), time).await
        }
        RuleAction::Remove { name: text, yes } => {
            let (group, id) = name(text)?;
            if !yes {
                check_replicas(client, out.form, text, None).await?;
            }
            change(client, Kind::DropRule(RuleName { group, id }), time).await
        }
        RuleAction::Check { strict } => check(client, out, *strict).await,
    }
}

/// Fails if replacing the rule `name` with `new` would leave regions with fewer voters than now and than the default. PD
/// deletes the surplus replicas at once, even if the next command requires them again.
async fn check_replicas(client: &RawClient, form: Form, name: &str, new: Option<&PlacementRule>) -> anyhow::Result<()> {
    let name_of = |rule: &PlacementRule| format!("{}/{}", rule.group, rule.id);
    let mut rules = settings(client).await?.rules;
    let default = rules.iter().find(|rule| name_of(rule) == name_of(&default_rule(1)));
    let wanted = default.map_or(1, |rule| rule.count);
    let before = RuleSet::compile(rules.iter(), wanted)?;
    rules.retain(|rule| name_of(rule) != name);
    rules.extend(new.cloned());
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

fn rule(form: Form, args: &SetArgs, boundary: impl Fn(Bytes) -> Bytes) -> anyhow::Result<PlacementRule> {
    let (start_key, end_key) = boundaries(form, &args.keys, boundary)?;
    let (group, id) = name(&args.name)?;
    Ok(PlacementRule {
        group,
        id,
        start_key,
        end_key,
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
            boundaries(Form::Plain, &RangeFlags { start, end, prefix }, in_keyspace).ok()
        };
        let bounds = |start: &'static str, end: &'static str| Some((Bytes::from(start), Bytes::from(end)));
        assert_eq!(read([None, None, None]), bounds("", ""));
        assert_eq!(read([Some(""), None, None]), bounds("r/", ""));
        assert_eq!(read([None, Some("b"), None]), bounds("", "r/b"));
        assert_eq!(read([None, None, Some("app:")]), bounds("r/app:", "r/app;"));
        assert_eq!(read([None, None, Some("")]), None);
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
