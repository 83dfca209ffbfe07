//! Commands on the pending entries of a consumer group: `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use bytes::Bytes;

use super::group::{Group, Pending};
use super::id::StreamId;
use super::{ENTRIES, entry_reply};
use crate::Reply;
use crate::commands::args::{SYNTAX, integer, is, parse_integer, text};
use crate::context::{Context, Outcome};
use crate::layout::Direction;
use crate::value::Value;

/// `XAUTOCLAIM` examines up to this many entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// How entries are claimed.
struct Claim<'a> {
    consumer: &'a Bytes,
    idle_ms_min: i64,
    delivered_ms: u64,
    deliveries: Option<u64>,
    is_just_id: bool,
}

/// What became of a pending entry.
enum Claimed {
    Yes(Reply),
    NotIdle,
    /// The stream no longer has the entry, so it is not pending any more.
    Deleted,
}

impl<'a> Claim<'a> {
    fn new(cx: &Context<'_>, args: &'a [Bytes]) -> Outcome<Claim<'a>> {
        let invalid = || {
            format!(
                "ERR Invalid min-idle-time argument for {}",
                text(&args[0]).to_ascii_uppercase()
            )
        };
        Ok(Claim {
            consumer: &args[3],
            idle_ms_min: parse_integer(&args[4]).ok_or_else(invalid)?,
            delivered_ms: cx.now_ms(),
            deliveries: None,
            is_just_id: false,
        })
    }

    fn apply(&self, cx: &mut Context<'_>, stream: &mut Value, group: &mut Group, old: Pending) -> Outcome<Claimed> {
        let Some(stored) = stream.entry(cx, old.id)? else {
            return group.remove_pending(cx, stream, &old).map(|()| Claimed::Deleted);
        };
        if idle_ms(cx, &old) < self.idle_ms_min {
            return Ok(Claimed::NotIdle);
        }
        let new = Pending {
            id: old.id,
            consumer: self.consumer.clone(),
            delivered_ms: self.delivered_ms,
            deliveries: self
                .deliveries
                .unwrap_or(old.deliveries.saturating_add(u64::from(!self.is_just_id))),
        };
        group.put_pending(cx, stream, &new)?;
        Ok(Claimed::Yes(if self.is_just_id {
            new.id.into()
        } else {
            entry_reply(stored)?
        }))
    }
}

fn idle_ms(cx: &Context<'_>, entry: &Pending) -> i64 {
    cx.now_ms().saturating_sub(entry.delivered_ms) as i64
}

pub fn xpending(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (idle_ms_min, rest) = match &args[3..] {
        [] => return summary(cx, args),
        rest if !(3..=6).contains(&rest.len()) => return Err(SYNTAX.into()),
        [word, idle, rest @ ..] if is(word, "idle") => (integer(idle)?, rest),
        rest => (0, rest),
    };
    let [first, last, count, consumer @ ..] = rest else {
        return Err(SYNTAX.into());
    };
    let count = integer(count)?.max(0) as usize;
    let ids = StreamId::parse_start(first)?..=StreamId::parse_end(last)?;
    let (stream, group) = Group::require(cx, args)?;
    let now_ms = cx.now_ms();
    let select = |entry: &Pending| {
        consumer.first().is_none_or(|name| entry.consumer == name)
            && now_ms.saturating_sub(entry.delivered_ms) as i64 >= idle_ms_min
    };
    let entries = group.pending_entries(cx, &stream, ids, count, select)?.into_iter();
    let describe = |entry: Pending| {
        let idle = Reply::Integer(idle_ms(cx, &entry));
        Reply::Array(vec![
            entry.id.into(),
            Reply::Bulk(entry.consumer),
            idle,
            Reply::count(entry.deliveries),
        ])
    };
    Ok(Reply::Array(entries.map(describe).collect()))
}

fn summary(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (stream, group) = Group::require(cx, args)?;
    if group.pending == 0 {
        return Ok(Reply::Array(vec![
            Reply::Integer(0),
            Reply::Null,
            Reply::Null,
            Reply::NullArray,
        ]));
    }
    let mut reply = vec![Reply::count(group.pending)];
    for direction in [Direction::Forward, Direction::Backward] {
        reply.push(group.pending_end(cx, &stream, direction)?.map(StreamId::to_text).into());
    }
    let busy = group
        .consumers(cx, &stream)?
        .into_iter()
        .filter(|consumer| consumer.pending > 0);
    reply.push(Reply::Array(
        busy.map(|consumer| Reply::bulks([consumer.name, consumer.pending.to_string().into()]))
            .collect(),
    ));
    Ok(Reply::Array(reply))
}

