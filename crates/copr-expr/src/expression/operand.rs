//! Evaluated arguments, and the typed loop that comparisons and arithmetic use.

use std::borrow::Cow;

use crate::{Column, Data, Decimal, Result, Time, ValueRef};

/// Maps a position in the batch to a row of an operand's column.
#[derive(Clone, Copy)]
pub enum Index<'r> {
    Dense,
    Constant,
    Selected(&'r [u32]),
}

impl Index<'_> {
    #[inline]
    pub fn row(self, position: usize) -> usize {
        match self {
            Index::Dense => position,
            Index::Constant => 0,
            Index::Selected(rows) => rows[position] as usize,
        }
    }
}

/// The values of one argument for a batch.
pub struct Operand<'a, 'r> {
    pub column: Cow<'a, Column>,
    pub index: Index<'r>,
}

impl Operand<'_, '_> {
    #[inline]
    pub fn get(&self, position: usize) -> ValueRef<'_> {
        self.column.get(self.index.row(position))
    }

    /// Sets `nulls` at each position where this operand is NULL.
    pub fn mark_nulls(&self, nulls: &mut [bool]) {
        let own = self.column.nulls();
        match self.index {
            Index::Dense => nulls.iter_mut().zip(own).for_each(|(is_null, own)| *is_null |= own),
            Index::Selected(rows) => nulls
                .iter_mut()
                .zip(rows)
                .for_each(|(is_null, &row)| *is_null |= own[row as usize]),
            Index::Constant if own[0] => nulls.fill(true),
            Index::Constant => {}
        }
    }
}

/// A type whose columns are plain slices.
pub trait Element: Copy + Default {
    fn slice(data: &Data) -> &[Self];
    fn wrap(values: Vec<Self>) -> Data;
}

macro_rules! element {
    ($($type:ty => $variant:ident),*) => {$(
        impl Element for $type {
            fn slice(data: &Data) -> &[Self] {
                let Data::$variant(values) = data else { unreachable!("argument types are checked on build") };
                values
            }

            fn wrap(values: Vec<Self>) -> Data {
                Data::$variant(values)
            }
        }
    )*};
}
element!(i64 => Int, f64 => Real, Decimal => Decimal, Time => Time);

/// Applies `function` to two operands wherever neither is NULL.
pub fn zip<A: Element, R: Element>(args: &[Operand], len: usize, function: impl Fn(&A, &A) -> Result<R>) -> Result<Column> {
    zip_into(args, len, |a, b, result| function(a, b).map(|value| *result = value))
}

/// Like [`zip`], but `function` writes each result in its place. Copying a large result that was just written stalls the CPU.
pub fn zip_into<A: Element, R: Element>(
    args: &[Operand],
    len: usize,
    function: impl Fn(&A, &A, &mut R) -> Result<()>,
) -> Result<Column> {
    let mut nulls = vec![false; len];
    args.iter().for_each(|arg| arg.mark_nulls(&mut nulls));
    let (left, right) = (A::slice(args[0].column.data()), A::slice(args[1].column.data()));
    let (left_index, right_index) = (args[0].index, args[1].index);
    let mut results = vec![R::default(); len];
    for (position, (result, &is_null)) in results.iter_mut().zip(&nulls).enumerate() {
        if !is_null {
            function(&left[left_index.row(position)], &right[right_index.row(position)], result)?;
        }
    }
    Ok(Column::from_parts(R::wrap(results), nulls))
}
