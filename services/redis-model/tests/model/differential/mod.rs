//! Sends seeded random commands to real Redis and to another server, and compares every reply.
//!
//! `templates` describes the commands, `generate` fills them in and breaks some, and `compare` allows for what Redis leaves open.
//! `version` allows for what has changed since Redis 7.0.

mod compare;
mod generate;
mod resp;
mod templates;
mod version;

use std::ops::Range;

use self::generate::Generator;
pub use self::generate::words;
pub use self::resp::{Connection, Frame, RedisServer};
pub use self::version::Version;

/// A request.
pub type Args = Vec<Vec<u8>>;

pub trait Server {
    fn pipeline(&mut self, requests: &[Args]) -> Vec<Frame>;
}

/// Returns the seeds in the environment variable `SEEDS`, or else `default`.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else { return default };
    let range = text
        .split_once("..")
        .and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
    range.expect("SEEDS has the form FIRST..END")
}

#[allow(dead_code)] // Only one of the crates that include this module checks the templates.
pub fn has_template(command: &str) -> bool {
    let mut templates = templates::GROUPS.iter().flat_map(|group| group.lines());
    templates.any(|template| template.trim_start_matches([' ', '!']).split(' ').next() == Some(command))
}

/// Empties both servers and sends them about `count` commands. Even seeds use RESP2, and odd ones RESP3.
///
/// # Panics
/// At the first reply that differs.
pub fn run(seed: u64, count: usize, redis: &mut impl Server, subject: &mut impl Server) {
    let version = Version::of(redis);
    let start = [if seed.is_multiple_of(2) { "hello 2" } else { "hello 3" }, "flushall"].map(generate::words);
    redis.pipeline(&start);
    subject.pipeline(&start);
    let (mut generator, mut history) = (Generator::new(seed), Vec::new());
    while history.len() < count {
        let mut requests = generator.pipeline();
        requests.retain(|args| version.accepts(args));
        if requests.is_empty() {
            continue;
        }
        let replies = redis.pipeline(&requests).into_iter().zip(subject.pipeline(&requests));
        let mut queued: Vec<&Args> = Vec::new();
        for (args, (expected, found)) in requests.iter().zip(replies) {
            history.push(args.clone());
            let check = |args: &Args, expected: &Frame, found: &Frame| {
                assert!(
                    version.is_equivalent(args, expected, found),
                    "seed {seed}: {}\nRedis:   {:.1500}\nFerrite: {:.1500}\nearlier commands on its keys:\n{}",
                    show(args),
                    format!("{expected:?}"),
                    format!("{found:?}"),
                    related(&history, args),
                );
            };
            match (&expected, &found) {
                (Frame::List(_, expected), Frame::List(_, found)) if args[0] == b"exec" && expected.len() == found.len() => {
                    queued
                        .iter()
                        .zip(expected)
                        .zip(found)
                        .for_each(|((args, expected), found)| check(args, expected, found));
                }
                _ => check(args, &expected, &found),
            }
            if expected.text() == b"QUEUED" {
                queued.push(args);
            } else if args[0] == b"multi" {
                queued.clear();
            }
        }
    }
}

fn show(args: &Args) -> String {
    let shown = args
        .iter()
        .take(16)
        .map(|arg| format!("'{:.24}'", arg.escape_ascii().to_string()));
    shown.collect::<Vec<_>>().join(" ")
}

/// Lists the last commands that share a key with `args`, or all last commands if it has none.
fn related(history: &[Args], args: &Args) -> String {
    let keys: Vec<&Vec<u8>> = args.iter().filter(|arg| arg.starts_with(b"k:")).collect();
    let related = history
        .iter()
        .rev()
        .filter(|earlier| keys.is_empty() || earlier.iter().any(|arg| keys.contains(&arg)));
    let mut lines: Vec<String> = related.take(12).map(show).collect();
    lines.reverse();
    lines.join("\n")
}
