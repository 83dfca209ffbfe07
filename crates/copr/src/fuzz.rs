//! The fuzz targets of `fuzz/`. Each must return without a panic for any input, and returns `None` if the input gave an error.

use std::convert::Infallible;

use copr_expr::{Context, Expression, FieldType, SIGNATURES, SqlType, TimeZone, ValueRef};
use prost::Message;

use crate::tipb::{Expr, SelectResponse};
use crate::{Job, Kind, Options, Pair, Scan};

/// Separates the parts of an input. Unlike a length, it survives insertions.
const SEPARATOR: u8 = 0xA5;

struct Input<'a>(std::slice::Iter<'a, [&'a [u8]; 2]>);

impl Scan for Input<'_> {
    type Error = Infallible;

    fn read(&mut self, visit: &mut dyn FnMut(Pair<'_>) -> bool) -> Result<bool, Infallible> {
        Ok(self.0.any(|[key, value]| {
            !visit(Pair {
                key,
                value,
                commit_ts: 1,
            })
        }))
    }
}

/// Runs a request over rows or index entries. The parts are the request's type, its payload, and then keys and values in turn.
pub fn request(data: &[u8]) -> Option<()> {
    let parts: Vec<_> = data.split(|byte| *byte == SEPARATOR).collect();
    let [[tp], payload, pairs @ ..] = parts.as_slice() else {
        return None;
    };
    let kind = Kind::from_wire((*tp).into())?;
    let options = Options {
        paging: Default::default(),
        memory_max: 8 << 20,
        seed: 1,
        should_stop: None,
    };
    let (mut job, mut input) = (Job::new(kind, payload, options).ok()?, Input(pairs.as_chunks().0.iter()));
    loop {
        if let Some(output) = job.step(&mut input).ok()? {
            let error = || {
                SelectResponse::decode(output.data.as_slice())
                    .expect("a valid response")
                    .error
            };
            return (kind != Kind::Dag || error().is_none()).then_some(());
        }
    }
}

/// Calls a function, which reaches the parsers of numbers, times, JSON, paths and patterns. The first line is the name of the
/// signature, or two bytes that select one. Each further line is an argument, which is cast from text.
pub fn function(data: &[u8]) -> Option<()> {
    let mut lines = data.split(|byte| *byte == b'\n');
    let signature = match lines.next()? {
        &[a, b] => &SIGNATURES[usize::from(u16::from_le_bytes([a, b])) % SIGNATURES.len()],
        name => SIGNATURES.iter().find(|signature| signature.name.as_bytes() == name)?,
    };
    let field_type = |tp| FieldType {
        flag: FieldType::PARSE_TO_JSON,
        charset: copr_expr::Charset::Utf8mb4,
        collation: copr_expr::Collation::GeneralCi,
        ..FieldType::new(tp)
    };
    let mut args: Vec<_> = lines
        .map(|text| Expr::constant(ValueRef::Bytes(text), &field_type(SqlType::VarChar)))
        .collect();
    for (tp, arg) in signature.arg_types(args.len()).ok()?.into_iter().zip(&mut args) {
        if tp == copr_expr::EvalType::Json {
            *arg = Expr::call("CastStringAsJson", vec![arg.clone()], &field_type(SqlType::Json)).ok()?;
        }
    }
    let call = Expr::call(signature.name, args, &field_type(signature.result.sql_type())).ok()?;
    let mut ctx = Context::new(Context::TRUNCATION_WARNS, TimeZone::from_request("Europe/Berlin", 0).ok()?);
    Expression::build(&call, &[], &ctx)
        .ok()?
        .eval(&mut ctx, &[], &[0])
        .ok()
        .map(drop)
}
