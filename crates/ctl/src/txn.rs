//! `txn`: runs transactions one command at a time, interactively or from a script.

use std::io::{self, BufRead, IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base::TimeSpan;
use bytes::Bytes;
use client::{Expiry, Isolation, KeyRange, ScanOptions, Transaction, TxnClient, TxnOptions};
use futures::TryStreamExt;
use tokio::sync::mpsc;

use super::advise;
use super::output::Output;
use super::range::ordered;
use super::text::Form;
use super::txn_data::{commit_ts_field, integer, meta_fields, run_options};

const HELP: &str = r#"begin [pessimistic]        start a transaction; a pessimistic one locks keys as it writes them
get KEY                    read a key from the transaction's snapshot, including its own writes
entry KEY                  like get, with the commit timestamp and the expiry
scan [START [END]]         read pairs in order; a missing or '' bound is unbounded
rscan [START [END]]        scan in reverse order; end either with `limit N` to read at most N pairs
put KEY VALUE [ttl SPAN]   write a key, which expires after a span such as 90s
put KEY VALUE ttl-ms N     the same, in milliseconds
put KEY VALUE keep-ttl     write a key, and keep its expiry
insert KEY VALUE           write a key that must not exist
delete KEY                 delete a key
delete-range START END     delete the keys that a scan would read, and print their number
lock KEY...                lock keys and print their values (the latest ones, if pessimistic)
commit                     apply all writes atomically
rollback                   discard all writes
help, quit                 quit, like the end of the input, rolls back an open transaction

Quote a word that contains spaces: put greeting 'hello world'. # starts a comment."#;

/// Run transactions interactively, or from a script on standard input.
#[derive(Debug, clap::Args)]
#[command(after_help = format!("Commands, one per line:\n{HELP}"))]
pub struct TxnArgs {
    /// Run the whole input as one transaction, without begin and commit. It is repeated after conflicts until --timeout, and
    /// commits at most once. Only the results of the attempt that commits are printed.
    #[arg(long)]
    pub retry: bool,
    /// Commit only if all that the transaction has read is unchanged, including scans and absent keys. With `false`, it has
    /// snapshot isolation.
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    serializable: bool,
}

/// One line of input.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Line {
    Begin { pessimistic: bool },
    Get(Bytes),
    Entry(Bytes),
    Scan { range: KeyRange, limit: usize, reverse: bool },
    Put(Bytes, Bytes, Expiry),
    Insert(Bytes, Bytes),
    Delete(Bytes),
    DeleteRange(KeyRange),
    Lock(Vec<Bytes>),
    Commit,
    Rollback,
    Help,
    Quit,
    Nothing,
}

/// The limit of a script that is kept in memory for retries.
const SCRIPT_BYTES_MAX: usize = 64 << 20;

pub async fn run(client: &TxnClient, out: &mut Output<impl Write>, args: &TxnArgs, timeout: Duration) -> anyhow::Result<bool> {
    let isolation = if args.serializable {
        Isolation::Serializable
    } else {
        Isolation::Snapshot
    };
    let client = client.with_isolation(isolation);
    if args.retry {
        run_with_retries(&client, out, timeout).await
    } else {
        run_session(&client, out).await
    }
}

/// Runs commands from standard input. An error ends a script, but not an interactive session. Returns false if the input ends
/// within a transaction.
async fn run_session(client: &TxnClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let mut session = Session { client, txn: None };
    let outcome = serve_input(&mut session, out).await;
    let is_finished = session.txn.is_none();
    let mut rolled_back = Ok(());
    if let Some(txn) = session.txn {
        eprintln!("not committed: rolled back");
        rolled_back = txn.rollback().await;
    }
    outcome?;
    rolled_back?;
    Ok(is_finished)
}

/// Runs all of standard input as one transaction, until it commits or `timeout` has passed.
async fn run_with_retries(client: &TxnClient, out: &mut Output<impl Write>, timeout: Duration) -> anyhow::Result<bool> {
    let script = read_script(out).await?;
    let attempt = async |txn: &mut Transaction| {
        let mut results = Vec::<u8>::new();
        for (number, line) in &script {
            let served = serve_within(txn, line.clone(), &mut out.redirect(&mut results)).await;
            served.with_context(|| format!("line {number}"))?;
        }
        anyhow::Ok(results)
    };
    let (results, commit_ts) = client.run_with(run_options(timeout), attempt).await?;
    out.append(&results)?;
    out.row(vec![commit_ts_field(commit_ts)])?;
    Ok(true)
}

