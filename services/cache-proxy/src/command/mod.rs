//! The command table, read from `commands/redis.tsv`: the arity, flags, key positions and handling of each command.
//!
//! A server's `COMMAND` reply adds the commands of modules ([`Table::extend`]). Key positions come only from the table; the code
//! has no special cases for them.

pub(crate) mod plain;

use std::fmt::Write as _;
use std::hash::{BuildHasherDefault, Hasher};

use hashbrown::HashMap;

use plain::PlainCommands;

use crate::resp::number;
use crate::resp::reply::Value;
use crate::resp::request::Arg;

const REDIS: &str = include_str!("../../commands/redis.tsv");

/// The longest name that is looked up, in the form `command|subcommand`.
const NAME_MAX: usize = 64;

/// What the proxy does with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Sent to the server that owns its keys. All keys must be on one server.
    Key,
    /// Sent to any server.
    Any,
    /// Split by server; the lists of values are joined in the order of keys.
    SplitList,
    /// Split by server; the reply is `OK` if every part is.
    SplitOk,
    /// Split by server; numbers are added.
    SplitSum,
    /// Answered by the proxy.
    Local,
    /// Blocks on the server, so it needs a dedicated connection.
    Block,
    /// Part of a transaction.
    Txn,
    /// Subscribes or unsubscribes.
    PubSub,
    /// Publishes a message on one server, which has all subscribers.
    Publish,
    /// Queries the server that messages are published on.
    PubSubInfo,
    /// `MONITOR`, which streams all requests.
    Monitor,
    /// In admin mode, sent to every server: all must reply `OK`.
    FanOk,
    /// In admin mode, sent to every server: numbers are added.
    FanSum,
    /// In admin mode, sent to every server: lists are joined.
    FanJoin,
    /// In admin mode, sent to every server. Returns an error if any server does, and otherwise the first reply.
    FanFirst,
    /// Sent to every server. Returns an error if any server does. Otherwise it returns the first reply, with each integer in a
    /// list reduced to its minimum over all servers.
    Every,
    /// Sent to every primary that is not ejected: lists are joined.
    EveryJoin,
    /// In admin mode, scans one server at a time.
    Scan,
    /// Cannot work through a proxy.
    Reject,
}

const HANDLINGS: &[(&str, Handling, &str)] = &[
    ("key", Handling::Key, "to the server of its keys"),
    ("any", Handling::Any, "to any server"),
    ("split-list", Handling::SplitList, "split by server, values joined in order"),
    ("split-ok", Handling::SplitOk, "split by server"),
    ("split-sum", Handling::SplitSum, "split by server, counts added"),
    ("local", Handling::Local, "answered by the proxy"),
    ("block", Handling::Block, "on a dedicated connection"),
    ("txn", Handling::Txn, "transaction on a dedicated connection"),
    ("pubsub", Handling::PubSub, "subscription on dedicated connections"),
    ("publish", Handling::Publish, "to the first server that works"),
    ("pubsub-info", Handling::PubSubInfo, "to the first server that works"),
    (
        "monitor",
        Handling::Monitor,
        "on a dedicated connection; admin mode, one server",
    ),
    ("fan-ok", Handling::FanOk, "admin mode: to every server"),
    ("fan-sum", Handling::FanSum, "admin mode: to every server, counts added"),
    ("fan-join", Handling::FanJoin, "admin mode: to every server, lists joined"),
    ("fan-script", Handling::FanFirst, "admin mode: to every server"),
    ("fan-config", Handling::FanFirst, "admin mode: to every server"),
    ("every", Handling::Every, "to every server"),
    ("every-join", Handling::EveryJoin, "to every server, lists joined"),
    ("scan", Handling::Scan, "admin mode: one server at a time"),
    ("refuse", Handling::Reject, "refused"),
];

/// How a command reaches keys that it does not name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Indirect {
    /// It runs a script or a function.
    Script,
    /// Through the patterns of `BY` and `GET`.
    Sort,
}

/// Where the keys begin.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Begin {
    Index(usize),
    /// After a keyword. The search starts at the given argument; if that is negative, it runs backwards from the end.
    Word(Vec<u8>, i64),
}

/// Which arguments are keys, relative to [`Begin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyLayout {
    /// Every `step`-th argument up to `last`, which counts from the first key, or from the end if negative. If `limit` is above
    /// 1, only the first 1/`limit` of them are keys.
    Range { last: i64, step: usize, limit: usize },
    /// The argument `count` holds the number of keys. They start at `first` and are `step` apart.
    Count { count: usize, first: usize, step: usize },
}

