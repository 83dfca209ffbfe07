//! Changes to JSON documents. Each returns a new document, and copies unchanged subtrees as bytes.

use std::collections::BTreeMap;

use super::encode::container;
use super::path::Leg;
use super::{ARRAY, Container, Json, OBJECT, Path, array, object};
use crate::error::code;
use crate::{Error, Result};

type Edited = Result<Vec<u8>>;

pub fn set(document: Json, path: &Path, value: Json) -> Edited {
    if path.find(document)?.is_some() {
        replace(document, path, value)
    } else {
        insert(document, path, value)
    }
}

pub fn replace(document: Json, path: &Path, value: Json) -> Edited {
    path.find(document)?;
    rewrite(document, &path.legs, &|_| Ok(value.encode()))
}

pub fn insert(document: Json, path: &Path, value: Json) -> Edited {
    let (None, Some((last, legs))) = (path.find(document)?, path.legs.split_last()) else {
        return Ok(document.encode());
    };
    rewrite(document, legs, &|parent| match (last, parent) {
        (Leg::Key(key), Json::Object(parent)) => object(parent.members().chain([(key.as_bytes(), value)]).collect()),
        (Leg::Key(_), _) => Ok(parent.encode()),
        _ => push(parent, value),
    })
}

pub fn append(document: Json, path: &Path, value: Json) -> Edited {
    path.find(document)?;
    rewrite(document, &path.legs, &|target| push(target, value))
}

pub fn remove(document: Json, path: &Path) -> Edited {
    path.find(document)?;
    let Some((last, legs)) = path.legs.split_last() else {
        return Err(Error::new(
            code::JSON_PATH_ROOT,
            "The path expression '$' is not allowed in this context.",
        ));
    };
    rewrite(document, legs, &|parent| match last.children(parent) {
        Some((container, range)) => with_child(container, range.start, None),
        None => Ok(parent.encode()),
    })
}

/// Merges two objects member by member, and concatenates any other values as arrays.
pub fn merge(left: Json, right: Json) -> Edited {
    let (Json::Object(left), Json::Object(right)) = (left, right) else {
        return array(&left.elements().chain(right.elements()).collect::<Vec<_>>());
    };
    merge_members(left.members().collect(), right, |old, new| {
        old.map_or(Ok(new.encode()), |old| merge(old, new)).map(Some)
    })
}

/// Applies a merge patch as defined in RFC 7396.
pub fn patch(target: Json, changes: Json) -> Edited {
    let Json::Object(changes) = changes else {
        return Ok(changes.encode());
    };
    let members = if let Json::Object(target) = target {
        target.members().collect()
    } else {
        BTreeMap::new()
    };
    merge_members(members, changes, |old, new| match new {
        Json::Null => Ok(None),
        _ => patch(old.unwrap_or(Json::Null), new).map(Some),
    })
}

/// Combines the old and the new value of a member. `None` means that the member is absent.
type Combine = fn(Option<Json>, Json) -> Result<Option<Vec<u8>>>;

fn merge_members(mut members: BTreeMap<&[u8], Json>, changes: Container, combine: Combine) -> Edited {
    let mut changed = Vec::new();
    for (key, new) in changes.members() {
        changed.extend(combine(members.remove(key), new)?.map(|value| (key, value)));
    }
    let mut members: BTreeMap<&[u8], Json> = members;
    members.extend(changed.iter().map(|(key, value)| (*key, Json::new(value))));
    object(members)
}

fn push(target: Json, value: Json) -> Edited {
    array(&target.elements().chain([value]).collect::<Vec<_>>())
}

/// Applies `change` to the value that `legs` select, if it exists.
fn rewrite(value: Json, legs: &[Leg], change: &dyn Fn(Json) -> Edited) -> Edited {
    let Some((leg, rest)) = legs.split_first() else {
        return change(value);
    };
    match leg.children(value) {
        Some((container, range)) => {
            let child = rewrite(container.value(range.start), rest, change)?;
            with_child(container, range.start, Some(Json::new(&child)))
        }
        None if leg.selects_self(value) => rewrite(value, rest, change),
        None => Ok(value.encode()),
    }
}

/// Replaces or removes an existing child.
fn with_child(parent: Container, index: usize, child: Option<Json>) -> Edited {
    let (mut keys, mut values): (Vec<_>, Vec<_>) = (parent.keys().collect(), parent.values().collect());
    let tag = if keys.is_empty() { ARRAY } else { OBJECT };
    values.splice(index..=index, child);
    if keys.len() > values.len() {
        keys.remove(index);
    }
    container(tag, &keys, &values)
}