pub fn parse_ttl(text: &str) -> anyhow::Result<Duration> {
    let TimeSpan(ttl) = text.parse::<TimeSpan>().map_err(anyhow::Error::msg)?;
    ensure!(!ttl.is_zero(), "a TTL of zero is invalid: delete the key instead");
    Ok(ttl)
}

/// Returns the commands of one transaction, with their line numbers.
async fn read_script(out: &Output<impl Write>) -> anyhow::Result<Vec<(usize, Line)>> {
    let (mut lines, mut script, mut bytes) = (read_lines()?, Vec::new(), 0);
    for number in 1.. {
        let Some(line) = lines.recv().await else { break };
        let line = line.map_err(|error| anyhow::anyhow!("cannot read line {number} of standard input: {error}"))?;
        bytes += line.len() + 1;
        ensure!(bytes <= SCRIPT_BYTES_MAX, "the script exceeds 64 MiB: omit --retry");
        match parse(&line, out).with_context(|| format!("line {number}: {line}"))? {
            Line::Nothing => {}
            Line::Begin { .. } | Line::Commit | Line::Rollback | Line::Help | Line::Quit => {
                bail!(
                    "line {number}: remove `{}`, because --retry begins and ends the transaction",
                    line.trim()
                )
            }
            command => script.push((number, command)),
        }
    }
    Ok(script)
}

async fn serve_input(session: &mut Session<'_>, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    let is_person = io::stdin().is_terminal();
    if is_person {
        eprintln!("`begin` starts a transaction, `help` lists the commands");
    }
    let mut lines = read_lines()?;
    for number in 1.. {
        if is_person {
            eprint!("{}", if session.txn.is_some() { "txn> " } else { "> " });
        }
        let Some(line) = lines.recv().await else { break };
        let line = line.map_err(|error| anyhow::anyhow!("cannot read line {number} of standard input: {error}"))?;
        let done = async { session.serve(parse(&line, out)?, out).await }.await;
        out.flush()?;
        match done {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) if is_person => eprintln!("{:#}", advise(error)),
            Err(error) => return Err(error.context(format!("line {number}: {line}"))),
        }
    }
    Ok(())
}

