//! The known differences between Redis 7.0, whose replies Ferrite gives, and later versions. Nothing here applies to 7.0.

use super::compare::{self, visit};
use super::generate::{SCRIPT, words};
use super::{Args, Frame, Server};

/// The fields of `XINFO` that later versions added, or compute differently.
const CHANGED_FIELDS: &[&str] = &[
    "active-time",
    "inactive",
    "entries-read",
    "lag",
    "idmp-duration",
    "idmp-maxsize",
    "pids-tracked",
    "iids-tracked",
    "iids-added",
    "iids-duplicates",
    "nacked-count",
];

/// The major and minor version of a real Redis server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32);

impl Version {
    pub fn of(redis: &mut impl Server) -> Version {
        let replies = redis.pipeline(&[words("info server")]);
        let info = String::from_utf8_lossy(replies[0].text());
        let (_, version) = info.split_once("redis_version:").expect("INFO has the version");
        let mut numbers = version.split('.').map(|number| number.parse().expect("is a number"));
        Version(numbers.next().expect("has a major"), numbers.next().expect("has a minor"))
    }

    /// Returns false for a request that must not be sent, because this version may store something else or parse it differently.
    pub fn accepts(self, args: &Args) -> bool {
        let args = unwrapped(args);
        let has = |word: &str| args.iter().any(|arg| arg == word.as_bytes());
        let since = match &args[0][..] {
            // It rejects an ID below that of a deleted entry.
            b"xsetid" => Version(7, 2),
            // They have an option, so an extra argument no longer aborts a transaction.
            b"zrank" | b"zrevrank" if args.len() > 3 => Version(7, 2),
            // `+` names the last entry.
            b"xread" | b"xreadgroup" if has("+") => Version(7, 4),
            // They reject some weights that Redis 7.0 reads as numbers.
            b"sort" | b"sort_ro" if has("by") && !has("alpha") => Version(8, 0),
            _ => return true,
        };
        self < since
    }

    /// Returns whether the reply of this version and that of Ferrite mean the same, apart from the known differences.
    pub fn is_equivalent(self, args: &Args, redis: &Frame, ferrite: &Frame) -> bool {
        let request = unwrapped(args);
        let is_error =
            |frame: &Frame, start: &str| matches!(frame, Frame::Scalar('-', text) if text.starts_with(start.as_bytes()));
        let is_known = match &request[0][..] {
            // They check their arguments before they look at the key.
            b"bitcount" | b"bitpos" => self >= Version(7, 4) && is_error(redis, "ERR") && !is_error(ferrite, "ERR"),
            // A cursor may start with a space, and may not be empty.
            b"scan" | b"hscan" | b"sscan" | b"zscan" => {
                let cursor = request.get(if request[0] == b"scan" { 1 } else { 2 });
                self >= Version(7, 4) && cursor.is_some_and(|cursor| matches!(cursor.first(), None | Some(b' ')))
            }
            _ => false,
        };
        let [redis, ferrite] = [redis, ferrite].map(|reply| self.normalized(request, reply.clone()));
        is_known || compare::is_equivalent(args, &redis, &ferrite)
    }

    fn normalized(self, request: &[Vec<u8>], mut reply: Frame) -> Frame {
        const UNBALANCED: &[u8] = b"ERR Unbalanced";
        match (&request[0][..], &mut reply) {
            _ if self < Version(7, 2) => {}
            ([b'z', ..] | [b'b', b'z', ..], _) => visit(&mut reply, &mut shorten_score),
            ([b'g', b'e', b'o', ..], _) => visit(&mut reply, &mut compare::round_coordinate),
            (b"xread" | b"xreadgroup", Frame::Scalar('-', text)) if text.starts_with(UNBALANCED) => {
                text.truncate(UNBALANCED.len())
            }
            // A read or a claim that finds nothing has created its consumer already.
            (b"xgroup", Frame::Scalar(':', text)) if request[1] == b"createconsumer" => text.clear(),
            (b"xinfo", _) => visit(&mut reply, &mut remove_changed_fields),
            _ => {}
        }
        reply
    }
}

/// Returns the command that a script runs, or else the request itself.
fn unwrapped(args: &Args) -> &[Vec<u8>] {
    let is_in_script = args.get(1).is_some_and(|script| script == SCRIPT.as_bytes());
    &args[if is_in_script { 3 } else { 0 }..]
}

/// Redis 7.0 prints 17 digits, and later versions only as many as identify the number.
fn shorten_score(frame: &mut Frame) {
    if let Frame::Scalar('$' | ',', text) = frame
        && let Ok(score) = String::from_utf8_lossy(text).parse::<f64>()
    {
        *text = score.to_string().into_bytes();
    }
}

/// Also removes the number of consumers, and those without pending entries, which Redis 7.0 may not have created.
fn remove_changed_fields(frame: &mut Frame) {
    let Frame::List(_, items) = frame else { return };
    let is_changed = |pair: &[Frame]| match pair {
        [name, Frame::Scalar(':', _)] if name.text() == b"consumers" => true,
        _ => CHANGED_FIELDS.iter().any(|name| pair[0].text() == name.as_bytes()),
    };
    let kept = items.chunks(2).filter(|pair| !is_changed(pair)).flatten();
    *items = kept.filter(|item| !is_idle_consumer(item)).cloned().collect();
}

fn is_idle_consumer(frame: &Frame) -> bool {
    let Frame::List(_, items) = frame else { return false };
    let field = |name: &str| {
        Some(
            items
                .as_chunks::<2>()
                .0
                .iter()
                .find(|pair| pair[0].text() == name.as_bytes())?[1]
                .text(),
        )
    };
    field("idle").or(field("seen-time")).is_some() && field("pel-count").or(field("pending")) == Some(b"0")
}