/// The positions of a command's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySpec {
    begin: Begin,
    layout: KeyLayout,
}

/// A command's entry in the table.
#[derive(Clone, Debug)]
pub struct Command {
    /// In lower case. A subcommand is `command|subcommand`.
    pub name: String,
    /// The number of arguments, including the name. A negative arity is a minimum.
    pub arity: i64,
    pub is_write: bool,
    pub is_read: bool,
    pub handling: Handling,
    pub indirect: Option<Indirect>,
    /// Comma-separated groups, such as `string`.
    pub groups: String,
    keys: Vec<KeySpec>,
    /// True if the only key is argument 1, which is by far the most common case.
    is_first_key: bool,
}

impl Command {
    /// Returns true if `count` arguments, including the name, match the arity.
    pub fn accepts_arg_count(&self, count: usize) -> bool {
        plain::accepts_arg_count(self.arity, count)
    }

    /// Returns true if the command reads and does not write.
    pub fn is_readonly(&self) -> bool {
        self.is_read && !self.is_write
    }

    /// Returns true if a replica may serve the command. It must be read-only and have no cursor, because a cursor is only valid
    /// on the server that issued it.
    pub fn can_use_replica(&self) -> bool {
        self.is_readonly() && !matches!(self.name.as_str(), "hscan" | "sscan" | "zscan")
    }

    /// Returns the number of arguments per key of a split command: 2 for key-value pairs.
    pub fn split_step(&self) -> usize {
        match self.keys.first().map(|spec| spec.layout) {
            Some(KeyLayout::Range { step, .. }) => step,
            _ => 1,
        }
    }

    /// Returns true if a request with `count` arguments can be split across servers. `count` must match the
    /// [arity](Command::accepts_arg_count).
    pub fn splits(&self, count: usize) -> bool {
        let is_split = matches!(self.handling, Handling::SplitList | Handling::SplitOk | Handling::SplitSum);
        is_split && (count - 1).is_multiple_of(self.split_step())
    }

    /// Returns true if the command belongs to a group such as `string`.
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.split(',').any(|known| known == group)
    }

    /// Returns the first key, last key and step as `COMMAND` reports them, and whether there may be other keys. All three are
    /// zero if no key has a fixed position.
    pub fn key_range(&self) -> ((i64, i64, i64), bool) {
        let mut range = (0, 0, 0);
        let mut has_others = false;
        for spec in &self.keys {
            match (spec.range(), range) {
                (Some(own), (0, 0, 0)) => range = own,
                (Some((first, last, 1)), (start, end, 1)) if first == end + 1 => range = (start, last, 1),
                _ => has_others = true,
            }
        }
        (range, has_others)
    }

    /// Stores the indexes of the request's keys in `found`. The error describes the invalid argument.
    pub fn keys(&self, request: &[u8], args: &[Arg], found: &mut Vec<u32>) -> Result<(), &'static str> {
        found.clear();
        if self.is_first_key {
            found.push(1);
            return Ok(());
        }
        for spec in &self.keys {
            spec.find(request, args, found)?;
        }
        Ok(())
    }

    /// Returns true if the request may access keys that it does not name: scripts, and `SORT` with `BY` or `GET` patterns. A
    /// repeated `STORE` also counts, because the server uses the last one, which may not be the one that the key spec finds.
    pub fn has_undeclared_keys(&self, request: &[u8], args: &[Arg]) -> bool {
        let count = |words: &[&[u8]]| {
            let options = args.iter().skip(2);
            options
                .filter(|arg| words.iter().any(|word| is_option(arg.of(request), word)))
                .count()
        };
        match self.name.as_str() {
            "sort" | "sort_ro" => count(&[b"by", b"get"]) > 0 || count(&[b"store"]) > 1,
            "georadius" | "georadiusbymember" => count(&[b"store", b"storedist"]) > 1,
            _ => self.is_in_group("scripting"),
        }
    }

    /// Returns true if a blocking command waits for data. Commands with a `BLOCK` option wait only if it is given.
    pub fn blocks(&self, request: &[u8], args: &[Arg]) -> bool {
        let has_block_option = self.keys.iter().any(|spec| matches!(spec.begin, Begin::Word(..)));
        !has_block_option || args.iter().skip(1).any(|arg| is_option(arg.of(request), b"block"))
    }
}

