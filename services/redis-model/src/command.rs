//! Commands, and what the executor and a proxy must know of one before it runs.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use crate::commands::table::{GROUPS, OUT_OF_SCOPE, arity};
use crate::commands::{is, parse_integer};
use crate::context::{Context, Outcome};
use crate::script::{self, Permissions};
use crate::{Protocol, Reply};

/// The number of databases that `SELECT` offers.
pub const DATABASES: u8 = 16;
/// A database for the proxy's own data. Clients cannot select it, and `FLUSHALL` leaves it alone.
pub const SYSTEM_DB: u8 = 255;
/// The length of the longest name.
const NAME_BYTES_MAX: usize = 24;

/// A supported command.
#[derive(Debug)]
pub struct Spec {
    /// In lowercase.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arity: i32,
    pub(crate) flags: u8,
    pub(crate) keys: Keys,
    pub(crate) run: fn(&mut Context<'_>, &[Bytes]) -> Outcome,
}

/// Where a command names its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keys {
    None,
    /// The argument at this index.
    At(usize),
    /// The first two arguments.
    Two,
    /// Every argument from this index on.
    From(usize),
    /// Every other argument.
    Pairs,
    /// Every argument but the timeout at the end.
    BeforeTimeout,
    /// The argument at this index is the number of keys that follow it.
    Counted(usize),
    /// A destination, a number, and as many sources.
    StoreCounted,
    /// The first half of what follows `STREAMS`.
    Streams,
    /// A script, a number, and as many keys.
    Script,
    /// A channel, and no key.
    Channel,
}

/// A command with a valid number of arguments.
#[derive(Clone, Debug)]
pub struct Command {
    pub db: u8,
    pub protocol: Protocol,
    spec: &'static Spec,
    args: Vec<Bytes>,
    /// Set only for a script.
    permissions: Option<Arc<Permissions>>,
}

/// Returns the command with this name, in any case.
pub fn lookup(name: &[u8]) -> Option<&'static Spec> {
    static SORTED: LazyLock<Vec<&Spec>> = LazyLock::new(|| {
        let mut specs: Vec<&Spec> = commands().collect();
        specs.sort_by_key(|spec| spec.name);
        specs
    });
    let mut buffer = [0; NAME_BYTES_MAX];
    let lowercase = buffer.get_mut(..name.len())?;
    lowercase.copy_from_slice(name);
    lowercase.make_ascii_lowercase();
    let at = SORTED.binary_search_by(|spec| spec.name.as_bytes().cmp(lowercase)).ok()?;
    Some(SORTED[at])
}

/// Returns all supported commands.
pub fn commands() -> impl Iterator<Item = &'static Spec> {
    GROUPS.iter().flat_map(|(_, specs)| specs.iter())
}

impl Spec {
    pub(crate) const READ: u8 = 0;
    pub(crate) const WRITE: u8 = 1;
    pub(crate) const BLOCKING: u8 = 2;
    pub(crate) const NO_SCRIPT: u8 = 4;

    /// Returns true if the command can write.
    pub fn is_write(&self) -> bool {
        self.flags & Spec::WRITE != 0
    }

    /// Returns true if the command can block, given suitable arguments.
    pub fn is_blocking(&self) -> bool {
        self.flags & Spec::BLOCKING != 0
    }

    pub fn is_allowed_in_scripts(&self) -> bool {
        self.flags & Spec::NO_SCRIPT == 0
    }

    /// Returns true if `count` arguments, including the name, match the arity.
    pub fn accepts(&self, count: usize) -> bool {
        accepts(self.arity, count)
    }
}

impl Command {
    /// Checks the name and the number of arguments. The error is the reply that Redis gives, also while it queues a `MULTI`.
    pub fn parse(args: Vec<Bytes>, db: u8, protocol: Protocol) -> Result<Command, Reply> {
        let name = args.first().map_or(&[][..], |name| &name[..]);
        let spec = lookup(name).ok_or_else(|| unknown(name, args.get(1..).unwrap_or_default()))?;
        if !spec.accepts(args.len()) {
            return Err(Reply::error(wrong_arity(spec.name)));
        }
        let subcommand = || String::from_utf8_lossy(&args[1]);
        match arity(spec, &args) {
            Some(arity) if accepts(arity, args.len()) => {}
            Some(_) => {
                return Err(Reply::error(wrong_arity(&format!(
                    "{}|{}",
                    spec.name,
                    subcommand().to_lowercase()
                ))));
            }
            None => {
                let (shown, command) = (subcommand(), spec.name.to_ascii_uppercase());
                return Err(Reply::error(format!(
                    "ERR unknown subcommand '{shown:.128}'. Try {command} HELP."
                )));
            }
        }
        Ok(Command {
            db,
            protocol,
            spec,
            args,
            permissions: None,
        })
    }

