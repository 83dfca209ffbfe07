//! Commands on keys of any type, and on whole databases.

use std::ops::Range;

use bytes::Bytes;
use rand::RngExt as _;

use super::args::{NO_SUCH_KEY, SYNTAX, integer, is, text, within};
use super::string::{TimeUnit, invalid_expiry};
use crate::context::{Context, Outcome};
use crate::glob::{glob_matches, literal_prefix};
use crate::pubsub::keyspace::Event;
use crate::value::{Kind, Value};
use crate::{DATABASES, Reply};

const SAME_KEY: &str = "ERR source and destination objects are the same";
/// `RANDOMKEY` chooses among about this many keys.
const RANDOM_KEYS: usize = 256;

pub fn del(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    count_keys(cx, &args[1..], Context::delete)
}

pub fn exists(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    count_keys(cx, &args[1..], |cx, name| Ok(cx.get(name)?.is_some()))
}

pub fn kind(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::status(cx.get(&args[1])?.map_or("none", |value| value.kind.name())))
}

/// `STRLEN`, `HLEN`, `SCARD`, `LLEN`, `ZCARD` and `XLEN`.
pub fn length(cx: &mut Context<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    Ok(Reply::count(cx.open(&args[1], kind)?.map_or(0, |value| value.len)))
}

pub fn expire(cx: &mut Context<'_>, args: &[Bytes], unit: TimeUnit) -> Outcome {
    const CONDITIONS: [&str; 4] = ["nx", "xx", "gt", "lt"];
    if let Some(unknown) = args[3..].iter().find(|arg| !CONDITIONS.iter().any(|word| is(arg, word))) {
        return Err(format!("ERR Unsupported option {}", text(unknown)).into());
    }
    let [nx, xx, gt, lt] = CONDITIONS.map(|word| args[3..].iter().any(|arg| is(arg, word)));
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let time = unit
        .resolve(integer(&args[2])?, cx.now_ms())
        .ok_or_else(|| invalid_expiry(&args[0]))?;
    let Some(value) = cx.get(&args[1])? else {
        return Ok(Reply::Integer(0));
    };
    let is_allowed = match value.expires as i64 {
        0 => !xx && !gt,
        current => !nx && (!gt || time > current) && (!lt || time < current),
    };
    if is_allowed {
        let expires = time.max(1) as u64;
        cx.save(&args[1], Value { expires, ..value })?;
    }
    Ok(Reply::count(is_allowed))
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub fn ttl(cx: &mut Context<'_>, args: &[Bytes], unit: TimeUnit) -> Outcome {
    let seconds = |millis: u64| Reply::count((millis + 500) / 1000);
    Ok(match (cx.get(&args[1])?.map(|value| value.expires), unit) {
        (None, _) => Reply::Integer(-2),
        (Some(0), _) => Reply::Integer(-1),
        (Some(expires), TimeUnit::Seconds) => seconds(expires - cx.now_ms()),
        (Some(expires), TimeUnit::Millis) => Reply::count(expires - cx.now_ms()),
        (Some(expires), TimeUnit::UnixSeconds) => seconds(expires),
        (Some(expires), TimeUnit::UnixMillis) => Reply::count(expires),
    })
}

pub fn persist(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let Some(value) = cx.get(&args[1])?.filter(|value| value.expires != 0) else {
        return Ok(Reply::Integer(0));
    };
    cx.save(&args[1], Value { expires: 0, ..value }).map(|()| Reply::Integer(1))
}

/// `RENAME` and `RENAMENX`. They move only the head, because elements are stored under an ID.
pub fn rename(cx: &mut Context<'_>, args: &[Bytes], if_missing: bool) -> Outcome {
    let value = cx.get(&args[1])?.ok_or(NO_SUCH_KEY)?;
    let moves = args[1] != args[2] && !(if_missing && cx.get(&args[2])?.is_some());
    if moves {
        cx.remove(&args[1])?;
        cx.save(&args[2], value)?;
        cx.notify(Event::generic("rename_from"), &args[1])?;
        cx.notify(Event::generic("rename_to"), &args[2])?;
    }
    Ok(if if_missing { Reply::count(moves) } else { Reply::OK })
}

pub fn move_key(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let db = database(&args[2])?;
    if db == cx.db {
        return Err(SAME_KEY.into());
    }
    let (Some(value), None) = (cx.get(&args[1])?, cx.in_db(db, |cx| cx.get(&args[1]))?) else {
        return Ok(Reply::Integer(0));
    };
    cx.remove(&args[1])?;
    cx.in_db(db, |cx| cx.save(&args[1], value))?;
    cx.notify(Event::generic("move_from"), &args[1])?;
    cx.in_db(db, |cx| cx.notify(Event::generic("move_to"), &args[1]))?;
    Ok(Reply::Integer(1))
}

pub fn copy(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (mut db, mut replaces, mut options) = (cx.db, false, args[3..].iter());
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "replace") => replaces = true,
            _ if is(word, "db") => db = database(options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX.into()),
        }
    }
    if db == cx.db && args[1] == args[2] {
        return Err(SAME_KEY.into());
    }
    let is_free = replaces || cx.in_db(db, |cx| cx.get(&args[2]))?.is_none();
    let Some(value) = cx.get(&args[1])?.filter(|_| is_free) else {
        return Ok(Reply::Integer(0));
    };
    let copy = value.duplicate(cx)?;
    cx.in_db(db, |cx| cx.save(&args[2], copy)).map(|()| Reply::Integer(1))
}

