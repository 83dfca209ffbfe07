//! `apply`: a conditional batch on transactional keys.
//!
//! Each clause is a word and a fixed number of arguments, so a key or a value needs no quoting besides the shell's.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail};
use base::Ts;
use bytes::Bytes;
use client::{Applied, Check, Mutation, TxnClient};
use serde_json::Value;

use super::output::Output;
use super::text::{Form, excerpt};
use super::txn::parse_ttl;
use super::txn_data::{commit_ts_field, integer, meta_fields};

const HELP: &str = "\
Checks, which see the state before the mutations:
  if-exists KEY          the key has a value
  if-absent KEY          the key has none
  if-value KEY VALUE     the key has this value
  if-commit-ts KEY TS    the key was last written at the timestamp that `get --meta` printed
  if-at-least KEY N      the key is a counter of at least N; an absent key counts as 0
  if-at-most KEY N       the key is a counter of at most N

Mutations, at most one per key:
  put KEY VALUE          write a key
  del KEY                delete a key
  add KEY N              add to a counter, which is a signed 64-bit integer in decimal digits
  min KEY N              lower a counter to N
  max KEY N              raise a counter to N
  ttl SPAN               let the value of the previous mutation expire; an existing counter keeps its expiry
  ttl-ms N               the same, in milliseconds
  keep-ttl               let the previous put keep the expiry of an existing key, as a counter does

An absent counter becomes N. Put `--` before the clauses if a key or value starts with a dash.

Examples:
  ferrite ctl apply add visits 1
  ferrite ctl apply if-absent user/ada put user/ada Ada add users 1
  ferrite ctl apply if-at-least tickets 2 add tickets -2";

/// Change transactional keys atomically if all checks hold; exit code 1 if one fails, with its key's current value.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct ApplyArgs {
    /// Checks and mutations, in any order.
    #[arg(required = true, value_name = "CLAUSE", allow_negative_numbers = true)]
    words: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Batch {
    checks: Vec<Check>,
    /// The key of each check.
    checked_keys: Vec<Bytes>,
    mutations: Vec<Mutation>,
}

pub async fn run(client: &TxnClient, out: &mut Output<impl Write>, args: &ApplyArgs) -> anyhow::Result<bool> {
    let batch = parse(out.form, &args.words)?;
    match client.try_apply(batch.checks, batch.mutations).await? {
        Applied::Committed { commit_ts, counters } => {
            out.card(vec![commit_ts_field(Some(commit_ts)), ("counters", counters.into())])?;
            Ok(true)
        }
        Applied::CheckFailed { index, current } => {
            let key = &batch.checked_keys[index];
            eprintln!("not changed: a check of key {} failed", excerpt(key));
            let value = current.as_ref().map_or(Value::Null, |entry| out.form.value(&entry.value));
            let mut fields = vec![("check", index.into()), ("key", out.form.key(key)), ("value", value)];
            fields.extend(meta_fields(current.as_ref()));
            out.card(fields)?;
            Ok(false)
        }
    }
}

fn parse(form: Form, words: &[String]) -> anyhow::Result<Batch> {
    let (mut batch, mut rest, mut takes_ttl) = (Batch::default(), words, false);
    while let [verb, tail @ ..] = rest {
        let verb = verb.as_str();
        let count = match verb {
            "keep-ttl" => 0,
            "if-exists" | "if-absent" | "del" | "ttl" | "ttl-ms" => 1,
            "if-value" | "if-commit-ts" | "if-at-least" | "if-at-most" | "put" | "add" | "min" | "max" => 2,
            _ => bail!("{} is no check or mutation: see `ferrite ctl apply --help`", excerpt(verb)),
        };
        let split = tail.split_at_checked(count);
        let (arguments, tail) = split.with_context(|| format!("`{verb}` lacks an argument: see `ferrite ctl apply --help`"))?;
        if matches!(verb, "ttl" | "ttl-ms" | "keep-ttl") {
            let previous = batch.mutations.pop().filter(|_| takes_ttl);
            let previous = previous.with_context(|| format!("`{verb}` must directly follow a put, add, min or max"))?;
            batch.mutations.push(match verb {
                "ttl" => previous.with_ttl(parse_ttl(&arguments[0])?),
                "ttl-ms" => previous.with_ttl(Duration::from_millis(integer(verb, &arguments[0])?)),
                _ => previous.keep_ttl(),
            });
        } else {
            batch.push(form, verb, arguments)?;
        }
        (rest, takes_ttl) = (tail, matches!(verb, "put" | "add" | "min" | "max" | "keep-ttl"));
    }
    Ok(batch)
}