/// Returns true if a server reads `arg` as the option `word`. Servers ignore case, and compare only up to the first NUL.
pub(crate) fn is_option(arg: &[u8], word: &[u8]) -> bool {
    let seen = arg.split(|byte| *byte == 0).next().unwrap_or_default();
    seen.eq_ignore_ascii_case(word)
}

impl KeySpec {
    /// Returns the first key, last key and step if they do not depend on the request.
    fn range(&self) -> Option<(i64, i64, i64)> {
        let (
            Begin::Index(first),
            KeyLayout::Range {
                last,
                step,
                limit: 0 | 1,
            },
        ) = (&self.begin, self.layout)
        else {
            return None;
        };
        let first = *first as i64;
        Some((first, if last < 0 { last } else { first + last }, step as i64))
    }

    fn find(&self, request: &[u8], args: &[Arg], found: &mut Vec<u32>) -> Result<(), &'static str> {
        let Some(begin) = self.begin(request, args) else {
            return Ok(());
        };
        let count = args.len();
        match self.layout {
            KeyLayout::Range { last, step, limit } => {
                let mut end = if last < 0 {
                    count as i64 + last
                } else {
                    (begin as i64) + last
                };
                if limit > 1 {
                    end = begin as i64 + (end - begin as i64 + 1) / limit as i64 - 1;
                }
                let end = usize::try_from(end).unwrap_or(0).min(count.saturating_sub(1));
                if begin <= end {
                    found.extend((begin..=end).step_by(step.max(1)).map(|at| at as u32));
                }
            }
            KeyLayout::Count { count: at, first, step } => {
                let declared = args.get(begin + at).and_then(|arg| number(arg.of(request)));
                let keys = declared.and_then(|declared| usize::try_from(declared).ok());
                let keys = keys.ok_or("value is not an integer or out of range")?;
                if keys > count || begin + first + keys * step.max(1) > count + step.max(1) - 1 {
                    return Err("Number of keys can't be greater than number of args");
                }
                found.extend((0..keys).map(|key| (begin + first + key * step.max(1)) as u32));
            }
        }
        Ok(())
    }

    fn begin(&self, request: &[u8], args: &[Arg]) -> Option<usize> {
        match &self.begin {
            Begin::Index(at) => (*at < args.len()).then_some(*at),
            Begin::Word(word, from) => {
                let is_word = |arg: &Arg| is_option(arg.of(request), word);
                let at = if *from < 0 {
                    let end = args.len().checked_sub(from.unsigned_abs() as usize)?;
                    args.get(1..=end)?.iter().rposition(is_word)? + 1
                } else {
                    let from = *from as usize;
                    args.get(from..)?.iter().position(is_word)? + from
                };
                (at + 1 < args.len()).then_some(at + 1)
            }
        }
    }

    fn parse(text: &str) -> Option<KeySpec> {
        let (begin, layout) = text.split_once('/')?;
        let begin = match begin.split_at_checked(1)? {
            ("i", at) => Begin::Index(at.parse().ok()?),
            ("k", rest) => {
                let (word, from) = rest.split_once(':')?;
                Begin::Word(word.as_bytes().to_vec(), from.parse().ok()?)
            }
            _ => return None,
        };
        let (kind, numbers) = layout.split_at_checked(1)?;
        let numbers: Vec<i64> = numbers.split(',').map(|part| part.parse().ok()).collect::<Option<_>>()?;
        let [a, b, c] = numbers.as_slice() else { return None };
        let (b, c) = (usize::try_from(*b).ok()?, usize::try_from(*c).ok()?);
        let layout = match kind {
            "r" => KeyLayout::Range {
                last: *a,
                step: b,
                limit: c,
            },
            "n" => KeyLayout::Count {
                count: usize::try_from(*a).ok()?,
                first: b,
                step: c,
            },
            _ => return None,
        };
        Some(KeySpec { begin, layout })
    }
}

/// FNV-1a. Names are short, and clients cannot insert any, so they cannot cause collisions.
#[derive(Clone, Copy)]
struct NameHasher(u64);

impl Default for NameHasher {
    fn default() -> Self {
        NameHasher(0xcbf2_9ce4_8422_2325)
    }
}

