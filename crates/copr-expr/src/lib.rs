//! MySQL's data types and the scalar functions that TiDB pushes down to the coprocessor.
//!
//! [`Expression::build`] checks a [`tipb::Expr`] against the table of [`SIGNATURES`]. [`Expression::eval`] then computes one
//! function at a time over a batch of [`Column`]s. For `a + 1 < b`, it adds 1 to every selected row of `a` and compares the
//! resulting column with `b`. Input columns and constants are read in place.
//!
//! Invariants:
//!
//! - A query returns the same rows whether TiDB or the store evaluates it, so this crate follows TiDB where TiDB differs from
//!   MySQL. `docs/reference/coprocessor-functions.md` lists the exceptions.
//! - After `build`, every argument has the type that its signature declares.
//! - JSON and vector values in a column have passed [`json::split`] or [`vector::split`].
//! - Bad input gives an [`Error`], and the cost of any input is bounded by [`limits`].
//!
//! Row codecs, executors and aggregates are in the `copr` crate.

mod charset;
mod collation;
mod column;
mod context;
mod decimal;
mod error;
mod expression;
mod field_type;
mod function;
pub mod json;
pub mod limits;
mod text;
mod time;
pub mod tipb;
mod value;
pub mod vector;

pub use charset::Charset;
pub use collation::Collation;
pub use column::{BytesVec, Column, Data};
pub use context::Context;
pub use decimal::Decimal;
pub use error::{Error, Result};
pub use expression::Expression;
pub use field_type::{EvalType, FieldType, SqlType};
pub use function::{SIGNATURES, Signature};
pub use time::{Duration, Time, TimeKind, TimeZone};
pub use value::{Value, ValueRef};