pub fn xclaim(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (mut stream, mut group) = Group::require(cx, args)?;
    let mut claim = Claim::new(cx, args)?;
    let ids: Vec<StreamId> = args[5..].iter().map_while(|id| StreamId::parse(id).ok()).collect();
    let (now_ms, mut is_forced, mut last_id) = (cx.now_ms(), false, StreamId::MIN);
    let mut options = args[5 + ids.len()..].iter();
    while let Some(word) = options.next() {
        let unknown = || format!("ERR Unrecognized XCLAIM option '{}'", text(word));
        let mut number = |name: &str| -> Outcome<i64> {
            let number = parse_integer(options.next().ok_or_else(unknown)?);
            Ok(number.ok_or_else(|| format!("ERR Invalid {name} option argument for XCLAIM"))?)
        };
        let past = |time: i64| u64::try_from(time).map_or(now_ms, |time| time.min(now_ms));
        match word {
            _ if is(word, "force") => is_forced = true,
            _ if is(word, "justid") => claim.is_just_id = true,
            _ if is(word, "idle") => claim.delivered_ms = past((now_ms as i64).saturating_sub(number("IDLE")?)),
            _ if is(word, "time") => claim.delivered_ms = past(number("TIME")?),
            _ if is(word, "retrycount") => claim.deliveries = u64::try_from(number("RETRYCOUNT")?).ok(),
            _ if is(word, "lastid") => last_id = StreamId::parse(options.next().ok_or_else(unknown)?)?,
            _ => return Err(unknown().into()),
        }
    }
    let mut has_changed = last_id > group.last_id;
    group.last_id = group.last_id.max(last_id);
    group.prefetch_pending(cx, &stream, ids.iter().copied())?;
    stream.prefetch(cx, ids.iter().map(|id| id.subkey(ENTRIES)))?;
    let mut replies = Vec::new();
    for id in ids {
        let claimed = match group.pending_entry(cx, &stream, id)? {
            Some(old) => claim.apply(cx, &mut stream, &mut group, old)?,
            None if is_forced && stream.entry(cx, id)?.is_some() => {
                let new = Pending {
                    id,
                    consumer: claim.consumer.clone(),
                    delivered_ms: now_ms,
                    deliveries: 1,
                };
                Claim { idle_ms_min: 0, ..claim }.apply(cx, &mut stream, &mut group, new)?
            }
            None => continue,
        };
        has_changed |= !matches!(claimed, Claimed::NotIdle);
        if let Claimed::Yes(reply) = claimed {
            replies.push(reply);
        }
    }
    if has_changed {
        group.save(cx, &args[1], stream)?;
    }
    Ok(Reply::Array(replies))
}

pub fn xautoclaim(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let mut claim = Claim::new(cx, args)?;
    let (first, mut count, mut options) = (StreamId::parse_start(&args[5])?, 100, args[6..].iter());
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "justid") => claim.is_just_id = true,
            _ if is(word, "count") => {
                let number = parse_integer(options.next().ok_or(SYNTAX)?).filter(|count| (1..=i64::MAX / 16).contains(count));
                count = number.ok_or("ERR COUNT must be > 0")? as usize;
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    let (mut stream, mut group) = Group::require(cx, args)?;
    let attempts = count * ATTEMPTS_PER_CLAIM;
    let candidates = group.pending_entries(cx, &stream, first..=StreamId::MAX, attempts + 1, |_| true)?;
    stream.prefetch(cx, candidates.iter().take(attempts).map(|entry| entry.id.subkey(ENTRIES)))?;
    let (mut claimed, mut deleted, mut next) = (Vec::new(), Vec::new(), StreamId::MIN);
    for (attempt, entry) in candidates.into_iter().enumerate() {
        let id = entry.id;
        if attempt == attempts || claimed.len() + deleted.len() == count {
            next = id;
            break;
        }
        match claim.apply(cx, &mut stream, &mut group, entry)? {
            Claimed::Yes(reply) => claimed.push(reply),
            Claimed::NotIdle => {}
            Claimed::Deleted => deleted.push(id.into()),
        }
    }
    if claimed.len() + deleted.len() > 0 {
        group.save(cx, &args[1], stream)?;
    }
    Ok(Reply::Array(vec![next.into(), Reply::Array(claimed), Reply::Array(deleted)]))
}
