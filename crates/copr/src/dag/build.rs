//! Builds a [`Plan`] from its wire form. Everything unknown is rejected here, before a row is read.

use copr_expr::{Context, Expression, FieldType, TimeZone};

use super::filter::{Projection, Selection};
use super::group::Aggregation;
use super::limit::Limit;
use super::response::Response;
use super::top_n::TopN;
use super::{Operator, Plan, Summary};
use crate::codec::Decoder;
use crate::scan::Access;
use crate::tipb::{self, EncodeType, ExecType};
use crate::{Error, Options, Result};

const EXECUTORS_MAX: usize = 64;
/// Expressions in one list of an executor, and columns in a response.
const LIST_MAX: usize = 8192;
/// MySQL's bounds on `max_error_count` and `div_precision_increment`.
const WARNINGS_MAX: u64 = 65_535;
const DIV_PRECISION_MAX: u32 = 30;

/// What building the expressions of one executor requires.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    pub schema: &'a [FieldType],
    pub ctx: &'a Context,
    pub memory_max: usize,
}

impl Input<'_> {
    pub fn expressions(self, list: &[tipb::Expr]) -> Result<Vec<Expression>> {
        check_list(list.len())?;
        list.iter().map(|pb| Expression::build(pb, self.schema, self.ctx)).collect()
    }

    pub fn items(self, list: &[tipb::ByItem]) -> Result<Vec<Expression>> {
        check_list(list.len())?;
        let build = |item: &tipb::ByItem| Expression::build(required(&item.expr)?, self.schema, self.ctx);
        list.iter().map(build).collect()
    }
}

impl Plan {
    pub fn new(request: &tipb::DagRequest, options: Options) -> Result<Plan> {
        let memory_max = options.memory_max;
        let ctx = context(request, options)?;
        let (executors, offsets, is_intermediate) = local_part(request)?;
        let (scan, executors) = executors
            .split_first()
            .ok_or_else(|| Error::malformed("plan: it has no executors"))?;
        let (decoder, reverse) = match exec_type(scan)? {
            ExecType::TableScan => {
                let scan = required(&scan.tbl_scan)?;
                (
                    Decoder::table(&scan.columns, &scan.primary_column_ids, ctx.zone.clone(), memory_max)?,
                    scan.desc,
                )
            }
            ExecType::IndexScan => {
                let scan = required(&scan.idx_scan)?;
                (Decoder::index(&scan.columns, ctx.zone.clone(), memory_max)?, scan.desc)
            }
            other => {
                return Err(Error::malformed(format_args!(
                    "plan: it starts with {other:?} instead of a scan"
                )));
            }
        };

        let mut schema = decoder.schema().to_vec();
        let mut operators = Vec::new();
        for executor in executors {
            let input = Input {
                schema: &schema,
                ctx: &ctx,
                memory_max,
            };
            let (operator, new_schema) = operator(executor, input)?;
            operators.push(operator);
            schema = new_schema.unwrap_or(schema);
        }
        check_list(offsets.len())?;
        let response = Response::new(offsets, schema, encode_type(request), is_intermediate, memory_max)?;

        let mut used = response.columns().to_vec();
        for operator in operators.iter_mut().rev() {
            used = operator.prune(distinct(used));
        }
        let used = distinct(used);
        let access = Access {
            reverse,
            key_only: !used.iter().any(|&column| decoder.reads_value(column)),
            commit_ts: used.iter().any(|&column| decoder.reads_commit_ts(column)),
        };
        let (early_columns, late_columns) = match executors.first() {
            Some(first) if first.tp == ExecType::Selection as i32 => {
                let filtered = distinct(operators[0].prune(Vec::new()));
                used.iter()
                    .copied()
                    .partition(|column| filtered.binary_search(column).is_ok())
            }
            _ => (used, Vec::new()),
        };
        Ok(Plan {
            ctx,
            decoder,
            access,
            early_columns,
            late_columns,
            summaries: vec![Summary::default(); operators.len() + 1],
            operators,
            reported_summaries: if request.collect_execution_summaries {
                request.executors.len()
            } else {
                0
            },
            response,
        })
    }
}

pub fn check_list(len: usize) -> Result<()> {
    if len <= LIST_MAX {
        Ok(())
    } else {
        Err(Error::limit("a list in a plan", LIST_MAX, "items"))
    }
}

