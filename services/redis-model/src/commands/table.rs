//! The table of commands.

use bytes::Bytes;

use super::args::is;
use super::set::Operation::{Difference, Intersection, Union};
use super::stream::{claim, group, info, read};
use super::string::TimeUnit::{Millis, Seconds, UnixMillis, UnixSeconds};
use super::zset::combine::{Output, combine};
use super::zset::geo;
use super::zset::geo::search::{Form, search};
use super::zset::range::{self, By};
use super::{bitfield, bits, hash, hyperloglog, keys, lcs, list, members, misc, object, scan, set, sort, stream, string, zset};
use crate::command::Keys::{self, At, BeforeTimeout, Channel, Counted, From, Pairs, Script, StoreCounted, Streams, Two};
use crate::command::Spec;
use crate::context::{Context, Outcome};
use crate::layout::Direction::{Backward, Forward};
use crate::value::Kind;
use crate::{Reply, pubsub, script};

const READ: u8 = Spec::READ;
const WRITE: u8 = Spec::WRITE;
const POP: u8 = Spec::WRITE | Spec::BLOCKING;
const NO_SCRIPT: u8 = Spec::NO_SCRIPT;

const fn spec(name: &'static str, arity: i32, flags: u8, keys: Keys, run: fn(&mut Context<'_>, &[Bytes]) -> Outcome) -> Spec {
    Spec {
        name,
        arity,
        flags,
        keys,
        run,
    }
}

