//! Decides whether two replies mean the same. Each allowance is for something that Redis leaves open, or for a difference that
//! `docs/services/cache-proxy/redis-commands.md` states.

use super::generate::SCRIPT;
use super::{Args, Frame};

/// The fields of `XINFO` that depend on the time or on Redis's data structures.
const VOLATILE_FIELDS: [&str; 4] = ["radix-tree-keys", "radix-tree-nodes", "idle", "seen-time"];

pub fn is_equivalent(args: &Args, expected: &Frame, found: &Frame) -> bool {
    let is_in_script = args.get(1).is_some_and(|script| script == SCRIPT.as_bytes());
    let command = String::from_utf8_lossy(&args[if is_in_script { 3 } else { 0 }]);
    let number = |frame: &Frame| {
        String::from_utf8_lossy(frame.text())
            .parse::<i64>()
            .ok()
            .filter(|number| *number >= 0)
    };
    match (&*command, expected, found) {
        _ if expected == found => true,
        // The two servers run a command at different times.
        ("ttl" | "expiretime", ..) => number(expected).zip(number(found)).is_some_and(|(a, b)| a.abs_diff(b) <= 300),
        ("pttl" | "pexpiretime", ..) => number(expected)
            .zip(number(found))
            .is_some_and(|(a, b)| a.abs_diff(b) <= 300_000),
        ("scan" | "hscan" | "sscan" | "zscan", Frame::List(_, a), Frame::List(_, b))
            if a[0].text() != b"0" || b[0].text() != b"0" =>
        {
            true
        }
        _ if command.starts_with("geo") => places(&command, args, expected.clone()) == places(&command, args, found.clone()),
        _ => normalized(&command, expected.clone()) == normalized(&command, found.clone()),
    }
}

fn normalized(command: &str, mut frame: Frame) -> Frame {
    if command.starts_with('z') || command.starts_with("bz") {
        visit(&mut frame, &mut |frame| match frame {
            Frame::Scalar(_, text) if text == b"-0" => *text = b"0".to_vec(),
            _ => {}
        });
    }
    match (command, &mut frame) {
        ("keys" | "hkeys" | "hvals" | "smembers" | "sunion" | "sinter" | "sdiff" | "spop", _) => sort(&mut frame, 1),
        ("hgetall", _) => sort(&mut frame, 2),
        ("scan" | "sscan", Frame::List(_, parts)) => sort(&mut parts[1], 1),
        ("hscan" | "zscan", Frame::List(_, parts)) => sort(&mut parts[1], 2),
        ("randomkey" | "srandmember" | "hrandfield" | "zrandmember", _) => visit(&mut frame, &mut |frame| {
            if let Frame::Scalar('$' | ',', text) = frame {
                text.clear();
            }
        }),
        // These depend on how a value is stored. The payloads have a test of their own.
        ("object" | "memory" | "dump", Frame::Scalar('$' | ':', text)) => text.clear(),
        ("xinfo" | "xpending", _) => visit(&mut frame, &mut mask_times),
        _ => {}
    }
    frame
}

/// Normalizes the reply of a geo command. A search has an order only if it asks for one, and `ANY` returns any members.
fn places(command: &str, args: &Args, mut frame: Frame) -> Frame {
    let has = |word: &str| args.iter().any(|arg| arg == word.as_bytes());
    visit(&mut frame, &mut |frame| match frame {
        Frame::Scalar('$' | ',' | ':', text) if has("any") => text.clear(),
        Frame::Scalar(',', _) => round_coordinate(frame),
        _ => {}
    });
    let is_search = command.starts_with("georadius") || command == "geosearch";
    let has_count = args
        .windows(2)
        .skip(4)
        .any(|pair| pair[0] == b"count" && pair[1].iter().all(u8::is_ascii_digit));
    if is_search && !has("asc") && !has("desc") && !has_count {
        sort(&mut frame, 1);
    }
    frame
}

/// Rounds a number to the 17 decimals that Redis 7.0 prints.
pub fn round_coordinate(frame: &mut Frame) {
    if let Frame::Scalar('$' | ',', text) = frame
        && let Ok(degrees) = String::from_utf8_lossy(text).parse::<f64>()
    {
        *text = format!("{degrees:.17}").into_bytes();
    }
}

pub fn visit(frame: &mut Frame, change: &mut impl FnMut(&mut Frame)) {
    change(frame);
    if let Frame::List(_, items) = frame {
        items.iter_mut().for_each(|item| visit(item, change));
    }
}

/// Sorts a list whose items belong together in groups of `width`.
fn sort(frame: &mut Frame, width: usize) {
    if let Frame::List(_, items) = frame {
        let mut groups: Vec<&[Frame]> = items.chunks(width).collect();
        groups.sort();
        *items = groups.concat();
    }
}

fn mask_times(frame: &mut Frame) {
    let Frame::List(_, items) = frame else { return };
    for at in 1..items.len() {
        if VOLATILE_FIELDS.iter().any(|name| items[at - 1].text() == name.as_bytes()) {
            items[at] = Frame::Null('_');
        }
    }
    // A pending entry ends with a time and the number of its deliveries.
    if let [Frame::Scalar('$', _), .., time @ Frame::Scalar(':', _), Frame::Scalar(':', _)] = &mut items[..] {
        *time = Frame::Null('_');
    }
}