/// Returns the executors that run here, their output columns, and whether the output is intermediate.
///
/// An `IndexLookUp` may return any index row to TiDB instead of looking up its table row. This store returns all of them, so
/// only the index side runs.
fn local_part(request: &tipb::DagRequest) -> Result<(&[tipb::Executor], &[u32], bool)> {
    let executors = request.executors.as_slice();
    if executors.len() > EXECUTORS_MAX {
        return Err(Error::limit("a plan", EXECUTORS_MAX, "executors"));
    }
    let types = executors.iter().map(exec_type).collect::<Result<Vec<_>>>()?;
    let position = |tp: ExecType| types.iter().position(|&other| other == tp);
    match (
        position(ExecType::IndexLookUp),
        position(ExecType::TableScan),
        request.intermediate_output_channels.as_slice(),
    ) {
        (None, _, []) => Ok((executors, &request.output_offsets, false)),
        (Some(lookup), Some(table_side), [channel]) if table_side < lookup && channel.executor_idx as usize == lookup => {
            Ok((&executors[..table_side], &channel.output_offsets, true))
        }
        _ => Err(Error::malformed(
            "plan: an IndexLookUp requires a table scan and one intermediate output channel",
        )),
    }
}

/// An operator, and its output schema if that differs from its input.
type Built = (Box<dyn Operator>, Option<Vec<FieldType>>);

fn operator(executor: &tipb::Executor, input: Input) -> Result<Built> {
    Ok(match exec_type(executor)? {
        ExecType::Selection => (Box::new(Selection::new(required(&executor.selection)?, input)?), None),
        ExecType::Limit => (Box::new(Limit::new(required(&executor.limit)?, input)?), None),
        ExecType::TopN => (Box::new(TopN::new(required(&executor.top_n)?, input)?), None),
        ExecType::Projection => {
            let projection = Projection::new(required(&executor.projection)?, input)?;
            let schema = projection.schema();
            (Box::new(projection), Some(schema))
        }
        tp @ (ExecType::Aggregation | ExecType::StreamAgg) => {
            let aggregation = Aggregation::new(required(&executor.aggregation)?, tp == ExecType::StreamAgg, input)?;
            let schema = aggregation.schema();
            (Box::new(aggregation), Some(schema))
        }
        tp @ (ExecType::TableScan | ExecType::IndexScan | ExecType::IndexLookUp) => {
            return Err(Error::malformed(format_args!("plan: {tp:?} follows another executor")));
        }
    })
}

fn context(request: &tipb::DagRequest, options: Options) -> Result<Context> {
    let zone = TimeZone::from_request(&request.time_zone_name, request.time_zone_offset)?;
    let mut ctx = Context::new(request.flags, zone);
    ctx.memory_max = options.memory_max;
    ctx.should_stop = options.should_stop;
    if let Some(increment) = request.div_precision_increment {
        ctx.div_precision_increment = increment.min(DIV_PRECISION_MAX) as u8;
    }
    if let Some(count) = request.max_warning_count {
        ctx.max_warnings = count.min(WARNINGS_MAX) as usize;
    }
    if let Some(bytes @ 1..) = request.max_allowed_packet {
        ctx.max_allowed_packet = bytes as usize;
    }
    Ok(ctx)
}

/// The response names its encoding, so datums can replace an encoding that is not implemented.
fn encode_type(request: &tipb::DagRequest) -> EncodeType {
    let is_little_endian = request.chunk_memory_layout.as_ref().is_none_or(|layout| layout.endian == 0);
    if request.encode_type == EncodeType::Chunk as i32 && is_little_endian {
        EncodeType::Chunk
    } else {
        EncodeType::Datum
    }
}

fn exec_type(executor: &tipb::Executor) -> Result<ExecType> {
    ExecType::try_from(executor.tp).map_err(|_| Error::unsupported(format!("executor type {}", executor.tp)))
}

fn required<T>(field: &Option<T>) -> Result<&T> {
    field
        .as_ref()
        .ok_or_else(|| Error::malformed("plan: an executor lacks its parameters"))
}

fn distinct(mut columns: Vec<usize>) -> Vec<usize> {
    columns.sort_unstable();
    columns.dedup();
    columns
}