/// The supported commands, in the groups of the manual.
#[rustfmt::skip]
pub static GROUPS: &[(&str, &[Spec])] = &[
    ("Strings", &[
        spec("append", 3, WRITE, At(1), string::append),
        spec("decr", 2, WRITE, At(1), |cx, args| string::add(cx, args, -1)),
        spec("decrby", 3, WRITE, At(1), string::decrby),
        spec("get", 2, READ, At(1), string::get),
        spec("getdel", 2, WRITE, At(1), string::getdel),
        spec("getex", -2, WRITE, At(1), string::getex),
        spec("getrange", 4, READ, At(1), string::getrange),
        spec("getset", 3, WRITE, At(1), string::getset),
        spec("incr", 2, WRITE, At(1), |cx, args| string::add(cx, args, 1)),
        spec("incrby", 3, WRITE, At(1), string::incrby),
        spec("incrbyfloat", 3, WRITE, At(1), string::incrbyfloat),
        spec("lcs", -3, READ, Two, lcs::lcs),
        spec("mget", -2, READ, From(1), string::mget),
        spec("mset", -3, WRITE, Pairs, string::mset),
        spec("msetnx", -3, WRITE, Pairs, string::msetnx),
        spec("psetex", 4, WRITE, At(1), |cx, args| string::setex(cx, args, Millis)),
        spec("set", -3, WRITE, At(1), string::set),
        spec("setex", 4, WRITE, At(1), |cx, args| string::setex(cx, args, Seconds)),
        spec("setnx", 3, WRITE, At(1), string::msetnx),
        spec("setrange", 4, WRITE, At(1), string::setrange),
        spec("strlen", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::String)),
        spec("substr", 4, READ, At(1), string::getrange),
    ]),
    ("Bits", &[
        spec("bitcount", -2, READ, At(1), bits::bitcount),
        spec("bitfield", -2, WRITE, At(1), |cx, args| bitfield::bitfield(cx, args, false)),
        spec("bitfield_ro", -2, READ, At(1), |cx, args| bitfield::bitfield(cx, args, true)),
        spec("bitop", -4, WRITE, From(2), bits::bitop),
        spec("bitpos", -3, READ, At(1), bits::bitpos),
        spec("getbit", 3, READ, At(1), bits::getbit),
        spec("setbit", 4, WRITE, At(1), bits::setbit),
    ]),
    ("HyperLogLog", &[
        spec("pfadd", -2, WRITE, At(1), hyperloglog::pfadd),
        spec("pfcount", -2, READ, From(1), hyperloglog::pfcount),
        spec("pfmerge", -2, WRITE, From(1), hyperloglog::pfmerge),
    ]),
    ("Keys", &[
        spec("copy", -3, WRITE, Two, keys::copy),
        spec("del", -2, WRITE, From(1), keys::del),
        spec("dump", 2, READ, At(1), object::dump),
        spec("exists", -2, READ, From(1), keys::exists),
        spec("expire", -3, WRITE, At(1), |cx, args| keys::expire(cx, args, Seconds)),
        spec("expireat", -3, WRITE, At(1), |cx, args| keys::expire(cx, args, UnixSeconds)),
        spec("expiretime", 2, READ, At(1), |cx, args| keys::ttl(cx, args, UnixSeconds)),
        spec("memory", -2, READ, At(2), object::memory),
        spec("move", 3, WRITE, At(1), keys::move_key),
        spec("object", -2, READ, At(2), object::object),
        spec("persist", 2, WRITE, At(1), keys::persist),
        spec("pexpire", -3, WRITE, At(1), |cx, args| keys::expire(cx, args, Millis)),
        spec("pexpireat", -3, WRITE, At(1), |cx, args| keys::expire(cx, args, UnixMillis)),
        spec("pexpiretime", 2, READ, At(1), |cx, args| keys::ttl(cx, args, UnixMillis)),
        spec("pttl", 2, READ, At(1), |cx, args| keys::ttl(cx, args, Millis)),
        spec("rename", 3, WRITE, Two, |cx, args| keys::rename(cx, args, false)),
        spec("renamenx", 3, WRITE, Two, |cx, args| keys::rename(cx, args, true)),
        spec("restore", -4, WRITE, At(1), object::restore),
        spec("sort", -2, WRITE, At(1), |cx, args| sort::sort(cx, args, false)),
        spec("sort_ro", -2, READ, At(1), |cx, args| sort::sort(cx, args, true)),
        spec("touch", -2, READ, From(1), keys::exists),
        spec("ttl", 2, READ, At(1), |cx, args| keys::ttl(cx, args, Seconds)),
        spec("type", 2, READ, At(1), keys::kind),
        spec("unlink", -2, WRITE, From(1), keys::del),
    ]),
    ("Databases", &[
        spec("dbsize", 1, READ, Keys::None, keys::dbsize),
        spec("flushall", -1, WRITE, Keys::None, keys::flush),
        spec("flushdb", -1, WRITE, Keys::None, keys::flush),
        spec("keys", 2, READ, Keys::None, keys::keys),
        spec("randomkey", 1, READ, Keys::None, keys::randomkey),
        spec("scan", -2, READ, Keys::None, scan::scan),
        spec("select", 2, READ, Keys::None, keys::select),
    ]),
    ("Hashes", &[
        spec("hdel", -3, WRITE, At(1), |cx, args| members::remove(cx, args, Kind::Hash)),
        spec("hexists", 3, READ, At(1), |cx, args| members::contains(cx, args, Kind::Hash)),
        spec("hget", 3, READ, At(1), hash::hget),
        spec("hgetall", 2, READ, At(1), hash::hgetall),
        spec("hincrby", 4, WRITE, At(1), hash::hincrby),
        spec("hincrbyfloat", 4, WRITE, At(1), hash::hincrbyfloat),
        spec("hkeys", 2, READ, At(1), hash::hkeys),
        spec("hlen", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::Hash)),
        spec("hmget", -3, READ, At(1), |cx, args| members::get_many(cx, args, Kind::Hash, Reply::from)),
        spec("hmset", -4, WRITE, At(1), |cx, args| hash::hset(cx, args).map(|_| Reply::OK)),
        spec("hrandfield", -2, READ, At(1), |cx, args| members::random(cx, args, Kind::Hash, Some(("withvalues", Reply::Bulk)))),
        spec("hscan", -3, READ, At(1), |cx, args| scan::scan_members(cx, args, Kind::Hash)),
        spec("hset", -4, WRITE, At(1), hash::hset),
        spec("hsetnx", 4, WRITE, At(1), hash::hsetnx),
        spec("hstrlen", 3, READ, At(1), hash::hstrlen),
        spec("hvals", 2, READ, At(1), hash::hvals),
    ]),
    ("Sets", &[
        spec("sadd", -3, WRITE, At(1), set::sadd),
        spec("scard", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::Set)),
        spec("sdiff", -2, READ, From(1), |cx, args| set::combine(cx, args, Difference)),
        spec("sdiffstore", -3, WRITE, From(1), |cx, args| set::combine_and_store(cx, args, Difference)),
        spec("sinter", -2, READ, From(1), |cx, args| set::combine(cx, args, Intersection)),
        spec("sintercard", -3, READ, Counted(1), set::sintercard),
        spec("sinterstore", -3, WRITE, From(1), |cx, args| set::combine_and_store(cx, args, Intersection)),
        spec("sismember", 3, READ, At(1), |cx, args| members::contains(cx, args, Kind::Set)),
        spec("smembers", 2, READ, At(1), set::smembers),
        spec("smismember", -3, READ, At(1), |cx, args| members::get_many(cx, args, Kind::Set, |found| Reply::count(found.is_some()))),
        spec("smove", 4, WRITE, Two, set::smove),
        spec("spop", -2, WRITE, At(1), set::spop),
        spec("srandmember", -2, READ, At(1), |cx, args| members::random(cx, args, Kind::Set, None)),
        spec("srem", -3, WRITE, At(1), |cx, args| members::remove(cx, args, Kind::Set)),
        spec("sscan", -3, READ, At(1), |cx, args| scan::scan_members(cx, args, Kind::Set)),
        spec("sunion", -2, READ, From(1), |cx, args| set::combine(cx, args, Union)),
        spec("sunionstore", -3, WRITE, From(1), |cx, args| set::combine_and_store(cx, args, Union)),
    ]),
    ("Lists", &[
        spec("blmove", 6, POP, Two, list::lmove),
        spec("blmpop", -5, POP, Counted(2), |cx, args| list::lmpop(cx, args, true)),
        spec("blpop", -3, POP, BeforeTimeout, |cx, args| list::blocking_pop(cx, args, Forward)),
        spec("brpop", -3, POP, BeforeTimeout, |cx, args| list::blocking_pop(cx, args, Backward)),
        spec("brpoplpush", 4, POP, Two, list::lmove),
        spec("lindex", 3, READ, At(1), list::lindex),
        spec("linsert", 5, WRITE, At(1), list::linsert),
        spec("llen", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::List)),
        spec("lmove", 5, WRITE, Two, list::lmove),
        spec("lmpop", -4, WRITE, Counted(1), |cx, args| list::lmpop(cx, args, false)),
        spec("lpop", -2, WRITE, At(1), |cx, args| list::pop(cx, args, Forward)),
        spec("lpos", -3, READ, At(1), list::lpos),
        spec("lpush", -3, WRITE, At(1), |cx, args| list::push(cx, args, Forward, false)),
        spec("lpushx", -3, WRITE, At(1), |cx, args| list::push(cx, args, Forward, true)),
        spec("lrange", 4, READ, At(1), list::lrange),
        spec("lrem", 4, WRITE, At(1), list::lrem),
        spec("lset", 4, WRITE, At(1), list::lset),
        spec("ltrim", 4, WRITE, At(1), list::ltrim),
        spec("rpop", -2, WRITE, At(1), |cx, args| list::pop(cx, args, Backward)),
        spec("rpoplpush", 3, WRITE, Two, list::lmove),
        spec("rpush", -3, WRITE, At(1), |cx, args| list::push(cx, args, Backward, false)),
        spec("rpushx", -3, WRITE, At(1), |cx, args| list::push(cx, args, Backward, true)),
    ]),
    ("Sorted sets", &[
        spec("bzmpop", -5, POP, Counted(2), |cx, args| zset::zmpop(cx, args, true)),
        spec("bzpopmax", -3, POP, BeforeTimeout, |cx, args| zset::blocking_pop(cx, args, Backward)),
        spec("bzpopmin", -3, POP, BeforeTimeout, |cx, args| zset::blocking_pop(cx, args, Forward)),
        spec("zadd", -4, WRITE, At(1), |cx, args| zset::zadd(cx, args, false)),
        spec("zcard", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::SortedSet)),
        spec("zcount", 4, READ, At(1), |cx, args| range::zcount(cx, args, By::Score)),
        spec("zdiff", -3, READ, Counted(1), |cx, args| combine(cx, args, Difference, Output::Reply)),
        spec("zdiffstore", -4, WRITE, StoreCounted, |cx, args| combine(cx, args, Difference, Output::Store)),
        spec("zincrby", 4, WRITE, At(1), |cx, args| zset::zadd(cx, args, true)),
        spec("zinter", -3, READ, Counted(1), |cx, args| combine(cx, args, Intersection, Output::Reply)),
        spec("zintercard", -3, READ, Counted(1), |cx, args| combine(cx, args, Intersection, Output::Count)),
        spec("zinterstore", -4, WRITE, StoreCounted, |cx, args| combine(cx, args, Intersection, Output::Store)),
        spec("zlexcount", 4, READ, At(1), |cx, args| range::zcount(cx, args, By::Name)),
        spec("zmpop", -4, WRITE, Counted(1), |cx, args| zset::zmpop(cx, args, false)),
        spec("zmscore", -3, READ, At(1), |cx, args| members::get_many(cx, args, Kind::SortedSet, zset::optional_score)),
        spec("zpopmax", -2, WRITE, At(1), |cx, args| zset::pop(cx, args, Backward)),
        spec("zpopmin", -2, WRITE, At(1), |cx, args| zset::pop(cx, args, Forward)),
        spec("zrandmember", -2, READ, At(1), zset::zrandmember),
        spec("zrange", -4, READ, At(1), |cx, args| range::zrange(cx, args, None)),
        spec("zrangebylex", -4, READ, At(1), |cx, args| range::zrange(cx, args, Some((By::Name, Forward)))),
        spec("zrangebyscore", -4, READ, At(1), |cx, args| range::zrange(cx, args, Some((By::Score, Forward)))),
        spec("zrangestore", -5, WRITE, Two, range::zrangestore),
        spec("zrank", 3, READ, At(1), |cx, args| zset::zrank(cx, args, Forward)),
        spec("zrem", -3, WRITE, At(1), zset::zrem),
        spec("zremrangebylex", 4, WRITE, At(1), |cx, args| range::zremrange(cx, args, By::Name)),
        spec("zremrangebyrank", 4, WRITE, At(1), |cx, args| range::zremrange(cx, args, By::Rank)),
        spec("zremrangebyscore", 4, WRITE, At(1), |cx, args| range::zremrange(cx, args, By::Score)),
        spec("zrevrange", -4, READ, At(1), |cx, args| range::zrange(cx, args, Some((By::Rank, Backward)))),
        spec("zrevrangebylex", -4, READ, At(1), |cx, args| range::zrange(cx, args, Some((By::Name, Backward)))),
        spec("zrevrangebyscore", -4, READ, At(1), |cx, args| range::zrange(cx, args, Some((By::Score, Backward)))),
        spec("zrevrank", 3, READ, At(1), |cx, args| zset::zrank(cx, args, Backward)),
        spec("zscan", -3, READ, At(1), |cx, args| scan::scan_members(cx, args, Kind::SortedSet)),
        spec("zscore", 3, READ, At(1), zset::zscore),
        spec("zunion", -3, READ, Counted(1), |cx, args| combine(cx, args, Union, Output::Reply)),
        spec("zunionstore", -4, WRITE, StoreCounted, |cx, args| combine(cx, args, Union, Output::Store)),
    ]),
    ("Geo", &[
        spec("geoadd", -5, WRITE, At(1), geo::geoadd),
        spec("geodist", -4, READ, At(1), geo::geodist),
        spec("geohash", -2, READ, At(1), geo::geohash),
        spec("geopos", -2, READ, At(1), geo::geopos),
        spec("georadius", -6, WRITE, At(1), |cx, args| search(cx, args, Form::AroundPoint, true)),
        spec("georadius_ro", -6, READ, At(1), |cx, args| search(cx, args, Form::AroundPoint, false)),
        spec("georadiusbymember", -5, WRITE, At(1), |cx, args| search(cx, args, Form::AroundMember, true)),
        spec("georadiusbymember_ro", -5, READ, At(1), |cx, args| search(cx, args, Form::AroundMember, false)),
        spec("geosearch", -7, READ, At(1), |cx, args| search(cx, args, Form::Options, false)),
        spec("geosearchstore", -8, WRITE, Two, |cx, args| search(cx, args, Form::Options, true)),
    ]),
    ("Streams", &[
        spec("xack", -4, WRITE, At(1), group::xack),
        spec("xadd", -5, WRITE, At(1), stream::xadd),
        spec("xautoclaim", -6, WRITE, At(1), claim::xautoclaim),
        spec("xclaim", -6, WRITE, At(1), claim::xclaim),
        spec("xdel", -3, WRITE, At(1), stream::xdel),
        spec("xgroup", -2, WRITE, At(2), group::xgroup),
        spec("xinfo", -2, READ, At(2), info::xinfo),
        spec("xlen", 2, READ, At(1), |cx, args| keys::length(cx, args, Kind::Stream)),
        spec("xpending", -3, READ, At(1), claim::xpending),
        spec("xrange", -4, READ, At(1), |cx, args| stream::xrange(cx, args, Forward)),
        spec("xread", -4, Spec::BLOCKING, Streams, read::xread),
        spec("xreadgroup", -7, POP, Streams, read::xreadgroup),
        spec("xrevrange", -4, READ, At(1), |cx, args| stream::xrange(cx, args, Backward)),
        spec("xsetid", -3, WRITE, At(1), stream::xsetid),
        spec("xtrim", -4, WRITE, At(1), stream::xtrim),
    ]),
    ("Scripts", &[
        spec("eval", -3, WRITE | NO_SCRIPT, Script, script::eval),
        spec("eval_ro", -3, NO_SCRIPT, Script, script::eval),
        spec("evalsha", -3, WRITE | NO_SCRIPT, Script, script::eval),
        spec("evalsha_ro", -3, NO_SCRIPT, Script, script::eval),
        spec("script", -2, WRITE | NO_SCRIPT, Keys::None, script::script),
    ]),
    ("Pub/sub", &[
        spec("publish", 3, WRITE, Channel, pubsub::publish),
        spec("pubsub", -2, READ, Keys::None, pubsub::pubsub),
        spec("spublish", 3, WRITE, Channel, pubsub::publish),
    ]),
    ("Other", &[
        spec("echo", 2, READ, Keys::None, |_, args| Ok(Reply::Bulk(args[1].clone()))),
        spec("ping", -1, READ, Keys::None, misc::ping),
        spec("time", 1, READ, Keys::None, misc::time),
        spec("unwatch", 1, NO_SCRIPT, Keys::None, |_, _| Ok(Reply::OK)),
    ]),
];

