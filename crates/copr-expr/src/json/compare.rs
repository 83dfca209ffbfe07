//! Order, equality and containment of JSON values.

use std::cmp::Ordering;

use super::Json;
use crate::value::compare_reals;
use crate::{Context, Result};

/// The cost of visiting a value, relative to comparing a byte.
pub(super) const VISIT_STEPS: usize = 8;
/// In TiDB, an integer equals a double that differs from it by less than this.
const TOLERANCE: f64 = 1e-8;

impl Json<'_> {
    /// Represents any number so that integers compare exactly: the nearest double, then the integer.
    fn number(self) -> Option<(f64, i128)> {
        match self {
            Json::Int(value) => Some((value as f64, value.into())),
            Json::Uint(value) => Some((value as f64, value.into())),
            Json::Double(value) => Some((value, value as i128)),
            _ => None,
        }
    }

    /// Compares as TiDB does, which converts an integer to meet a double. Equality is therefore not transitive.
    pub fn compare(self, other: Json) -> Ordering {
        self.rank_and_name()
            .0
            .cmp(&other.rank_and_name().0)
            .then_with(|| match (self, other) {
                (Json::Bool(a), Json::Bool(b)) => a.cmp(&b),
                (Json::String(a), Json::String(b)) | (Json::Opaque(_, a), Json::Opaque(_, b)) => a.cmp(b),
                (Json::Time(a), Json::Time(b)) => a.cmp(&b),
                (Json::Duration(a), Json::Duration(b)) => a.cmp(&b),
                (Json::Array(a), Json::Array(b)) => {
                    first_difference(a.values().zip(b.values()).map(|(a, b)| a.compare(b))).then(a.len().cmp(&b.len()))
                }
                (Json::Object(a), Json::Object(b)) => a.len().cmp(&b.len()).then_with(|| {
                    first_difference(
                        a.members()
                            .zip(b.members())
                            .map(|(a, b)| a.0.cmp(b.0).then_with(|| a.1.compare(b.1))),
                    )
                }),
                _ => self.number().zip(other.number()).map_or(Ordering::Equal, |(a, b)| {
                    let is_mixed = matches!(self, Json::Double(_)) != matches!(other, Json::Double(_));
                    if is_mixed && (a.0 - b.0).abs() < TOLERANCE {
                        return Ordering::Equal;
                    }
                    compare_reals(a.0, b.0).then(a.1.cmp(&b.1))
                }),
            })
    }

    /// Implements `JSON_CONTAINS`.
    pub fn contains(self, ctx: &mut Context, candidate: Json) -> Result<bool> {
        ctx.spend(
            VISIT_STEPS
                + if let Json::String(text) = candidate {
                    text.len() / 16
                } else {
                    0
                },
        )?;
        match (self, candidate) {
            (Json::Object(object), Json::Object(required)) => all(required
                .members()
                .map(|(key, value)| object.get(key).map_or(Ok(false), |own| own.contains(ctx, value)))),
            (Json::Array(_), Json::Array(required)) => all(required.values().map(|value| self.contains(ctx, value))),
            (Json::Array(array), _) => Ok(!all(array.values().map(|own| Ok(!own.contains(ctx, candidate)?)))?),
            _ => Ok(self.compare(candidate).is_eq()),
        }
    }
}

fn first_difference(mut orders: impl Iterator<Item = Ordering>) -> Ordering {
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

fn all(mut results: impl Iterator<Item = Result<bool>>) -> Result<bool> {
    results.find(|result| !matches!(result, Ok(true))).unwrap_or(Ok(true))
}
