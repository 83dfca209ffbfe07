//! Single values, their order and their grouping keys.

use std::cmp::Ordering;

use crate::json::Json;
use crate::{Decimal, Duration, EvalType, FieldType, Time, vector};

/// An owned value. An unsigned integer is the `i64` with the same bits.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Int(i64),
    Real(f64),
    Decimal(Decimal),
    Bytes(Vec<u8>),
    Time(Time),
    Duration(Duration),
    Json(Vec<u8>),
    Vector(Vec<u8>),
}

/// A borrowed [`Value`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueRef<'a> {
    Null,
    Int(i64),
    Real(f64),
    Decimal(&'a Decimal),
    Bytes(&'a [u8]),
    Time(Time),
    Duration(Duration),
    Json(&'a [u8]),
    Vector(&'a [u8]),
}

impl Value {
    #[inline]
    pub fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Value::Null => ValueRef::Null,
            Value::Int(value) => ValueRef::Int(*value),
            Value::Real(value) => ValueRef::Real(*value),
            Value::Decimal(value) => ValueRef::Decimal(value),
            Value::Bytes(value) => ValueRef::Bytes(value),
            Value::Time(value) => ValueRef::Time(*value),
            Value::Duration(value) => ValueRef::Duration(*value),
            Value::Json(value) => ValueRef::Json(value),
            Value::Vector(value) => ValueRef::Vector(value),
        }
    }
}

macro_rules! value_from {
    ($($source:ty => $variant:ident),*) => {$(
        impl From<$source> for Value {
            fn from(value: $source) -> Value {
                Value::$variant(value.into())
            }
        }
    )*};
}
value_from!(bool => Int, i64 => Int, f64 => Real, Decimal => Decimal, Time => Time, Duration => Duration);
value_from!(&[u8] => Bytes, Vec<u8> => Bytes, &str => Bytes, String => Bytes);

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Value {
        value.map_or(Value::Null, Into::into)
    }
}

impl ValueRef<'_> {
    #[inline]
    pub fn is_null(self) -> bool {
        matches!(self, ValueRef::Null)
    }

    pub fn to_value(self) -> Value {
        match self {
            ValueRef::Null => Value::Null,
            ValueRef::Int(value) => Value::Int(value),
            ValueRef::Real(value) => Value::Real(value),
            ValueRef::Decimal(value) => Value::Decimal(*value),
            ValueRef::Bytes(value) => Value::Bytes(value.to_vec()),
            ValueRef::Time(value) => Value::Time(value),
            ValueRef::Duration(value) => Value::Duration(value),
            ValueRef::Json(value) => Value::Json(value.to_vec()),
            ValueRef::Vector(value) => Value::Vector(value.to_vec()),
        }
    }

    pub(crate) fn eval_type(self) -> Option<EvalType> {
        Some(match self {
            ValueRef::Null => return None,
            ValueRef::Int(_) => EvalType::Int,
            ValueRef::Real(_) => EvalType::Real,
            ValueRef::Decimal(_) => EvalType::Decimal,
            ValueRef::Bytes(_) => EvalType::Bytes,
            ValueRef::Time(_) => EvalType::Time,
            ValueRef::Duration(_) => EvalType::Duration,
            ValueRef::Json(_) => EvalType::Json,
            ValueRef::Vector(_) => EvalType::Vector,
        })
    }

    #[inline]
    pub fn heap_bytes(self) -> usize {
        match self {
            ValueRef::Bytes(bytes) | ValueRef::Json(bytes) | ValueRef::Vector(bytes) => bytes.len(),
            _ => 0,
        }
    }

    /// Compares two values of `field_type` as `ORDER BY` does. NULL is first. The order is total, except for JSON.
    #[inline(always)]
    pub fn compare(self, other: ValueRef, field_type: &FieldType) -> Ordering {
        match (self, other) {
            (ValueRef::Int(a), ValueRef::Int(b)) => field_type.widen(a).cmp(&field_type.widen(b)),
            (ValueRef::Real(a), ValueRef::Real(b)) => compare_reals(a, b),
            (ValueRef::Decimal(a), ValueRef::Decimal(b)) => a.cmp(b),
            (ValueRef::Bytes(a), ValueRef::Bytes(b)) => field_type.collation.compare(a, b),
            (ValueRef::Time(a), ValueRef::Time(b)) => a.cmp(&b),
            (ValueRef::Duration(a), ValueRef::Duration(b)) => a.cmp(&b),
            (ValueRef::Json(a), ValueRef::Json(b)) => Json::new(a).compare(Json::new(b)),
            (ValueRef::Vector(a), ValueRef::Vector(b)) => vector::compare(a, b),
            _ => other.is_null().cmp(&self.is_null()),
        }
    }

    /// Appends a self-delimiting key. Two values have the same key exactly if they compare equal, except that JSON documents must be identical. TiDB merges the groups of equal documents by its own rules.
    #[inline]
    pub fn write_group_key(self, field_type: &FieldType, out: &mut Vec<u8>) {
        out.push(self.is_null().into());
        match self {
            ValueRef::Null => {}
            ValueRef::Int(value) => out.extend_from_slice(&value.to_le_bytes()),
            // Adding zero turns -0.0 into 0.0.
            ValueRef::Real(value) => out.extend_from_slice(&(value + 0.0).to_le_bytes()),
            ValueRef::Decimal(value) => value.write_group_key(out),
            ValueRef::Time(value) => out.extend_from_slice(&value.field_bits().to_le_bytes()),
            ValueRef::Duration(value) => out.extend_from_slice(&value.nanos().to_le_bytes()),
            ValueRef::Json(document) => out.extend_from_slice(document),
            ValueRef::Vector(value) => vector::write_group_key(value, out),
            ValueRef::Bytes(value) => {
                out.extend_from_slice(&[0; 4]);
                let start = out.len();
                field_type.collation.write_sort_key(value, out);
                let length = (out.len() - start) as u32;
                out[start - 4..start].copy_from_slice(&length.to_le_bytes());
            }
        }
    }
}

/// Orders NaN first, and treats both zeros as equal.
#[inline]
pub(crate) fn compare_reals(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
}
