//! SQL types, and the smaller set of types in which their values are computed.

use std::sync::Arc;

use crate::{Charset, Collation, Error, Result, TimeKind, tipb};

/// A column type, numbered as in the MySQL protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum SqlType {
    Unspecified = 0,
    Tiny = 1,
    Short = 2,
    Long = 3,
    Float = 4,
    Double = 5,
    Null = 6,
    Timestamp = 7,
    LongLong = 8,
    Int24 = 9,
    Date = 10,
    Duration = 11,
    DateTime = 12,
    Year = 13,
    VarChar = 15,
    Bit = 16,
    Vector = 225,
    Json = 245,
    Decimal = 246,
    Enum = 247,
    Set = 248,
    TinyBlob = 249,
    MediumBlob = 250,
    LongBlob = 251,
    Blob = 252,
    VarString = 253,
    String = 254,
    Geometry = 255,
}

/// The representation of a value in memory. `ENUM`, `SET` and `BIT` values are unsigned integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvalType {
    Int,
    Real,
    Decimal,
    Bytes,
    Time,
    Duration,
    Json,
    Vector,
}

impl EvalType {
    /// Returns the widest SQL type with this representation.
    pub fn sql_type(self) -> SqlType {
        match self {
            EvalType::Int => SqlType::LongLong,
            EvalType::Real => SqlType::Double,
            EvalType::Decimal => SqlType::Decimal,
            EvalType::Bytes => SqlType::VarString,
            EvalType::Time => SqlType::DateTime,
            EvalType::Duration => SqlType::Duration,
            EvalType::Json => SqlType::Json,
            EvalType::Vector => SqlType::Vector,
        }
    }
}

/// The type of a column or an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldType {
    pub tp: SqlType,
    pub flag: u32,
    /// The length or precision. Negative if unspecified.
    pub flen: i32,
    /// The number of fractional digits. Negative if unspecified.
    pub decimal: i32,
    /// For a function that compares strings, this is the collation of the comparison.
    pub collation: Collation,
    pub charset: Charset,
    /// The members of an `ENUM` or a `SET`. They are shared, because a plan can refer to one column many times.
    pub elems: Arc<[String]>,
}

impl FieldType {
    pub const NOT_NULL: u32 = 1;
    pub const PRIMARY_KEY: u32 = 1 << 1;
    pub const UNSIGNED: u32 = 1 << 5;
    /// A cast to JSON parses its string argument instead of quoting it.
    pub const PARSE_TO_JSON: u32 = 1 << 18;
    /// An integer becomes `true` or `false` in JSON.
    pub const BOOLEAN: u32 = 1 << 19;

    pub fn new(tp: SqlType) -> FieldType {
        FieldType {
            tp,
            flag: 0,
            flen: -1,
            decimal: -1,
            collation: Collation::Binary,
            charset: Charset::Binary,
            elems: Arc::default(),
        }
    }

    pub fn from_pb(pb: &tipb::FieldType) -> Result<FieldType> {
        let collation = Collation::from_id(pb.collate)?;
        Ok(FieldType {
            tp: SqlType::try_from(pb.tp).map_err(|_| Error::unsupported(format!("column type {}", pb.tp)))?,
            flag: pb.flag,
            flen: pb.flen,
            decimal: pb.decimal,
            collation,
            charset: Charset::from_name(&pb.charset).unwrap_or(collation.charset()),
            elems: pb.elems.as_slice().into(),
        })
    }

    pub fn to_pb(&self) -> tipb::FieldType {
        tipb::FieldType {
            tp: self.tp as i32,
            flag: self.flag,
            flen: self.flen,
            decimal: self.decimal,
            collate: -(self.collation as i32),
            charset: self.charset.name().to_owned(),
            elems: self.elems.to_vec(),
            array: false,
        }
    }

    #[inline]
    pub fn eval_type(&self) -> EvalType {
        use SqlType::*;
        match self.tp {
            Tiny | Short | Int24 | Long | LongLong | Year | Bit | Enum | Set => EvalType::Int,
            Float | Double => EvalType::Real,
            Decimal => EvalType::Decimal,
            Timestamp | Date | DateTime => EvalType::Time,
            Duration => EvalType::Duration,
            Json => EvalType::Json,
            Vector => EvalType::Vector,
            Unspecified | Null | VarChar | VarString | String | TinyBlob | MediumBlob | LongBlob | Blob | Geometry => {
                EvalType::Bytes
            }
        }
    }

    #[inline]
    pub fn is_unsigned(&self) -> bool {
        self.flag & Self::UNSIGNED != 0 || matches!(self.tp, SqlType::Bit | SqlType::Enum | SqlType::Set)
    }

    pub fn is_not_null(&self) -> bool {
        self.flag & Self::NOT_NULL != 0
    }

    /// Returns the fractional seconds precision, from 0 to 6.
    #[inline]
    pub fn fsp(&self) -> u8 {
        self.decimal.clamp(0, 6) as u8
    }

    #[inline]
    pub fn time_kind(&self) -> TimeKind {
        match self.tp {
            SqlType::Date => TimeKind::Date,
            SqlType::Timestamp => TimeKind::Timestamp,
            _ => TimeKind::DateTime,
        }
    }

    /// Returns the number that the bits of an integer of this type represent.
    #[inline]
    pub(crate) fn widen(&self, bits: i64) -> i128 {
        if self.is_unsigned() {
            (bits as u64).into()
        } else {
            bits.into()
        }
    }

    /// Returns the bits of an integer of this type, or `None` if the number is out of range.
    #[inline]
    pub fn narrow(&self, number: i128) -> Option<i64> {
        (self.widen(number as i64) == number).then_some(number as i64)
    }

    pub fn integer_name(&self) -> &'static str {
        if self.is_unsigned() { "BIGINT UNSIGNED" } else { "BIGINT" }
    }

    /// Appends the text of an `ENUM` or `SET` value. The value 0 is the empty string.
    pub fn write_member_names(&self, value: u64, out: &mut Vec<u8>) -> Result<()> {
        let name = |index: u64| {
            let missing = || {
                Error::malformed(format!(
                    "{:?} value {value}: the type has {} members",
                    self.tp,
                    self.elems.len()
                ))
            };
            self.elems.get(index as usize).map(String::as_bytes).ok_or_else(missing)
        };
        if self.tp == SqlType::Set {
            for (written, bit) in (0..64).filter(|bit| value >> bit & 1 == 1).enumerate() {
                out.extend((written > 0).then_some(b','));
                out.extend_from_slice(name(bit)?);
            }
        } else if value > 0 {
            out.extend_from_slice(name(value - 1)?);
        }
        Ok(())
    }
}