/// Features that a Ferrite pool lacks, each with its commands.
pub const OUT_OF_SCOPE: &[(&str, &str)] = &[
    ("debugging of HyperLogLog", "pfdebug pfselftest"),
    (
        "expiry of hash fields",
        "hexpire hexpireat hexpiretime hgetex hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl",
    ),
    ("functions", "fcall fcall_ro function"),
    ("modules", "module"),
    ("connections to other servers", "migrate"),
    ("swapping of databases", "swapdb"),
];

/// The commands with subcommands: the command, the subcommand, its arity and its arguments.
const SUBCOMMANDS: &[(&str, &str, i32, &str)] = &[
    ("memory", "usage", -3, "<key> [SAMPLES <count>]"),
    ("memory", "help", 2, ""),
    ("object", "encoding", 3, "<key>"),
    ("object", "freq", 3, "<key>"),
    ("object", "idletime", 3, "<key>"),
    ("object", "refcount", 3, "<key>"),
    ("object", "help", 2, ""),
    (
        "xgroup",
        "create",
        -5,
        "<key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    ),
    ("xgroup", "createconsumer", 5, "<key> <group> <consumer>"),
    ("xgroup", "delconsumer", 5, "<key> <group> <consumer>"),
    ("xgroup", "destroy", 4, "<key> <group>"),
    ("xgroup", "setid", -5, "<key> <group> <id|$> [ENTRIESREAD <count>]"),
    ("xgroup", "help", 2, ""),
    ("xinfo", "consumers", 4, "<key> <group>"),
    ("xinfo", "groups", 3, "<key>"),
    ("xinfo", "stream", -3, "<key> [FULL [COUNT <count>]]"),
    ("xinfo", "help", 2, ""),
];

/// Returns the arity of the subcommand that `args` name, or else that of the command. Returns `None` for an unknown subcommand.
pub fn arity(spec: &Spec, args: &[Bytes]) -> Option<i32> {
    let ("memory" | "object" | "xgroup" | "xinfo", Some(subcommand)) = (spec.name, args.get(1)) else {
        return Some(spec.arity);
    };
    let found = SUBCOMMANDS
        .iter()
        .find(|(parent, name, ..)| *parent == spec.name && is(subcommand, name));
    found.map(|(_, _, arity, _)| *arity)
}

/// Returns the reply to the subcommand `HELP`.
pub fn help(command: &str) -> Reply {
    let title = format!("{} <subcommand> [<arg> ...]. Subcommands are:", command.to_ascii_uppercase());
    let own = SUBCOMMANDS.iter().filter(|(parent, ..)| *parent == command);
    let lines = own.map(|(_, name, _, usage)| format!("{} {usage}", name.to_ascii_uppercase()));
    Reply::Array(
        [title]
            .into_iter()
            .chain(lines)
            .map(|line| Reply::Status(line.into()))
            .collect(),
    )
}
