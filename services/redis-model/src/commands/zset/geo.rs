//! The geo commands. They work on a sorted set whose scores are geohashes, with the same values as in Redis.

pub mod search;
mod sphere;

use bytes::Bytes;

use self::sphere::Point;
use super::{decode_score, score, zadd};
use crate::commands::args::{SYNTAX, float, is};
use crate::context::{Context, Outcome};
use crate::value::Kind;
use crate::{Protocol, Reply};

/// The units of distance, in meters.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];

pub fn geoadd(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let is_flag = |arg: &&Bytes| ["nx", "xx", "ch"].iter().any(|flag| is(arg, flag));
    let (start, rest) = args.split_at(2 + args[2..].iter().take_while(is_flag).count());
    let has = |flag| start[2..].iter().any(|arg| is(arg, flag));
    let ((places, []), false) = (rest.as_chunks(), has("nx") && has("xx")) else {
        return Err(SYNTAX.into());
    };
    let mut scored = start.to_vec();
    for [longitude, latitude, member] in places {
        scored.extend([parse_point(longitude, latitude)?.score().to_string().into(), member.clone()]);
    }
    zadd(cx, &scored, false)
}

pub fn geodist(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let unit = match &args[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(SYNTAX.into()),
    };
    let zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    let scores = score(cx, &zset, &args[2])?.zip(score(cx, &zset, &args[3])?);
    let meters = scores.map(|(from, to)| Point::of_score(from).meters_to(Point::of_score(to)));
    Ok(meters.map_or(Reply::Null, |meters| distance_reply(meters / unit)))
}

pub fn geohash(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    describe(cx, args, &Reply::Null, |point| Reply::bulk(point.geohash()))
}

pub fn geopos(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let protocol = cx.protocol;
    describe(cx, args, &Reply::NullArray, |point| point_reply(protocol, point))
}

/// Replies with an item for each member that `args` name.
fn describe(cx: &mut Context<'_>, args: &[Bytes], missing: &Reply, reply: impl Fn(Point) -> Reply) -> Outcome {
    let values = cx.open_or_new(&args[1], Kind::SortedSet)?.lookup_members(cx, &args[2..])?;
    let item = |value: Option<Bytes>| value.map_or(missing.clone(), |value| reply(Point::of_score(decode_score(&value))));
    Ok(Reply::Array(values.into_iter().map(item).collect()))
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Outcome<Point> {
    let (longitude, latitude) = (float(longitude)?, float(latitude)?);
    let point = Some(Point { longitude, latitude }).filter(|point| point.is_valid());
    point.ok_or_else(|| format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

fn parse_unit(arg: &[u8]) -> Outcome<f64> {
    let meters = UNITS.iter().find_map(|(name, meters)| is(arg, name).then_some(*meters));
    meters.ok_or_else(|| "ERR unsupported unit provided. please use M, KM, FT, MI".into())
}

fn distance_reply(distance: f64) -> Reply {
    Reply::bulk(format!("{distance:.4}"))
}

fn point_reply(protocol: Protocol, point: Point) -> Reply {
    let coordinate = |degrees: f64| match protocol {
        Protocol::Resp2 => Reply::bulk(
            format!("{degrees:.17}")
                .trim_end_matches('0')
                .trim_end_matches('.')
                .to_owned(),
        ),
        Protocol::Resp3 => Reply::Double(degrees),
    };
    Reply::Array([point.longitude, point.latitude].map(coordinate).into())
}
