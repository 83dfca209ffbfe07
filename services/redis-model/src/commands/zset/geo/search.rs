//! `GEOSEARCH`, `GEOSEARCHSTORE`, and the older `GEORADIUS` commands.

use bytes::Bytes;

use super::sphere::{Point, Shape};
use super::{distance_reply, parse_point, parse_unit, point_reply};
use crate::commands::args::{SYNTAX, integer, parse_float, text};
use crate::commands::zset::{index_subkey, parse_index, score, store};
use crate::context::{Context, Outcome};
use crate::layout::{Direction, Span};
use crate::value::{Kind, Value};
use crate::{Protocol, Reply};

/// How a command names its area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    AroundPoint,
    AroundMember,
    Options,
}

#[derive(Default)]
struct Query<'a> {
    /// Both can stay `None` if the key is missing.
    center: Option<Point>,
    /// With the unit of all distances, in meters.
    shape: Option<(Shape, f64)>,
    is_from_member: bool,
    is_from_point: bool,
    order: Option<Direction>,
    count: Option<usize>,
    /// True if any `count` members will do, and not only the nearest.
    takes_any: bool,
    with_distance: bool,
    with_score: bool,
    with_point: bool,
    destination: Option<&'a Bytes>,
    stores_distance: bool,
}

struct Found {
    member: Bytes,
    score: f64,
    distance: f64,
}

pub fn search(cx: &mut Context<'_>, args: &[Bytes], form: Form, is_write: bool) -> Outcome {
    let mut query = Query {
        destination: (form == Form::Options && is_write).then(|| &args[1]),
        ..Query::default()
    };
    let source = 1 + usize::from(query.destination.is_some());
    let zset = cx.open_or_new(&args[source], Kind::SortedSet)?;
    let mut options = match form {
        Form::AroundPoint => {
            query.center = Some(parse_point(&args[2], &args[3])?);
            query.shape = Some(parse_circle(&args[4], &args[5])?);
            &args[6..]
        }
        Form::AroundMember => {
            query.center = locate(cx, &zset, &args[2])?;
            query.shape = query.center.map(|_| parse_circle(&args[3], &args[4])).transpose()?;
            &args[5..]
        }
        Form::Options => &args[source + 1..],
    };
    while let [word, rest @ ..] = options {
        let word = word.to_ascii_lowercase();
        let used = match query.parse_output(&word, rest, form, is_write)? {
            Some(used) => used,
            None if form == Form::Options => query.parse_area(cx, &zset, &word, rest)?,
            None => return Err(SYNTAX.into()),
        };
        options = &rest[used..];
    }
    query.check(&text(&args[0]), form)?;
    let found = query.find(cx, &zset)?.into_iter();
    let Some(destination) = query.destination else {
        return Ok(Reply::Array(found.map(|found| query.reply(cx.protocol, found)).collect()));
    };
    let scored = found.map(|found| (found.member, if query.stores_distance { found.distance } else { found.score }));
    store(cx, destination, scored.collect())
}

impl<'a> Query<'a> {
    /// Parses an option that shapes the result, and returns how many of `rest` it takes. Returns `None` for any other word.
    fn parse_output(&mut self, word: &[u8], rest: &'a [Bytes], form: Form, is_write: bool) -> Outcome<Option<usize>> {
        match (word, rest) {
            (b"withdist", _) => self.with_distance = true,
            (b"withhash", _) => self.with_score = true,
            (b"withcoord", _) => self.with_point = true,
            (b"any", _) => self.takes_any = true,
            (b"asc", _) => self.order = Some(Direction::Forward),
            (b"desc", _) => self.order = Some(Direction::Backward),
            (b"storedist", _) if is_write && form == Form::Options => self.stores_distance = true,
            (b"store" | b"storedist", [key, ..]) if is_write && form != Form::Options => {
                (self.destination, self.stores_distance) = (Some(key), word == b"storedist");
                return Ok(Some(1));
            }
            (b"count", [count, ..]) => {
                let count = usize::try_from(integer(count)?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or("ERR COUNT must be > 0")?);
                return Ok(Some(1));
            }
            _ => return Ok(None),
        }
        Ok(Some(0))
    }