/// Reads standard input on its own thread, one line ahead, so that locks are kept alive while the session waits for input.
fn read_lines() -> io::Result<mpsc::Receiver<io::Result<String>>> {
    let (sender, lines) = mpsc::channel(1);
    base::thread::spawn("ctl-input", move || {
        for line in io::stdin().lock().lines() {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    Ok(lines)
}

struct Session<'a> {
    client: &'a TxnClient,
    txn: Option<Transaction>,
}

impl Session<'_> {
    /// Returns false if the session should end.
    async fn serve(&mut self, line: Line, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
        match line {
            Line::Nothing => {}
            Line::Help => eprintln!("{HELP}"),
            Line::Quit => return Ok(false),
            Line::Begin { .. } if self.txn.is_some() => bail!("a transaction is open: commit or roll it back first"),
            Line::Begin { pessimistic } => {
                let options = TxnOptions {
                    pessimistic,
                    ..Default::default()
                };
                let txn = self.txn.insert(self.client.begin(options));
                out.row(vec![("start_ts", txn.start_ts().await?.0.into())])?;
            }
            Line::Commit => {
                let committed = self.take()?.commit().await?;
                self.client.settled().await;
                out.row(vec![commit_ts_field(committed)])?;
            }
            Line::Rollback => {
                self.take()?.rollback().await?;
            }
            other => {
                let txn = self.txn.as_mut().context("no transaction is open: run `begin` first")?;
                // A person sees the error, and can continue without this command. A script ends.
                let before = txn.savepoint();
                serve_within(txn, other, out)
                    .await
                    .inspect_err(|_| txn.rollback_to(&before))?;
            }
        }
        Ok(true)
    }

    fn take(&mut self) -> anyhow::Result<Transaction> {
        self.txn.take().context("no transaction is open: run `begin` first")
    }
}

/// Runs a command within a transaction.
async fn serve_within(txn: &mut Transaction, line: Line, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    match line {
        Line::Get(key) => match txn.get(key).await? {
            Some(value) => out.row(vec![("value", out.form.value(&value))])?,
            None => eprintln!("not found"),
        },
        Line::Entry(key) => match txn.get_entry(key).await? {
            Some(entry) => {
                let [commit_ts, expires_at] = meta_fields(Some(&entry));
                out.row(vec![("value", out.form.value(&entry.value)), commit_ts, expires_at])?;
            }
            None => eprintln!("not found"),
        },
        Line::Scan { range, limit, reverse } => {
            let options = ScanOptions {
                limit,
                reverse,
                keys_only: false,
            };
            let mut pairs = txn.scan(range, options);
            while let Some((key, value)) = pairs.try_next().await? {
                print_pair(out, &key, &value)?;
            }
        }
        Line::Put(key, value, expiry) => txn.put_with_ttl(key, value, expiry).await?,
        Line::Insert(key, value) => txn.insert(key, value).await?,
        Line::Delete(key) => txn.delete(key).await?,
        Line::DeleteRange(range) => {
            let deleted = txn.delete_range(range).await?;
            out.row(vec![("deleted", deleted.into())])?;
        }
        Line::Lock(keys) => {
            for (key, value) in txn.batch_get_for_update(keys).await? {
                print_pair(out, &key, &value)?;
            }
        }
        other => unreachable!("{other:?} is not a command inside of a transaction"),
    }
    Ok(())
}

fn print_pair(out: &mut Output<impl Write>, key: &[u8], value: &[u8]) -> io::Result<()> {
    out.row(vec![("key", out.form.key(key)), ("value", out.form.value(value))])
}

fn parse(line: &str, out: &Output<impl Write>) -> anyhow::Result<Line> {
    let (words, is_quoted) = split(line, out.form)?;
    let bytes = |word: &String| out.form.parse_key(word);
    let data = |word: &String| out.form.parse(word);
    let Some((verb, rest)) = words.split_first() else {
        return Ok(Line::Nothing);
    };
    Ok(match (verb.as_str(), rest) {
        ("begin", []) => Line::Begin { pessimistic: false },
        ("begin", [kind]) if kind == "optimistic" => Line::Begin { pessimistic: false },
        ("begin", [kind]) if kind == "pessimistic" => Line::Begin { pessimistic: true },
        ("get", [key]) => Line::Get(bytes(key)?),
        ("entry", [key]) => Line::Entry(bytes(key)?),
        ("scan" | "rscan", [bounds @ .., word, limit])
            if word == "limit" && bounds.len() <= 2 && !is_quoted[bounds.len() + 1] =>
        {
            scan(verb, bounds, integer(word, limit)?, bytes)?
        }
        ("scan" | "rscan", bounds) if bounds.len() <= 2 => scan(verb, bounds, usize::MAX, bytes)?,
        ("put", [key, value, expiry @ ..]) => {
            let expiry = match expiry {
                [] => Expiry::Never,
                [word, span] if word == "ttl" => parse_ttl(span)?.into(),
                [word, ms] if word == "ttl-ms" => Duration::from_millis(integer(word, ms)?).into(),
                [word] if word == "keep-ttl" => Expiry::Keep,
                _ => bail!("a value can be followed only by ttl, ttl-ms or keep-ttl: quote one that contains spaces"),
            };
            Line::Put(bytes(key)?, data(value)?, expiry)
        }
        ("insert", [key, value]) => Line::Insert(bytes(key)?, data(value)?),
        ("delete" | "del", [key]) => Line::Delete(bytes(key)?),
        ("delete-range" | "del-range", [start, end]) => Line::DeleteRange(ordered((bytes(start)?..bytes(end)?).into())?),
        ("lock", [_, ..]) => Line::Lock(rest.iter().map(bytes).collect::<Result<_, _>>()?),
        ("commit", []) => Line::Commit,
        ("rollback", []) => Line::Rollback,
        ("help", _) => Line::Help,
        ("quit" | "exit", []) => Line::Quit,
        _ => bail!("`{}` is not a valid command; `help` lists the commands", line.trim()),
    })
}

fn scan(verb: &str, bounds: &[String], limit: usize, bytes: impl Fn(&String) -> anyhow::Result<Bytes>) -> anyhow::Result<Line> {
    let bound = |at: usize| bounds.get(at).map_or(Ok(Bytes::new()), &bytes);
    Ok(Line::Scan {
        range: ordered((bound(0)?..bound(1)?).into())?,
        limit,
        reverse: verb == "rscan",
    })
}

/// Splits a line into words, and returns for each whether it was quoted. `#` at the start of a word ends the line.
fn split(line: &str, form: Form) -> anyhow::Result<(Vec<String>, Vec<bool>)> {
    let (mut words, mut is_quoted) = (Vec::new(), Vec::new());
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next().filter(|first| *first != '#') {
        let (word, tail) = match first {
            '\'' | '"' => rest[1..].split_once(first).context("a quote is not closed")?,
            _ => {
                let plain = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
                form.split_tuple(rest).unwrap_or(plain)
            }
        };
        is_quoted.push(matches!(first, '\'' | '"'));
        words.push(word.to_owned());
        rest = tail.trim_start();
    }
    Ok((words, is_quoted))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> anyhow::Result<Line> {
        parse(line, &Output::new(Vec::new(), false, Form::Escaped))
    }

    #[test]
    fn a_tuple_is_one_word_and_values_stay_text() {
        let out = Output::new(Vec::new(), false, Form::Tuple { is_escaped: false });
        let line = parse(r#"put ("a) #", 1) (2) # a remark"#, &out).expect("valid");
        assert_eq!(line, Line::Put(client::tuple::pack(("a) #", 1)), "(2)".into(), Expiry::Never));
    }

    #[test]
    fn lines_are_commands() {
        let scan = |range: KeyRange, limit, reverse| Line::Scan { range, limit, reverse };
        let cases = [
            ("", Line::Nothing),
            ("  # a remark", Line::Nothing),
            ("begin", Line::Begin { pessimistic: false }),
            ("begin pessimistic # now", Line::Begin { pessimistic: true }),
            (" get  a ", Line::Get("a".into())),
            (
                r"put a 'two words\n'",
                Line::Put("a".into(), "two words\n".into(), Expiry::Never),
            ),
            ("put \"it's\" ''", Line::Put("it's".into(), "".into(), Expiry::Never)),
            ("lock a b", Line::Lock(vec!["a".into(), "b".into()])),
            ("scan", scan((..).into(), usize::MAX, false)),
            ("scan limit 7", scan((..).into(), 7, false)),
            ("scan a", scan(("a"..).into(), usize::MAX, false)),
            ("rscan a b limit 5", scan(("a".."b").into(), 5, true)),
            ("scan '' b", scan((.."b").into(), usize::MAX, false)),
            ("scan 2024 2026", scan(("2024".."2026").into(), usize::MAX, false)),
            ("scan 'limit' z", scan(("limit".."z").into(), usize::MAX, false)),
            ("del a", Line::Delete("a".into())),
            (
                "put a b ttl-ms 5",
                Line::Put("a".into(), "b".into(), Duration::from_millis(5).into()),
            ),
            ("put a b keep-ttl", Line::Put("a".into(), "b".into(), Expiry::Keep)),
            ("entry a", Line::Entry("a".into())),
            (
                "put a b ttl 2s",
                Line::Put("a".into(), "b".into(), Duration::from_secs(2).into()),
            ),
            ("delete-range a ''", Line::DeleteRange(("a"..).into())),
        ];
        for (line, wanted) in cases {
            assert_eq!(read(line).expect(line), wanted, "{line}");
        }
        for bad in [
            "begin now",
            "get",
            "put a",
            "put a 'b",
            "put a b 2s",
            "put a b ttl 0",
            "delete-range a",
            "delete-range b a",
            "scan a b 5",
            "scan a 5",
            "lock",
            "commit a",
            "drop table",
            r"get \q",
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
