//! The loop for functions that are written for one row. It is compiled once and calls them through a pointer.

use std::any::Any;
use std::borrow::Cow;

use super::{Call, Operand};
use crate::function::RowFunction;
use crate::json::Json;
use crate::{Column, Context, Decimal, Duration, Result, Time, ValueRef, text};

/// Calls `function` for each position, except where one of `required` is NULL.
#[inline(never)]
pub fn map(
    ctx: &mut Context,
    call: Call,
    args: &[Operand],
    required: &[Operand],
    len: usize,
    function: RowFunction,
) -> Result<Column> {
    let mut nulls = vec![false; len];
    required.iter().for_each(|arg| arg.mark_nulls(&mut nulls));
    let mut results = Column::with_capacity(call.result.eval_type(), len);
    let mut values = vec![ValueRef::Null; args.len()];
    for (position, is_null) in nulls.into_iter().enumerate() {
        if is_null {
            results.push_null();
            continue;
        }
        for (value, arg) in values.iter_mut().zip(args) {
            *value = arg.get(position);
            ctx.poll(value.heap_bytes())?;
        }
        ctx.start_row();
        let result = function(ctx, &Row { call, values: &values })?;
        ctx.hold(result.as_ref().heap_bytes())?;
        results.push(result.as_ref());
    }
    Ok(results)
}

/// The arguments of a function for one row. The typed getters panic on NULL.
pub struct Row<'a> {
    pub call: Call<'a>,
    pub values: &'a [ValueRef<'a>],
}

/// What a function derives from its arguments, such as a compiled pattern. It counts towards the memory of the request.
pub trait Prepared: Any + Clone + Send {
    fn heap_bytes(&self) -> usize;
}

macro_rules! getter {
    ($name:ident, $type:ty, $($variant:ident)|+) => {
        pub fn $name(&self, index: usize) -> $type {
            match self.values[index] {
                $(ValueRef::$variant(value))|+ => value,
                _ => unreachable!("argument types are checked on build"),
            }
        }
    };
}

impl<'a> Row<'a> {
    getter!(int, i64, Int);
    getter!(real, f64, Real);
    getter!(decimal, &'a Decimal, Decimal);
    getter!(bytes, &'a [u8], Bytes | Json | Vector);
    getter!(time, Time, Time);
    getter!(duration, Duration, Duration);

    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns true if an argument is NULL or absent.
    pub fn is_null(&self, index: usize) -> bool {
        self.values.get(index).is_none_or(|value| value.is_null())
    }

    pub fn int_or(&self, index: usize, default: i64) -> i64 {
        if self.is_null(index) { default } else { self.int(index) }
    }

    /// Returns an integer argument with the signedness of its type.
    pub fn number(&self, index: usize) -> i128 {
        self.call.arg_type(index).widen(self.int(index))
    }

    pub fn text(&self, index: usize) -> Cow<'a, str> {
        text::lossy(self.bytes(index))
    }

    /// Returns a JSON argument. SQL's NULL becomes JSON's null.
    pub fn json(&self, index: usize) -> Json<'a> {
        if self.is_null(index) {
            Json::Null
        } else {
            Json::new(self.bytes(index))
        }
    }

    /// Derives a value from the arguments at `inputs`. If they are constant or absent, this happens once per request.
    pub fn prepared<T: Prepared>(
        &self,
        ctx: &mut Context,
        inputs: &[usize],
        prepare: impl FnOnce(&mut Context) -> Result<T>,
    ) -> Result<Cow<'a, T>> {
        if inputs
            .iter()
            .filter_map(|&index| self.call.args.get(index))
            .all(|arg| arg.as_constant().is_some())
        {
            let retained = self.call.args[inputs[0]].prepared(|| {
                let value = prepare(ctx)?;
                ctx.retain(size_of::<T>() + value.heap_bytes()).map(|()| value)
            });
            retained.map(Cow::Borrowed)
        } else {
            prepare(ctx).map(Cow::Owned)
        }
    }
}