    /// Parses an option that gives the center or the shape, and returns how many of `rest` it takes.
    fn parse_area(&mut self, cx: &mut Context<'_>, zset: &Value, word: &[u8], rest: &[Bytes]) -> Outcome<usize> {
        match (word, rest, self.shape) {
            (b"frommember", [member, ..], _) if !self.is_from_point => {
                (self.center, self.is_from_member) = (locate(cx, zset, member)?, true);
                Ok(1)
            }
            (b"fromlonlat", [longitude, latitude, ..], _) if !self.is_from_member => {
                (self.center, self.is_from_point) = (Some(parse_point(longitude, latitude)?), true);
                Ok(2)
            }
            (b"byradius", [radius, unit, ..], None | Some((Shape::Circle { .. }, _))) => {
                self.shape = Some(parse_circle(radius, unit)?);
                Ok(2)
            }
            (b"bybox", [width, height, unit, ..], None | Some((Shape::Box { .. }, _))) => {
                self.shape = Some(parse_box(width, height, unit)?);
                Ok(3)
            }
            _ => Err(SYNTAX.into()),
        }
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_score || self.with_point
    }

    fn check(&self, command: &str, form: Form) -> Outcome<()> {
        let has_options = form == Form::Options;
        if self.destination.is_some() && self.has_details() {
            let subject = if has_options {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(format!("ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options").into());
        }
        if has_options && !self.is_from_member && !self.is_from_point {
            return Err(format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command}").into());
        }
        if has_options && self.shape.is_none() {
            return Err(format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {command}").into());
        }
        if self.takes_any && self.count.is_none() {
            return Err("ERR the ANY argument requires COUNT argument".into());
        }
        Ok(())
    }

    fn find(&self, cx: &mut Context<'_>, zset: &Value) -> Outcome<Vec<Found>> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let Some((center, (shape, unit))) = self.center.zip(self.shape) else {
            return Ok(found);
        };
        let enough = self.count.filter(|_| self.takes_any).unwrap_or(usize::MAX);
        for scores in shape.cover(center) {
            let span = Span::new(index_subkey(scores.start as f64, &[]), index_subkey(scores.end as f64, &[]));
            zset.visit(cx, &span, Direction::Forward, enough, |cx, entry| {
                let (member, score) = parse_index(entry);
                let point = Point::of_score(score);
                if shape.contains(center, point) {
                    bytes += member.len();
                    cx.check_reply_size(bytes)?;
                    let distance = center.meters_to(point) / unit;
                    found.push(Found { member, score, distance });
                }
                Ok(found.len() < enough)
            })?;
            if found.len() == enough {
                break;
            }
        }
        match self.order {
            None if self.count.is_none() || self.takes_any => {}
            None | Some(Direction::Forward) => found.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(Direction::Backward) => found.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        Ok(found)
    }

    fn reply(&self, protocol: Protocol, found: Found) -> Reply {
        if !self.has_details() {
            return Reply::Bulk(found.member);
        }
        let mut items = vec![Reply::Bulk(found.member)];
        items.extend(self.with_distance.then(|| distance_reply(found.distance)));
        items.extend(self.with_score.then_some(Reply::Integer(found.score as i64)));
        items.extend(self.with_point.then(|| point_reply(protocol, Point::of_score(found.score))));
        Reply::Array(items)
    }
}

/// Returns the position of a member, or `None` if the key is missing.
fn locate(cx: &mut Context<'_>, zset: &Value, member: &[u8]) -> Outcome<Option<Point>> {
    match score(cx, zset, member)? {
        None if zset.len > 0 => Err("ERR could not decode requested zset member".into()),
        score => Ok(score.map(Point::of_score)),
    }
}

fn parse_circle(radius: &[u8], unit: &[u8]) -> Outcome<(Shape, f64)> {
    let radius = parse_float(radius).ok_or("ERR need numeric radius")?;
    if radius < 0.0 {
        return Err("ERR radius cannot be negative".into());
    }
    parse_unit(unit).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

fn parse_box(width: &[u8], height: &[u8], unit: &[u8]) -> Outcome<(Shape, f64)> {
    let width = parse_float(width).ok_or("ERR need numeric width")?;
    let height = parse_float(height).ok_or("ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err("ERR height or width cannot be negative".into());
    }
    let unit = parse_unit(unit)?;
    let (width, height) = (width * unit, height * unit);
    Ok((Shape::Box { width, height }, unit))
}
