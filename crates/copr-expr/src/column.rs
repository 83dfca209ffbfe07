//! Column vectors: the values of one column for a batch of rows.

use crate::{Decimal, Duration, EvalType, Time, ValueRef};

/// Byte strings in one contiguous buffer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BytesVec {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl BytesVec {
    #[inline]
    pub fn get(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start..self.ends[index]]
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns all strings, concatenated.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the offset at which each string ends.
    pub fn ends(&self) -> &[usize] {
        &self.ends
    }

    fn with_capacity(rows: usize) -> BytesVec {
        BytesVec {
            bytes: Vec::new(),
            ends: Vec::with_capacity(rows),
        }
    }

    #[inline]
    fn push(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
        self.ends.push(self.bytes.len());
    }

    fn truncate(&mut self, rows: usize) {
        self.ends.truncate(rows);
        self.bytes.truncate(self.ends.last().copied().unwrap_or(0));
    }

    fn take(&self, rows: &[u32]) -> BytesVec {
        let mut taken = BytesVec::with_capacity(rows.len());
        rows.iter().for_each(|&row| taken.push(self.get(row as usize)));
        taken
    }
}

/// The values of a [`Column`]. A NULL row holds an unspecified placeholder.
#[derive(Clone, Debug, PartialEq)]
pub enum Data {
    Int(Vec<i64>),
    Real(Vec<f64>),
    Decimal(Vec<Decimal>),
    Bytes(BytesVec),
    Time(Vec<Time>),
    Duration(Vec<Duration>),
    Json(BytesVec),
    Vector(BytesVec),
}

/// Nullable values of one [`EvalType`]. Pushing a value of another type panics.
#[derive(Clone, Debug, PartialEq)]
pub struct Column {
    data: Data,
    nulls: Vec<bool>,
}

macro_rules! for_any_type {
    ($data:expr, $values:ident => $body:expr) => {
        match $data {
            Data::Int($values) => $body,
            Data::Real($values) => $body,
            Data::Decimal($values) => $body,
            Data::Time($values) => $body,
            Data::Duration($values) => $body,
            Data::Bytes($values) | Data::Json($values) | Data::Vector($values) => $body,
        }
    };
}

macro_rules! typed_push {
    ($name:ident, $type:ty, $($variant:ident)|+) => {
        #[inline(always)]
        pub fn $name(&mut self, value: $type) {
            match &mut self.data {
                $(Data::$variant(values))|+ => values.push(value),
                _ => panic!("{} on a column of type {:?}", stringify!($name), self.eval_type()),
            }
            self.nulls.push(false);
        }
    };
}

impl Column {
    pub fn new(eval_type: EvalType) -> Column {
        Column::with_capacity(eval_type, 0)
    }

    pub fn with_capacity(eval_type: EvalType, rows: usize) -> Column {
        let data = match eval_type {
            EvalType::Int => Data::Int(Vec::with_capacity(rows)),
            EvalType::Real => Data::Real(Vec::with_capacity(rows)),
            EvalType::Decimal => Data::Decimal(Vec::with_capacity(rows)),
            EvalType::Bytes => Data::Bytes(BytesVec::with_capacity(rows)),
            EvalType::Time => Data::Time(Vec::with_capacity(rows)),
            EvalType::Duration => Data::Duration(Vec::with_capacity(rows)),
            EvalType::Json => Data::Json(BytesVec::with_capacity(rows)),
            EvalType::Vector => Data::Vector(BytesVec::with_capacity(rows)),
        };
        Column {
            data,
            nulls: Vec::with_capacity(rows),
        }
    }

    pub(crate) fn from_parts(data: Data, nulls: Vec<bool>) -> Column {
        assert_eq!(for_any_type!(&data, values => values.len()), nulls.len());
        Column { data, nulls }
    }

