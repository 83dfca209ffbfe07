//! Tests through the public API, in one binary to save link time.

mod evaluation;
mod expected;
mod limits;
mod properties;

use copr_expr::tipb::Expr;
use copr_expr::*;

/// Returns the context of a `SELECT`, where lossy conversions only warn.
fn select_context(zone: &str) -> Context {
    let flags = Context::TRUNCATION_WARNS | Context::IGNORE_ZERO_IN_DATE | Context::DIVISION_BY_ZERO_WARNS;
    Context::new(flags, TimeZone::from_request(zone, 0).unwrap())
}

fn field_type(eval_type: EvalType) -> FieldType {
    let base = FieldType::new(eval_type.sql_type());
    FieldType {
        flag: FieldType::PARSE_TO_JSON,
        collation: Collation::Utf8Bin,
        charset: Charset::Utf8mb4,
        ..base
    }
}

fn call(name: &str, args: impl Into<Vec<Expr>>) -> Expr {
    let signature = SIGNATURES.iter().find(|signature| signature.name == name).expect(name);
    Expr::call(name, args.into(), &field_type(signature.result)).unwrap()
}

fn int(value: i64) -> Expr {
    Expr::constant(ValueRef::Int(value), &field_type(EvalType::Int))
}

fn string(value: impl AsRef<[u8]>) -> Expr {
    Expr::constant(ValueRef::Bytes(value.as_ref()), &field_type(EvalType::Bytes))
}

/// Evaluates an expression without columns.
fn eval(ctx: &mut Context, pb: &Expr) -> Result<Value> {
    Ok(Expression::build(pb, &[], ctx)?.eval(ctx, &[], &[0])?.get(0).to_value())
}