/// Changes the database for the rest of a script. A proxy keeps track of each connection's own.
pub fn select(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    cx.db = database(&args[1])?;
    Ok(Reply::OK)
}

pub fn keys(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (mut names, mut bytes) = (Vec::new(), 0);
    cx.list_all(&literal_prefix(&args[1]), |cx, page| {
        for listed in page.into_iter().filter(|listed| glob_matches(&args[1], &listed.name)) {
            bytes += listed.name.len();
            names.push(listed.name);
        }
        cx.check_reply_size(bytes)
    })?;
    Ok(Reply::bulks(names))
}

pub fn dbsize(cx: &mut Context<'_>, _args: &[Bytes]) -> Outcome {
    let mut count = 0;
    cx.list_all(&[], |_, page| {
        count += page.len();
        Ok(())
    })?;
    Ok(Reply::count(count))
}

/// Chooses among the keys that follow a random name, or else among the first keys.
pub fn randomkey(cx: &mut Context<'_>, _args: &[Bytes]) -> Outcome {
    let (mut random, all) = (cx.random(), cx.layout().heads(cx.db, &[]));
    let name: [u8; 4] = std::array::from_fn(|_| random.random_range(b' '..=b'~'));
    let (mut later, mut earlier) = (all.clone(), all);
    later.start = cx.layout().head(cx.db, &name);
    earlier.end = later.start.clone();
    let mut found = Vec::new();
    for mut span in [later, earlier] {
        while found.len() < RANDOM_KEYS && !span.is_empty() {
            found.extend(cx.list(&mut span, RANDOM_KEYS)?);
        }
    }
    let chosen = (!found.is_empty()).then(|| found.swap_remove(random.random_range(0..found.len())).name);
    Ok(chosen.into())
}

/// `FLUSHDB` and `FLUSHALL` as part of a transaction.
pub fn flush(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    flushed_databases(cx.db, args)?.try_for_each(|db| cx.in_db(db, Context::flush))?;
    Ok(Reply::OK)
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`, and returns the databases that it empties.
pub fn flushed_databases(selected: u8, args: &[Bytes]) -> Outcome<Range<u8>> {
    if args.len() > 2 || args.get(1).is_some_and(|mode| !is(mode, "sync") && !is(mode, "async")) {
        return Err(SYNTAX.into());
    }
    Ok(if is(&args[0], "flushall") {
        0..DATABASES
    } else {
        selected..selected.saturating_add(1)
    })
}

fn database(arg: &[u8]) -> Outcome<u8> {
    let db = u8::try_from(within(arg, i32::MIN.into()..=i32::MAX.into())?).ok();
    db.filter(|db| *db < DATABASES)
        .ok_or_else(|| "ERR DB index is out of range".into())
}

fn count_keys<'a>(cx: &mut Context<'a>, names: &[Bytes], test: fn(&mut Context<'a>, &Bytes) -> Outcome<bool>) -> Outcome {
    cx.prefetch(names)?;
    let counts = names.iter().map(|name| test(cx, name).map(i64::from));
    counts.sum::<Outcome<i64>>().map(Reply::Integer)
}
