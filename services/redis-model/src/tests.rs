//! Tests of whole databases over storage in memory. Two databases on one [`Memory`] stand for two proxies.

mod blocking;
mod conversion;
mod keyspace;
mod manual;
mod names;
mod random;
mod ranks;
mod rollbacks;
mod scripts;
mod space;
mod sweeping;
mod transactions;

use std::time::Duration;

use bytes::Bytes;

use crate::storage::memory::Memory;
use crate::{Command, Database, Error, Handle, Options, Protocol, Reply, Step};

const PREFIX: &str = "p:";

fn open(memory: &Memory) -> Handle {
    open_with(memory, Options::default())
}

/// Opens a database whose sweeper runs only when the test asks.
fn open_quiet(memory: &Memory) -> Handle {
    let proxy = open(memory);
    proxy.database().stop_sweeper();
    proxy
}

fn open_with(memory: &Memory, options: Options) -> Handle {
    let options = Options {
        prefix: PREFIX.into(),
        ..options
    };
    Database::start(options, Box::new(memory.clone()), None)
        .expect("starts its threads")
        .handle()
}

/// Parses a command whose arguments are separated by spaces.
fn command(line: &str) -> Command {
    let args = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()));
    Command::parse(args.collect(), 0, Protocol::Resp2).expect("is a command")
}

/// Returns a reply as text, with arrays in brackets.
fn show(reply: &Reply) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(" "));
    match reply {
        Reply::Status(text) | Reply::Error(text) | Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Integer(number) => number.to_string(),
        Reply::Double(number) => number.to_string(),
        Reply::Null | Reply::NullArray => "nil".into(),
        Reply::Array(items) | Reply::Set(items) => list(items.iter().map(show).collect()),
        Reply::Map(pairs) => list(pairs.iter().flat_map(|(key, value)| [show(key), show(value)]).collect()),
        other => format!("{other:?}"),
    }
}

/// Returns the words that `word` makes of each number, separated by spaces.
fn words(numbers: std::ops::Range<usize>, word: impl Fn(usize) -> String) -> String {
    numbers.map(word).collect::<Vec<_>>().join(" ")
}

async fn eventually(mut condition: impl FnMut() -> bool) {
    let mut pauses = testkit::Wait::up_to(Duration::from_secs(60)).every_ms(1).pauses();
    while !condition() {
        tokio::time::sleep(pauses.next().expect("the condition becomes true")).await;
    }
}

impl Handle {
    async fn try_pipeline(&self, lines: &[impl AsRef<str>]) -> Result<Vec<String>, Error> {
        let steps = lines.iter().map(|line| Step::Command(command(line.as_ref()))).collect();
        Ok(self.execute(steps).await?.iter().map(show).collect())
    }

    async fn pipeline(&self, lines: &[impl AsRef<str>]) -> Vec<String> {
        self.try_pipeline(lines).await.expect("the storage works")
    }

    async fn run(&self, line: &str) -> String {
        self.pipeline(&[line]).await.remove(0)
    }

    async fn exec(&self, watches: Vec<crate::Watch>, lines: &[&str]) -> String {
        let commands = lines.iter().map(|line| command(line)).collect();
        show(
            &self
                .execute(vec![Step::Exec { commands, watches }])
                .await
                .expect("the storage works")[0],
        )
    }

    /// Returns every key that a scan with these options finds. Its pages alternate between this handle and `other`.
    async fn scan(&self, other: &Handle, start: &str, options: &str) -> Vec<String> {
        let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
        for handle in [self, other].into_iter().cycle() {
            let reply = handle.run(&format!("{start} {cursor} {options}")).await;
            let mut words = reply
                .split([' ', '[', ']'])
                .filter(|word| !word.is_empty())
                .map(str::to_owned);
            cursor = words.next().expect("the reply has a cursor");
            found.extend(words);
            if cursor == "0" {
                break;
            }
        }
        found
    }

    /// Sweeps until nothing is due.
    async fn sweep(&self) {
        let database = self.database().clone();
        let sweep = move || {
            let mut position = crate::sweeper::Position::default();
            // The database's own sweeper can cause a conflict.
            while position.sweep(database.shared()) != Ok(false) {}
        };
        tokio::task::spawn_blocking(sweep).await.expect("does not panic");
    }
}

impl Memory {
    /// Returns the tag of each record that exists.
    fn tags(&self) -> String {
        let state = self.state();
        let live = state
            .records
            .iter()
            .filter(|(_, versions)| versions.last().is_some_and(|(_, value)| value.is_some()));
        live.map(|(key, _)| char::from(key[PREFIX.len() + 1])).collect()
    }
}