impl Hasher for NameHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// All commands by name.
#[derive(Clone, Debug)]
pub struct Table {
    commands: Vec<Command>,
    by_name: HashMap<Vec<u8>, Entry, BuildHasherDefault<NameHasher>>,
    plain: PlainCommands,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    at: u16,
    /// True if the second argument is part of the name.
    has_subcommands: bool,
}

impl Table {
    /// Returns the built-in table of Redis commands.
    pub fn redis() -> Table {
        let commands = REDIS.lines().filter(|line| !line.starts_with('#')).map(|line| {
            // The file is compiled in, and tests parse it.
            parse_line(line).expect("a line of commands/redis.tsv")
        });
        let mut table = Table {
            commands: Vec::new(),
            by_name: HashMap::default(),
            plain: PlainCommands::of(&[]),
        };
        commands.for_each(|command| table.add(command));
        table.plain = PlainCommands::of(&table.commands);
        table
    }

    fn add(&mut self, command: Command) {
        let name = command.name.as_bytes().to_vec();
        if let Some(bar) = memchr::memchr(b'|', &name)
            && let Some(parent) = name.get(..bar).and_then(|parent| self.by_name.get_mut(parent))
        {
            parent.has_subcommands = true;
        }
        let at = self.commands.len() as u16;
        self.commands.push(command);
        self.by_name.insert(
            name,
            Entry {
                at,
                has_subcommands: false,
            },
        );
    }

    /// Adds the unknown commands from a `COMMAND` reply, except those without keys. Returns how many were added.
    pub fn extend(&mut self, reply: &Value) -> usize {
        let before = self.commands.len();
        for info in reply.list() {
            if let Some(command) = from_command_info(info)
                && !self.by_name.contains_key(command.name.as_bytes())
                && self.commands.len() < usize::from(u16::MAX)
            {
                self.add(command);
            }
        }
        self.plain = PlainCommands::of(&self.commands);
        self.commands.len() - before
    }

    /// Returns the commands that qualify for the fast path.
    pub fn plain(&self) -> &PlainCommands {
        &self.plain
    }

    /// Returns the index and the entry of a request's command.
    pub fn find(&self, request: &[u8], args: &[Arg]) -> Option<(u16, &Command)> {
        let mut name = [0u8; NAME_MAX];
        let first = args.first()?.of(request);
        let lowercase = name.get_mut(..first.len())?;
        lowercase.copy_from_slice(first);
        lowercase.make_ascii_lowercase();
        let entry = *self.by_name.get(&*lowercase)?;
        if entry.has_subcommands
            && let Some(second) = args.get(1)
        {
            let second = second.of(request);
            let end = first.len() + 1 + second.len();
            if let Some(full) = name.get_mut(..end) {
                full[first.len()] = b'|';
                full[first.len() + 1..].copy_from_slice(second);
                full[first.len() + 1..].make_ascii_lowercase();
                if let Some(sub) = self.by_name.get(&*full) {
                    return Some((sub.at, self.commands.get(usize::from(sub.at))?));
                }
            }
        }
        Some((entry.at, self.commands.get(usize::from(entry.at))?))
    }

    /// Looks up `command` or `command|subcommand`.
    pub fn named(&self, name: &str) -> Option<(u16, &Command)> {
        let entry = self.by_name.get(name.to_ascii_lowercase().as_bytes())?;
        Some((entry.at, self.commands.get(usize::from(entry.at))?))
    }

    /// Returns all commands in index order.
    pub fn commands(&self) -> &[Command] {
        &self.commands
    }

    /// Returns the subcommands of a command. They directly follow it in the table.
    pub fn subcommands(&self, of: &Command) -> &[Command] {
        let is_sub = |command: &Command| command.name.strip_prefix(&of.name).is_some_and(|rest| rest.starts_with('|'));
        let start = self.named(&of.name).map_or(0, |(at, _)| usize::from(at) + 1);
        let rest = self.commands.get(start..).unwrap_or_default();
        rest.split(|command| !is_sub(command)).next().unwrap_or_default()
    }
}

fn parse_line(line: &str) -> Option<Command> {
    let mut columns = line.split('\t');
    let name = columns.next()?.to_owned();
    let arity = columns.next()?.parse().ok()?;
    let flags = columns.next()?;
    let keys = columns.next()?;
    let word = columns.next()?;
    let (_, handling, _) = HANDLINGS.iter().find(|(known, ..)| *known == word)?;
    let groups = columns.next()?.to_owned();
    let specs = keys.split(' ').filter(|spec| *spec != "-");
    let keys = specs.map(KeySpec::parse).collect::<Option<Vec<_>>>()?;
    let has = |flag| flags.split(',').any(|part| part == flag);
    Some(command(name, arity, (has("write"), has("read")), *handling, groups, keys))
}

