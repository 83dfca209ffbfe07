//! JSON functions.

use std::borrow::Cow;

use crate::error::code;
use crate::expression::Row;
use crate::json::{self, Json, Path, edit};
use crate::{Context, Error, Result, Value};

fn path<'a>(ctx: &mut Context, row: &Row<'a>, index: usize) -> Result<Cow<'a, Path>> {
    row.prepared(ctx, &[index], |_| Path::parse(&row.text(index)))
}

/// Returns the part of the first argument that an optional path selects.
fn selected<'a>(ctx: &mut Context, row: &Row<'a>, index: usize) -> Result<Option<Json<'a>>> {
    if index < row.len() {
        path(ctx, row, index)?.find(row.json(0))
    } else {
        Ok(Some(row.json(0)))
    }
}

fn built(document: Vec<u8>) -> Result<Value> {
    json::check_depth(document).map(Value::Json)
}

pub fn extract(ctx: &mut Context, row: &Row) -> Result<Value> {
    let mut found = Vec::new();
    for index in 1..row.len() {
        let path = path(ctx, row, index)?;
        if row.len() == 2 && path.is_single() {
            return Ok(path.find(row.json(0))?.map(|value| Value::Json(value.encode())).into());
        }
        path.find_all(ctx, row.json(0), &mut found)?;
    }
    if found.is_empty() {
        Ok(Value::Null)
    } else {
        built(json::array(&found)?)
    }
}

pub fn unquote(_: &mut Context, row: &Row) -> Result<Value> {
    match row.bytes(0) {
        [b'"', .., b'"'] => Ok(json::unquote(&row.text(0))?.into()),
        unquoted => Ok(unquoted.into()),
    }
}

pub fn is_valid(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(json::is_valid(&row.text(0)).into())
}

pub fn length(ctx: &mut Context, row: &Row) -> Result<Value> {
    let length = |value| {
        if let Json::Array(container) | Json::Object(container) = value {
            container.len() as i64
        } else {
            1
        }
    };
    Ok(selected(ctx, row, 1)?.map(length).into())
}

pub fn contains(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(selected(ctx, row, 2)?
        .map(|value| value.contains(ctx, row.json(1)))
        .transpose()?
        .into())
}

pub fn member_of(_: &mut Context, row: &Row) -> Result<Value> {
    let needle = row.json(0);
    Ok(row.json(1).elements().any(|element| element.compare(needle).is_eq()).into())
}

pub fn array(_: &mut Context, row: &Row) -> Result<Value> {
    built(json::array(&(0..row.len()).map(|index| row.json(index)).collect::<Vec<_>>())?)
}

pub fn object(_: &mut Context, row: &Row) -> Result<Value> {
    let keys = (0..row.len()).step_by(2);
    if keys.clone().any(|key| row.is_null(key)) {
        return Err(Error::new(
            code::JSON_NULL_KEY,
            "JSON documents may not contain NULL member names.",
        ));
    }
    built(json::object(keys.map(|key| (row.bytes(key), row.json(key + 1))).collect())?)
}

type Change<'a> = dyn Fn(&mut Context, Json, usize) -> Result<Vec<u8>> + 'a;

/// Starts from the argument at `indexes.start`, and applies `change` with the index of each further group of `step` arguments.
fn fold(ctx: &mut Context, row: &Row, indexes: std::ops::Range<usize>, step: usize, change: &Change) -> Result<Vec<u8>> {
    let mut document = row.bytes(indexes.start).to_vec();
    for index in indexes.skip(1).step_by(step) {
        ctx.spend(document.len())?;
        document = json::check_depth(change(ctx, Json::new(&document), index)?)?;
    }
    Ok(document)
}

/// Applies pairs of a path and a value to a document.
pub fn modify(ctx: &mut Context, row: &Row, edit: fn(Json, &Path, Json) -> Result<Vec<u8>>) -> Result<Value> {
    if row.is_null(0) || (1..row.len()).step_by(2).any(|index| row.is_null(index)) {
        return Ok(Value::Null);
    }
    fold(ctx, row, 0..row.len(), 2, &|ctx, document, index| {
        edit(document, &*path(ctx, row, index)?, row.json(index + 1))
    })
    .map(Value::Json)
}

pub fn remove(ctx: &mut Context, row: &Row) -> Result<Value> {
    fold(ctx, row, 0..row.len(), 1, &|ctx, document, index| {
        edit::remove(document, &*path(ctx, row, index)?)
    })
    .map(Value::Json)
}

/// TiDB first merges each run of adjacent objects, and then concatenates the results.
pub fn merge(ctx: &mut Context, row: &Row) -> Result<Value> {
    let is_object = |index| matches!(row.json(index), Json::Object(_));
    let (mut merged, mut start) = (Vec::new(), 0);
    for end in (1..=row.len()).filter(|&end| !is_object(end - 1) || !is_object(end)) {
        let run = fold(ctx, row, start..end, 1, &|_, document, index| {
            edit::merge(document, row.json(index))
        })?;
        ctx.spend(merged.len())?;
        merged = if start == 0 {
            run
        } else {
            edit::merge(Json::new(&merged), Json::new(&run))?
        };
        start = end;
    }
    ctx.warn(Error::new(
        code::DEPRECATED,
        "JSON_MERGE is deprecated and will be removed in a future release.",
    ));
    built(merged)
}

pub fn merge_patch(ctx: &mut Context, row: &Row) -> Result<Value> {
    // A patch that is not an object replaces everything before it, even NULL.
    let start = (0..row.len())
        .rfind(|&index| !matches!(row.json(index), Json::Object(_)))
        .unwrap_or(0);
    if row.is_null(start) {
        return Ok(Value::Null);
    }
    fold(ctx, row, start..row.len(), 1, &|_, document, index| {
        edit::patch(document, row.json(index))
    })
    .map(Value::Json)
}
