//! The messages of TiDB's push-down protocol that describe expressions.

use prost::DecodeError;
use prost::bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};

use crate::expression::literal;
use crate::{Error, Result, SIGNATURES, ValueRef, limits};

/// The wire form of [`crate::FieldType`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FieldType {
    #[prost(int32, tag = "1")]
    pub tp: i32,
    #[prost(uint32, tag = "2")]
    pub flag: u32,
    #[prost(int32, tag = "3")]
    pub flen: i32,
    #[prost(int32, tag = "4")]
    pub decimal: i32,
    #[prost(int32, tag = "5")]
    pub collate: i32,
    #[prost(string, tag = "6")]
    pub charset: String,
    #[prost(string, repeated, tag = "7")]
    pub elems: Vec<String>,
    #[prost(bool, tag = "8")]
    pub array: bool,
}

/// The `val` of a cast.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct CastMetadata {
    #[prost(bool, tag = "1")]
    pub in_union: bool,
}

/// The kinds of [`Expr`]: constants, column references, aggregates and function calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ExprType {
    Null = 0,
    Int64 = 1,
    Uint64 = 2,
    Float32 = 3,
    Float64 = 4,
    String = 5,
    Bytes = 6,
    MysqlBit = 101,
    MysqlDecimal = 102,
    MysqlDuration = 103,
    MysqlEnum = 104,
    MysqlTime = 107,
    MysqlJson = 108,
    VectorFloat32 = 121,
    ColumnRef = 201,
    Count = 3001,
    Sum = 3002,
    Avg = 3003,
    Min = 3004,
    Max = 3005,
    First = 3006,
    AggBitAnd = 3008,
    AggBitOr = 3009,
    AggBitXor = 3010,
    SumInt = 3021,
    ScalarFunc = 10000,
}

/// A node of an expression tree.
///
/// `Message` is not derived because prost stops at 100 levels, which a chain of `OR` or `+` in ordinary SQL exceeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Expr {
    /// An [`ExprType`].
    pub tp: i32,
    /// The encoded constant, the column index, or the metadata of a function.
    pub val: Vec<u8>,
    pub children: Vec<Expr>,
    /// The number of a [`crate::Signature`].
    pub sig: i32,
    pub field_type: Option<FieldType>,
    pub has_distinct: bool,
    pub agg_func_mode: i32,
}

type Decoded = std::result::Result<(), DecodeError>;

impl Expr {
    pub fn column(index: usize, field_type: &crate::FieldType) -> Expr {
        Expr::new(ExprType::ColumnRef, literal::encode_int(index as i64), field_type)
    }

    pub fn constant(value: ValueRef, field_type: &crate::FieldType) -> Expr {
        let (tp, val) = literal::encode(value);
        Expr::new(tp, val, field_type)
    }

    /// Calls the signature with the given name, such as `LTInt`.
    pub fn call(signature: &str, args: Vec<Expr>, field_type: &crate::FieldType) -> Result<Expr> {
        let found = SIGNATURES.iter().find(|candidate| candidate.name == signature);
        let found = found.ok_or_else(|| Error::unsupported(format!("function signature {signature}")))?;
        Ok(Expr {
            sig: found.number,
            children: args,
            ..Expr::new(ExprType::ScalarFunc, Vec::new(), field_type)
        })
    }

    fn new(tp: ExprType, val: Vec<u8>, field_type: &crate::FieldType) -> Expr {
        Expr {
            tp: tp as i32,
            val,
            field_type: Some(field_type.to_pb()),
            ..Expr::default()
        }
    }

    fn merge_child(&mut self, depth: usize, buf: &mut impl Buf, ctx: DecodeContext) -> Decoded {
        if depth >= limits::EXPRESSION_DEPTH {
            #[allow(deprecated, reason = "prost has no other constructor for a custom decoder")]
            return Err(DecodeError::new(crate::expression::too_deep().to_string()));
        }
        let mut child = Expr::default();
        encoding::merge_loop(&mut child, buf, ctx, |child, buf, ctx| match encoding::decode_key(buf)? {
            (3, WireType::LengthDelimited) => child.merge_child(depth + 1, buf, ctx),
            (tag, wire) => prost::Message::merge_field(child, tag, wire, buf, ctx),
        })?;
        self.children.push(child);
        Ok(())
    }
}

impl prost::Message for Expr {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        encoding::int32::encode(1, &self.tp, buf);
        encoding::bytes::encode(2, &self.val, buf);
        encoding::message::encode_repeated(3, &self.children, buf);
        encoding::int32::encode(4, &self.sig, buf);
        encoding::message::encode_repeated(5, self.field_type.as_slice(), buf);
        encoding::bool::encode(7, &self.has_distinct, buf);
        encoding::int32::encode(9, &self.agg_func_mode, buf);
    }

    fn merge_field(&mut self, tag: u32, wire: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Decoded {
        match tag {
            1 => encoding::int32::merge(wire, &mut self.tp, buf, ctx),
            2 => encoding::bytes::merge(wire, &mut self.val, buf, ctx),
            3 => encoding::check_wire_type(WireType::LengthDelimited, wire).and_then(|()| self.merge_child(1, buf, ctx)),
            4 => encoding::int32::merge(wire, &mut self.sig, buf, ctx),
            5 => encoding::message::merge(wire, self.field_type.get_or_insert_default(), buf, ctx),
            7 => encoding::bool::merge(wire, &mut self.has_distinct, buf, ctx),
            9 => encoding::int32::merge(wire, &mut self.agg_func_mode, buf, ctx),
            _ => encoding::skip_field(wire, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        encoding::int32::encoded_len(1, &self.tp)
            + encoding::bytes::encoded_len(2, &self.val)
            + encoding::message::encoded_len_repeated(3, &self.children)
            + encoding::int32::encoded_len(4, &self.sig)
            + encoding::message::encoded_len_repeated(5, self.field_type.as_slice())
            + encoding::bool::encoded_len(7, &self.has_distinct)
            + encoding::int32::encoded_len(9, &self.agg_func_mode)
    }

    fn clear(&mut self) {
        *self = Expr::default();
    }
}