fn command(
    name: String,
    arity: i64,
    (is_write, is_read): (bool, bool),
    handling: Handling,
    groups: String,
    keys: Vec<KeySpec>,
) -> Command {
    let plain = KeySpec {
        begin: Begin::Index(1),
        layout: KeyLayout::Range {
            last: 0,
            step: 1,
            limit: 0,
        },
    };
    let indirect = match name.strip_suffix("_ro").unwrap_or(&name) {
        "eval" | "evalsha" | "fcall" => Some(Indirect::Script),
        "sort" => Some(Indirect::Sort),
        _ => None,
    };
    Command {
        name,
        indirect,
        arity,
        is_write,
        is_read,
        handling,
        groups,
        is_first_key: keys == [plain] && (arity >= 2 || arity <= -2),
        keys,
    }
}

/// Parses one element of a `COMMAND` reply: name, arity, flags, first key, last key and step.
fn from_command_info(info: &Value) -> Option<Command> {
    let [name, arity, flags, first, last, step, ..] = info.list() else {
        return None;
    };
    let name = name.text()?.to_ascii_lowercase();
    let first = usize::try_from(first.integer()?).ok().filter(|first| *first > 0)?;
    let last = last.integer()?;
    let step = usize::try_from(step.integer()?).ok()?.max(1);
    let flags: Vec<_> = flags.list().iter().filter_map(Value::text).collect();
    let has = |flag: &str| flags.contains(&flag);
    let layout = KeyLayout::Range {
        last: if last < 0 { last } else { last - first as i64 },
        step,
        limit: 0,
    };
    let handling = if has("blocking") { Handling::Block } else { Handling::Key };
    let begin = Begin::Index(first);
    Some(command(
        name,
        arity.integer()?,
        (has("write"), has("readonly")),
        handling,
        "module".into(),
        vec![KeySpec { begin, layout }],
    ))
}