impl Batch {
    /// Adds a check or a mutation. The first argument is its key.
    fn push(&mut self, form: Form, verb: &str, arguments: &[String]) -> anyhow::Result<()> {
        let key = form.parse_key(&arguments[0])?;
        if verb.starts_with("if-") {
            self.checked_keys.push(key.clone());
        }
        match (verb, &arguments[1..]) {
            ("if-exists", []) => self.checks.push(Check::exists(key)),
            ("if-absent", []) => self.checks.push(Check::absent(key)),
            ("if-value", [value]) => self.checks.push(Check::value(key, form.parse(value)?)),
            ("if-commit-ts", [ts]) => self.checks.push(Check::commit_ts(key, Ts(integer(verb, ts)?))),
            ("if-at-least", [bound]) => self.checks.push(Check::at_least(key, integer(verb, bound)?)),
            ("if-at-most", [bound]) => self.checks.push(Check::at_most(key, integer(verb, bound)?)),
            ("put", [value]) => self.mutations.push(Mutation::put(key, form.parse(value)?)),
            ("del", []) => self.mutations.push(Mutation::delete(key)),
            ("add", [amount]) => self.mutations.push(Mutation::add(key, integer(verb, amount)?)),
            ("min", [limit]) => self.mutations.push(Mutation::min(key, integer(verb, limit)?)),
            ("max", [limit]) => self.mutations.push(Mutation::max(key, integer(verb, limit)?)),
            _ => unreachable!("`parse` has checked the clause"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(form: Form, line: &str) -> anyhow::Result<Batch> {
        parse(form, &Vec::from_iter(line.split(' ').map(String::from)))
    }

    #[test]
    fn words_become_checks_and_mutations_in_their_order() {
        let line = r"max e 7 if-absent a put put ttl ttl 1m if-value b \n del c add d -2 if-commit-ts c 9 min f 0 if-exists d";
        let expected = Batch {
            checks: vec![
                Check::absent("a"),
                Check::value("b", "\n"),
                Check::commit_ts("c", Ts(9)),
                Check::exists("d"),
            ],
            checked_keys: ["a", "b", "c", "d"].map(Bytes::from).into(),
            mutations: vec![
                Mutation::max("e", 7),
                Mutation::put("put", "ttl").with_ttl(Duration::from_secs(60)),
                Mutation::delete("c"),
                Mutation::add("d", -2),
                Mutation::min("f", 0),
            ],
        };
        assert_eq!(read(Form::Escaped, line).expect("valid"), expected);
        let exact = read(Form::Escaped, "if-at-least a -1 if-at-most a 2 put a 1 keep-ttl ttl-ms 5").expect("valid");
        assert_eq!(exact.checks, [Check::at_least("a", -1), Check::at_most("a", 2)]);
        assert_eq!(
            exact.mutations,
            [Mutation::put("a", "1").keep_ttl().with_ttl(Duration::from_millis(5))]
        );
        let in_hex = read(Form::Hex, "add 61 10").expect("valid");
        assert_eq!(in_hex.mutations, [Mutation::add("a", 10)]);
    }

    #[test]
    fn a_bad_clause_is_named() {
        for (line, message) in [
            ("put a two words", "\"words\" is no check"),
            ("put a", "`put` lacks an argument"),
            ("add a 1.5", "`add` expects"),
            ("add a 9223372036854775808", "`add` expects"),
            ("if-commit-ts a -1", "`if-commit-ts` expects"),
            ("ttl 1s", "must directly follow"),
            ("del a ttl 1s", "must directly follow"),
            ("put a 1 if-exists b ttl 1s", "must directly follow"),
            ("put a 1 ttl 1s ttl 2s", "must directly follow"),
            ("put a 1 ttl 5", "expected a duration"),
            ("put a 1 ttl 0", "TTL of zero"),
        ] {
            let error = read(Form::Escaped, line).expect_err(line).to_string();
            assert!(error.contains(message), "{line}: {error}");
        }
    }
}