    /// Limits the commands that a script can call. It has no effect on other commands, which the caller must check itself.
    pub fn restrict(&mut self, permissions: &Arc<Permissions>) {
        if self.spec.keys == Keys::Script {
            self.permissions = Some(Arc::clone(permissions));
        }
    }

    pub fn spec(&self) -> &'static Spec {
        self.spec
    }

    /// Returns the arguments, starting with the name.
    pub fn args(&self) -> &[Bytes] {
        &self.args
    }

    /// Returns true if the command waits when it finds nothing.
    pub fn may_block(&self) -> bool {
        match self.spec.keys {
            Keys::Streams => crate::commands::block_option(&self.args).is_some(),
            _ => self.spec.is_blocking(),
        }
    }

    /// Returns true if the command should be the only step of a call. It then uses as many transactions as it needs.
    pub fn runs_alone(&self) -> bool {
        matches!(self.spec.name, "flushdb" | "flushall")
    }

    /// Returns the keys that the command names. With invalid arguments, they can be incomplete.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let args = &self.args[..];
        let from = |at: usize| args.get(at..).unwrap_or_default();
        let counted = |at: usize| {
            let count = args.get(at).and_then(|count| usize::try_from(parse_integer(count)?).ok());
            count.and_then(|count| from(at + 1).get(..count)).unwrap_or_default()
        };
        let (first, rest, step): (&[Bytes], &[Bytes], usize) = match self.spec.keys {
            Keys::None | Keys::Channel => (&[], &[], 1),
            Keys::At(at) => (args.get(at..=at).unwrap_or_default(), &[], 1),
            Keys::Two => (&args[1..3], &[], 1),
            Keys::From(at) => (&[], from(at), 1),
            Keys::Pairs => (&[], from(1), 2),
            Keys::BeforeTimeout => (&[], &args[1..args.len() - 1], 1),
            Keys::Counted(at) => (&[], counted(at), 1),
            Keys::StoreCounted => (&args[1..2], counted(2), 1),
            Keys::Script => (&[], counted(2), 1),
            Keys::Streams => {
                let streams = crate::commands::stream_options(args).find(|at| is(&args[*at], "streams"));
                let rest = streams.map_or(&[][..], |at| from(at + 1));
                (&[], &rest[..rest.len() / 2], 1)
            }
        };
        first.iter().chain(rest.iter().step_by(step))
    }

    /// Returns the key of a command that reads exactly one.
    pub(crate) fn single_read_key(&self) -> Option<&Bytes> {
        let mut keys = self.keys();
        let is_plain_read = !self.spec.is_write() && self.spec.keys != Keys::Script;
        keys.next().filter(|_| is_plain_read && keys.next().is_none())
    }

    pub(crate) fn with_args(&self, args: Vec<Bytes>) -> Command {
        Command {
            args,
            permissions: self.permissions.clone(),
            ..*self
        }
    }

    pub(crate) fn run(&self, cx: &mut Context<'_>) -> Outcome {
        match &self.permissions {
            None => (self.spec.run)(cx, &self.args),
            Some(permissions) => script::eval_with(cx, &self.args, Some(permissions)),
        }
    }
}

pub(crate) fn accepts(arity: i32, count: usize) -> bool {
    let required = arity.unsigned_abs() as usize;
    if arity < 0 { count >= required } else { count == required }
}

pub(crate) fn wrong_arity(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

fn unknown(name: &[u8], args: &[Bytes]) -> Reply {
    const SHOWN_BYTES_MAX: usize = 128;
    let text = |bytes: &[u8], limit: usize| String::from_utf8_lossy(&bytes[..bytes.len().min(limit)]).into_owned();
    let shown = text(name, SHOWN_BYTES_MAX);
    let lowercase = shown.to_ascii_lowercase();
    let out_of_scope = OUT_OF_SCOPE
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == lowercase));
    // The commands of modules have names such as `JSON.SET`.
    if let Some(feature) = out_of_scope
        .map(|(feature, _)| *feature)
        .or(shown.contains('.').then_some("modules"))
    {
        return Reply::error(format!(
            "ERR command '{lowercase}' is not supported on a Ferrite pool, which has no {feature}: use a pool of Redis servers"
        ));
    }
    let mut listed = String::new();
    for arg in args {
        if listed.len() < SHOWN_BYTES_MAX {
            listed += &format!("'{}' ", text(arg, SHOWN_BYTES_MAX - listed.len()));
        }
    }
    Reply::error(format!("ERR unknown command '{shown}', with args beginning with: {listed}"))
}