    #[inline]
    pub fn eval_type(&self) -> EvalType {
        match self.data {
            Data::Int(_) => EvalType::Int,
            Data::Real(_) => EvalType::Real,
            Data::Decimal(_) => EvalType::Decimal,
            Data::Bytes(_) => EvalType::Bytes,
            Data::Time(_) => EvalType::Time,
            Data::Duration(_) => EvalType::Duration,
            Data::Json(_) => EvalType::Json,
            Data::Vector(_) => EvalType::Vector,
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.nulls.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.nulls.is_empty()
    }

    #[inline]
    pub fn data(&self) -> &Data {
        &self.data
    }

    #[inline]
    pub fn nulls(&self) -> &[bool] {
        &self.nulls
    }

    #[inline]
    pub fn is_null(&self, row: usize) -> bool {
        self.nulls[row]
    }

    #[inline(always)]
    pub fn get(&self, row: usize) -> ValueRef<'_> {
        match &self.data {
            _ if self.nulls[row] => ValueRef::Null,
            Data::Int(values) => ValueRef::Int(values[row]),
            Data::Real(values) => ValueRef::Real(values[row]),
            Data::Decimal(values) => ValueRef::Decimal(&values[row]),
            Data::Bytes(values) => ValueRef::Bytes(values.get(row)),
            Data::Time(values) => ValueRef::Time(values[row]),
            Data::Duration(values) => ValueRef::Duration(values[row]),
            Data::Json(values) => ValueRef::Json(values.get(row)),
            Data::Vector(values) => ValueRef::Vector(values.get(row)),
        }
    }

    /// Returns the size of the values, without spare capacity.
    pub fn memory_bytes(&self) -> usize {
        let values = match &self.data {
            Data::Bytes(values) | Data::Json(values) | Data::Vector(values) => values.bytes.len() + size_of_val(values.ends()),
            Data::Decimal(values) => size_of_val(values.as_slice()),
            Data::Int(_) | Data::Real(_) | Data::Time(_) | Data::Duration(_) => 8 * self.len(),
        };
        values + self.nulls.len()
    }

    /// Copies the given rows, in the given order.
    pub fn take(&self, rows: &[u32]) -> Column {
        fn take<T: Copy>(values: &[T], rows: &[u32]) -> Vec<T> {
            rows.iter().map(|&row| values[row as usize]).collect()
        }
        let data = match &self.data {
            Data::Int(values) => Data::Int(take(values, rows)),
            Data::Real(values) => Data::Real(take(values, rows)),
            Data::Decimal(values) => Data::Decimal(take(values, rows)),
            Data::Bytes(values) => Data::Bytes(values.take(rows)),
            Data::Time(values) => Data::Time(take(values, rows)),
            Data::Duration(values) => Data::Duration(take(values, rows)),
            Data::Json(values) => Data::Json(values.take(rows)),
            Data::Vector(values) => Data::Vector(values.take(rows)),
        };
        Column {
            data,
            nulls: take(&self.nulls, rows),
        }
    }

    pub fn clear(&mut self) {
        self.truncate(0);
    }

    pub fn truncate(&mut self, rows: usize) {
        for_any_type!(&mut self.data, values => values.truncate(rows));
        self.nulls.truncate(rows);
    }

    #[inline]
    pub fn push(&mut self, value: ValueRef) {
        match value {
            ValueRef::Null => self.push_null(),
            ValueRef::Int(value) => self.push_int(value),
            ValueRef::Real(value) => self.push_real(value),
            ValueRef::Decimal(value) => self.push_decimal(*value),
            ValueRef::Time(value) => self.push_time(value),
            ValueRef::Duration(value) => self.push_duration(value),
            ValueRef::Bytes(value) | ValueRef::Json(value) | ValueRef::Vector(value) => self.push_bytes(value),
        }
    }

    pub fn push_null(&mut self) {
        for_any_type!(&mut self.data, values => values.push(Default::default()));
        self.nulls.push(true);
    }

    typed_push!(push_int, i64, Int);
    typed_push!(push_real, f64, Real);
    typed_push!(push_decimal, Decimal, Decimal);
    typed_push!(push_time, Time, Time);
    typed_push!(push_duration, Duration, Duration);
    typed_push!(push_bytes, &[u8], Bytes | Json | Vector);
}
