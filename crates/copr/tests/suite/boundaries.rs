//! Every function signature and aggregate returns a result or an error for boundary values, and never panics.
//!
//! A function can also return a value that breaks the next one. Arguments are therefore often calls themselves, and each result
//! goes on to casts, aggregates, a sort and both response encodings.
//!
//! A round calls each signature once, and depends only on its seed. `FERRITE_COPR_SEED` sets the first seed.
//! `FERRITE_COPR_SECONDS` adds rounds until that time has passed.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use base::MonoTime;
use copr::tipb::{ByItem, DagRequest, ExecType, Executor, Expr, SelectResponse};
use copr::{Kind, Paging};
use copr_expr::tipb::{self, ExprType};
use copr_expr::{Context, EvalType, FieldType, SIGNATURES, Signature, SqlType, Value, ValueRef};
use prost::Message;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::boundary_values::{self, PATHS, PATTERNS, UNITS};
use crate::fixture::*;

const ROUNDS_MIN: u64 = 50;
const ROWS: i64 = 2;
const ARGUMENTS_MAX: usize = 6;
const TYPES: [EvalType; 8] = {
    use EvalType::*;
    [Int, Real, Decimal, Bytes, Time, Duration, Json, Vector]
};
const AGGREGATES: [ExprType; 10] = {
    use ExprType::*;
    [Count, Sum, SumInt, Avg, Min, Max, First, AggBitAnd, AggBitOr, AggBitXor]
};
const COLLATIONS: [i32; 11] = [46, -63, -46, -309, -45, -224, -255, -87, -28, -249, -248];
const ZONES: [&str; 4] = ["UTC", "Europe/Berlin", "Pacific/Kiritimati", "Pacific/Pago_Pago"];

/// What the generator chooses from for one [`EvalType`].
struct Choices {
    values: Vec<Value>,
    sql_types: Vec<SqlType>,
    producers: Vec<&'static Signature>,
}

struct Generator<'a> {
    rng: SmallRng,
    choices: &'a [Choices; 8],
    /// The columns that the expression under construction reads. Each is computed from the handle of the row.
    columns: Vec<Expr>,
}

#[test]
fn boundary_values_never_panic() {
    let variable = |name| std::env::var(name).map_or(0, |text| text.parse::<u64>().expect(name));
    let first_seed = variable("FERRITE_COPR_SEED");
    let deadline = MonoTime::now() + std::time::Duration::from_secs(variable("FERRITE_COPR_SECONDS"));
    let (choices, rows) = (TYPES.map(Choices::new), orders(ROWS));
    let mut never_succeeded: Vec<_> = SIGNATURES.iter().map(|signature| signature.name.to_owned()).collect();
    never_succeeded.extend(AGGREGATES.map(|function| format!("{function:?}")));
    let mut seed = first_seed;
    while seed < first_seed + ROUNDS_MIN || MonoTime::now() < deadline {
        let mut generator = Generator {
            rng: SmallRng::seed_from_u64(seed),
            choices: &choices,
            columns: Vec::new(),
        };
        for signature in SIGNATURES {
            let succeeded = catch_unwind(AssertUnwindSafe(|| generator.run(signature, &rows))).unwrap_or_else(|panic| {
                eprintln!("{} panicked; replay with FERRITE_COPR_SEED={seed}", signature.name);
                resume_unwind(panic)
            });
            never_succeeded.retain(|name| !succeeded.contains(name));
        }
        seed += 1;
    }
    println!("seeds {first_seed} to {} passed", seed - 1);
    assert_eq!(never_succeeded, [""; 0], "these returned only errors");
}

impl Choices {
    fn new(eval_type: EvalType) -> Choices {
        let sql_types = (0..256).flat_map(SqlType::try_from);
        Choices {
            values: boundary_values::of(eval_type),
            sql_types: sql_types.filter(|&tp| FieldType::new(tp).eval_type() == eval_type).collect(),
            producers: SIGNATURES.iter().filter(|signature| signature.result == eval_type).collect(),
        }
    }
}