/// Renders the table as a page of the manual.
pub fn page() -> String {
    let mut page = String::from(
        "# Cache proxy: commands\n\n<!-- Generated from services/cache-proxy/commands/redis.tsv. Do not edit. -->\n\n\
         The proxy returns an error for a command that is not in this table, unless `learn-commands` finds it on a server.\n\
         The connection stays open. Arity includes the command name, and a negative arity is a minimum.\n\n\
         This page is about pools of Redis servers. Ferrite pools have [their own table](redis-commands.md). One that stores raw\n\
         records supports only the commands marked *raw*, and those that the proxy answers itself.\n\n\
         | Command | Arity | Flags | Group | Handling |\n|---|---|---|---|---|\n",
    );
    for command in Table::redis().commands() {
        let what = HANDLINGS.iter().find(|(_, handling, _)| *handling == command.handling);
        let flags = match (command.is_write, command.is_read) {
            (true, _) => "write",
            (_, true) => "read",
            _ => "",
        };
        let ferrite = if crate::ferrite::serves_raw(&command.name) {
            "; *raw*"
        } else {
            ""
        };
        let groups = if command.groups == "-" { "" } else { &command.groups };
        let _written = writeln!(
            page,
            "| `{}` | {} | {flags} | {groups} | {}{ferrite} |",
            command.name.to_ascii_uppercase().replace('|', " "),
            command.arity,
            what.map_or("", |(.., what)| what),
        );
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::request::{Found, Limits, RequestParser};
    use crate::resp::write;

    /// Parses a request and calls `ask` with its command.
    fn with<T>(words: &str, ask: impl FnOnce(&Command, &[u8], &[Arg]) -> T) -> T {
        let words: Vec<_> = words.split(' ').map(str::as_bytes).collect();
        let mut request = Vec::new();
        write::request(&mut request, &words);
        let mut parser = RequestParser::default();
        let limits = Limits {
            args: 100,
            bytes: 10_000,
        };
        assert_eq!(parser.parse(&request, limits), Ok(Found::Request(request.len())));
        let table = Table::redis();
        let (_, command) = table.find(&request, parser.args()).expect("is known");
        assert!(command.accepts_arg_count(words.len()), "{words:?}");
        ask(command, &request, parser.args())
    }

    fn keys(words: &str) -> Result<Vec<String>, &'static str> {
        with(words, |command, request, args| {
            let mut found = Vec::new();
            command.keys(request, args, &mut found)?;
            let text = |at: &u32| String::from_utf8_lossy(args[*at as usize].of(request)).into_owned();
            Ok(found.iter().map(text).collect())
        })
    }

    #[test]
    fn key_specs_find_keys() {
        for (request, expected) in [
            ("GET a", "a"),
            ("mget a b c", "a b c"),
            ("MSET a 1 b 2", "a b"),
            ("BITOP AND d a b", "d a b"),
            ("OBJECT encoding a", "a"),
            ("EVAL script 2 a b c", "a b"),
            ("EVAL script 0 x", ""),
            ("XREAD COUNT 2 STREAMS a b 0 0", "a b"),
            ("XREADGROUP GROUP g c STREAMS s >", "s"),
            ("ZUNIONSTORE d 2 a b WEIGHTS 1 2", "d a b"),
            ("SORT a BY w STORE d", "a d"),
            ("BLPOP a b 0", "a b"),
            ("LMPOP 2 a b LEFT", "a b"),
            ("XGROUP CREATE s g $", "s"),
            ("MEMORY USAGE a", "a"),
            ("GEORADIUS g 1 2 3 m STORE d", "g d"),
            ("PING", ""),
        ] {
            assert_eq!(keys(request).map(|keys| keys.join(" ")), Ok(expected.into()), "{request}");
        }
        assert!(keys("EVAL script x a").is_err());
        assert!(keys("EVAL script 9 a").is_err());
        assert!(keys("EVAL script -1 a").is_err());
    }

    #[test]
    fn options_end_at_nul_as_in_redis() {
        assert_eq!(keys("SORT a STORE\0x d"), Ok(vec!["a".into(), "d".into()]));
        for words in ["SORT_RO a GET\0 b*", "SORT a STORE b STORE\0 c"] {
            assert!(with(words, Command::has_undeclared_keys), "{words:?}");
        }
        assert!(with("XREAD BLOCK\0 0 STREAMS s $", Command::blocks));
        assert!(!with("XREAD STREAMS s $", Command::blocks));
    }

    #[test]
    fn key_range_reports_fixed_and_movable_keys() {
        let table = Table::redis();
        for (name, expected) in [
            ("get", ((1, 1, 1), false)),
            ("mset", ((1, -1, 2), false)),
            ("rename", ((1, 2, 1), false)),
            ("sdiffstore", ((1, -1, 1), false)),
            ("sort", ((1, 1, 1), true)),
            ("zunionstore", ((1, 1, 1), true)),
            ("xreadgroup", ((0, 0, 0), true)),
            ("publish", ((0, 0, 0), false)),
        ] {
            let (_, command) = table.named(name).expect("is known");
            assert_eq!(command.key_range(), expected, "{name}");
        }
        let subcommands = |name| table.subcommands(table.named(name).expect("is known").1);
        let named: Vec<_> = subcommands("object").iter().map(|command| command.name.as_str()).collect();
        assert!(
            named.starts_with(&["object|encoding"]) && named.ends_with(&["object|refcount"]),
            "{named:?}"
        );
        assert!(subcommands("get").is_empty());
    }

    #[test]
    fn module_commands_are_learned() {
        let mut table = Table::redis();
        let reply = Value::read(b"*2\r\n*6\r\n$8\r\njson.get\r\n:-2\r\n*1\r\n+readonly\r\n:1\r\n:1\r\n:1\r\n*6\r\n$3\r\nget\r\n:9\r\n*0\r\n:1\r\n:1\r\n:1\r\n");
        assert_eq!(table.extend(&reply.expect("reads")), 1);
        let (_, command) = table.named("JSON.GET").expect("was learned");
        assert!(command.is_readonly() && command.accepts_arg_count(2));
        assert_eq!(table.named("get").map(|(_, get)| get.arity), Some(2));
    }

    #[test]
    fn the_page_is_fresh() {
        let path = std::path::Path::new("../../docs/services/cache-proxy/commands.md");
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(path, page()).expect("writes");
        }
        let found = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            found == page(),
            "docs/services/cache-proxy/commands.md is stale; run: BLESS=1 cargo test -p ferrite-cache-proxy --lib page"
        );
    }
}
