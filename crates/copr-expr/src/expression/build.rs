//! Builds an [`Expression`] from its wire form. Everything unknown is rejected here, before a row is read.

use std::cell::OnceCell;

use prost::Message;

use super::{Expression, Node, literal};
use crate::function::{Kernel, string};
use crate::tipb::{self, ExprType};
use crate::{Charset, Collation, Column, Context, Error, EvalType, FieldType, Result, Signature, SqlType, Value, limits};

pub fn too_deep() -> Error {
    Error::limit("the nesting of an expression", limits::EXPRESSION_DEPTH, "levels")
}

impl Expression {
    /// Builds an expression whose column references index `schema`.
    pub fn build(pb: &tipb::Expr, schema: &[FieldType], ctx: &Context) -> Result<Expression> {
        Builder { schema, ctx }.build(pb, None, 1)
    }

    /// Builds an expression, and adds an implicit cast if its type is not `target`.
    pub fn build_as(pb: &tipb::Expr, schema: &[FieldType], ctx: &Context, target: EvalType) -> Result<Expression> {
        Builder { schema, ctx }.build(pb, Some(target), 1)
    }

    fn new(node: Node, field_type: FieldType) -> Expression {
        Expression {
            node,
            field_type,
            prepared: OnceCell::new(),
        }
    }

    fn cast_to(self, target: EvalType) -> Result<Expression> {
        let source = self.field_type.eval_type();
        if source == target {
            return Ok(self);
        }
        let kernel = Signature::cast(source, target)?.kernel;
        let field_type = FieldType {
            flen: -1,
            decimal: 6,
            ..with_eval_type(self.field_type.clone(), target)
        };
        Ok(Expression::new(
            Node::Call {
                kernel,
                args: vec![self],
                in_union: false,
            },
            field_type,
        ))
    }
}

struct Builder<'a> {
    schema: &'a [FieldType],
    ctx: &'a Context,
}

impl Builder<'_> {
    fn build(&self, pb: &tipb::Expr, target: Option<EvalType>, depth: usize) -> Result<Expression> {
        if depth > limits::EXPRESSION_DEPTH {
            return Err(too_deep());
        }
        let mut args = Vec::new();
        if pb.tp == ExprType::ScalarFunc as i32 {
            for (child, tp) in pb
                .children
                .iter()
                .zip(Signature::by_number(pb.sig)?.arg_types(pb.children.len())?)
            {
                args.push(self.build(child, Some(tp), depth + 1)?);
            }
        }
        self.node(pb, args, target)
    }

    /// Not inlined, so that the frames of the recursion stay small.
    #[inline(never)]
    fn node(&self, pb: &tipb::Expr, args: Vec<Expression>, target: Option<EvalType>) -> Result<Expression> {
        let declared = pb
            .field_type
            .as_ref()
            .map_or(Ok(FieldType::new(SqlType::Unspecified)), FieldType::from_pb)?;
        let expression = match ExprType::try_from(pb.tp) {
            Ok(ExprType::ScalarFunc) => call(pb, args, declared)?,
            Ok(ExprType::ColumnRef) => self.column(literal::decode_int(&pb.val)?, declared)?,
            Ok(tp) => self.constant(tp, &pb.val, declared, target)?,
            Err(_) => return Err(Error::unsupported(format!("expression type {}", pb.tp))),
        };
        let target = target.unwrap_or(expression.field_type.eval_type());
        expression.cast_to(target)
    }

    fn column(&self, index: i64, declared: FieldType) -> Result<Expression> {
        let missing = || {
            Error::malformed(format!(
                "column reference {index}: the input has {} columns",
                self.schema.len()
            ))
        };
        let stored = self.schema.get(index as usize).ok_or_else(missing)?;
        // A reference can override the collation and the flags of its column.
        let is_compatible = declared.tp == stored.tp && declared.elems.len() >= stored.elems.len();
        Ok(Expression::new(
            Node::Column(index as usize),
            if is_compatible { declared } else { stored.clone() },
        ))
    }

    fn constant(&self, tp: ExprType, bytes: &[u8], mut declared: FieldType, target: Option<EvalType>) -> Result<Expression> {
        let target = target.unwrap_or(declared.eval_type());
        // A literal such as 0x41 arrives as a string, and is a number where a number is required.
        let is_binary_literal = tp == ExprType::MysqlBit || (tp == ExprType::String && declared.charset == Charset::Binary);
        let value = if is_binary_literal && matches!(target, EvalType::Int | EvalType::Real | EvalType::Decimal) {
            declared.flag |= FieldType::UNSIGNED;
            Value::Int(literal::decode_bits(bytes))
        } else {
            literal::decode(self.ctx, tp, bytes, &declared)?
        };
        let eval_type = value.as_ref().eval_type().unwrap_or(target);
        let mut column = Column::new(eval_type);
        column.push(value.as_ref());
        Ok(Expression::new(
            Node::Constant(Box::new(column)),
            with_eval_type(declared, eval_type),
        ))
    }
}

fn call(pb: &tipb::Expr, mut args: Vec<Expression>, declared: FieldType) -> Result<Expression> {
    let signature = Signature::by_number(pb.sig)?;
    let in_union = tipb::CastMetadata::decode(pb.val.as_slice())
        .map_err(|_| Error::malformed("function metadata"))?
        .in_union;
    let mut field_type = with_eval_type(declared, signature.result);
    // A cast to a binary string arrives with the collation of the connection.
    if signature.result == EvalType::Bytes && field_type.charset == Charset::Binary {
        field_type.collation = Collation::Binary;
    }
    // TiDB splits `CAST(bytes AS CHAR)` into two calls, and does not send the flag that makes the inner one lenient.
    if signature.name == "CastStringAsString"
        && let Node::Call { kernel, .. } = &mut args[0].node
        && Signature::by_number(pb.children[0].sig).is_ok_and(|inner| inner.name == "FromBinary")
        && pb.children[0].tp == pb.tp
    {
        *kernel = Kernel::Strict(string::from_binary_or_null);
    }
    Ok(Expression::new(
        Node::Call {
            kernel: signature.kernel,
            args,
            in_union,
        },
        field_type,
    ))
}

/// Corrects a declared type that has another representation than its values, such as the type of `NULL`.
fn with_eval_type(declared: FieldType, eval_type: EvalType) -> FieldType {
    if declared.eval_type() == eval_type {
        declared
    } else {
        FieldType {
            tp: eval_type.sql_type(),
            ..declared
        }
    }
}