impl Generator<'_> {
    /// Calls `signature` and passes the result on. Returns the names of the functions that succeeded.
    fn run(&mut self, signature: &Signature, rows: &Pairs) -> Vec<String> {
        self.columns = vec![int(0)];
        let depth = self.rng.random_range(0..3);
        let expression = self.call(signature, depth);
        let columns = projection(std::mem::take(&mut self.columns));
        let source = vec![table_scan(vec![handle()]), columns, projection(vec![expression])];
        let request = self.request(source);
        let succeeds = |next: Option<Executor>, encode_type: bool| {
            let mut request = request.clone();
            request.executors.extend(next);
            request.encode_type = encode_type.into();
            execute(Kind::Dag, &request.encode_to_vec(), rows, Paging::default())
                .is_ok_and(|output| SelectResponse::decode(&output.data[..]).expect("a response").error.is_none())
        };
        if !succeeds(None, true) {
            return Vec::new();
        }
        let mut succeeded = vec![signature.name.to_owned()];

        let order = ByItem {
            expr: Some(self.cast(col(0), signature.result, EvalType::Json)),
            desc: false,
        };
        succeeds(Some(top_n(vec![by(0, true), order], 1, vec![])), false);

        let target = self.pick(&TYPES);
        let converted = self.cast(col(0), signature.result, target);
        let text = self.cast(converted, target, EvalType::Bytes);
        succeeds(Some(projection(vec![text])), true);

        let function = self.pick(&AGGREGATES);
        let call = aggregate(function, col(0), self.pick(&[SqlType::Decimal, SqlType::Double]));
        let keys = vec![col(0); self.rng.random_range(0..2)];
        let grouped = aggregation(self.pick(&[ExecType::Aggregation, ExecType::StreamAgg]), vec![call], keys);
        if succeeds(Some(grouped), self.rng.random()) {
            succeeded.push(format!("{function:?}"));
        }
        succeeded
    }

    fn request(&mut self, executors: Vec<Executor>) -> DagRequest {
        let select = Context::TRUNCATION_WARNS | Context::IGNORE_ZERO_IN_DATE | Context::DIVISION_BY_ZERO_WARNS;
        DagRequest {
            flags: if self.rng.random_ratio(1, 4) {
                self.rng.random()
            } else {
                select
            },
            time_zone_name: self.pick(&ZONES).into(),
            div_precision_increment: Some(self.pick(&[0, 4, 4, 30])),
            max_allowed_packet: Some(1 << 12),
            ..plan(executors, 1)
        }
    }

    fn call(&mut self, signature: &Signature, depth: u32) -> Expr {
        let arities: Vec<_> = (0..=ARGUMENTS_MAX).flat_map(|count| signature.arg_types(count)).collect();
        let mut args = Vec::new();
        for (index, eval_type) in self.pick(&arities).into_iter().enumerate() {
            let producers = &self.choices[eval_type as usize].producers;
            args.push(match syntax_of(signature.name, index) {
                Some(list) if eval_type == EvalType::Bytes && self.rng.random_ratio(7, 8) => {
                    self.leaf(eval_type, &list.split(';').map(Value::from).collect::<Vec<_>>())
                }
                _ if depth > 0 && self.rng.random() => {
                    let producer = self.pick(producers);
                    self.call(producer, depth - 1)
                }
                _ => self.leaf(eval_type, &self.choices[eval_type as usize].values),
            });
        }
        Expr::call(signature.name, args, &self.field_type(signature.result)).expect("a known signature")
    }

    /// Returns `argument` itself if there is no such cast.
    fn cast(&mut self, argument: Expr, source: EvalType, target: EvalType) -> Expr {
        let is_cast = |cast: &&&Signature| cast.name.starts_with("Cast") && cast.arg_types(1) == Ok(vec![source]);
        match self.choices[target as usize].producers.iter().find(is_cast) {
            Some(cast) => Expr::call(cast.name, vec![argument], &self.field_type(target)).expect("a known signature"),
            None => argument,
        }
    }

    /// Returns a constant, or a column with a value for each row. Functions prepare constants only once.
    fn leaf(&mut self, eval_type: EvalType, values: &[Value]) -> Expr {
        let field_type = self.field_type(eval_type);
        let [first, second] = [(); 2].map(|()| {
            // The lists end with their most extreme value.
            let value = match self.rng.random_range(0..16) {
                0 => None,
                1..4 => values.last(),
                _ => values.choose(&mut self.rng),
            };
            Expr::constant(value.map_or(ValueRef::Null, Value::as_ref), &field_type)
        });
        let name = match eval_type {
            EvalType::Vector => return first,
            _ if self.rng.random() => return first,
            EvalType::Bytes => "IfString".to_owned(),
            _ => format!("If{eval_type:?}"),
        };
        let column = Expr::call(&name, vec![col(0), first, second], &field_type);
        self.columns.push(column.expect("a known signature"));
        Expr::column(self.columns.len() - 1, &field_type)
    }

    fn field_type(&mut self, eval_type: EvalType) -> FieldType {
        let any_type = self.pick(&self.choices[eval_type as usize].sql_types);
        let flags = [FieldType::UNSIGNED, FieldType::PARSE_TO_JSON, FieldType::BOOLEAN];
        let (flen, decimal) = match eval_type {
            EvalType::Time | EvalType::Duration => (-1, self.pick(&[-1, 0, 0, 3, 6, 6])),
            _ if self.rng.random() => (-1, -1),
            _ => self.pick(&[
                (0, 0),
                (1, 0),
                (1, 1),
                (2, -1),
                (10, 2),
                (64, 0),
                (65, 30),
                (81, 81),
                (i32::MAX, 31),
            ]),
        };
        let pb = tipb::FieldType {
            tp: self.pick(&[eval_type.sql_type(), any_type]) as i32,
            flag: flags.into_iter().filter(|_| self.rng.random_ratio(1, 3)).sum(),
            flen,
            decimal,
            collate: self.pick(&COLLATIONS),
            elems: vec!["a".into(), String::new()],
            ..Default::default()
        };
        FieldType::from_pb(&pb).expect("a known type")
    }

    fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        options.choose(&mut self.rng).expect("there are options").clone()
    }
}

/// Returns well-formed texts for an argument that has a syntax of its own, so that calls get past its parser.
fn syntax_of(signature: &str, index: usize) -> Option<&'static str> {
    match index {
        0 if signature == "TimestampDiff" => Some(UNITS),
        2 if signature.contains("Date") => Some(UNITS),
        1.. if signature.starts_with("Json") => Some(PATHS),
        1.. if signature.starts_with("Regexp") || signature == "LikeSig" => Some(PATTERNS),
        _ => None,
    }
}
