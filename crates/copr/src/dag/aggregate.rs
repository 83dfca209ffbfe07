//! Aggregate functions. Each keeps one state per group in a vector, and updates the states from a column of arguments.

use std::cmp::Ordering;

use copr_expr::tipb::ExprType;
use copr_expr::{Column, Data, Decimal, EvalType, Expression, FieldType, SqlType, Value, ValueRef};

use super::build::Input;
use crate::{Error, Result, tipb};

/// The modes in which the arguments are input rows, and not partial results.
const COMPLETE_MODE: i32 = 0;
const PARTIAL_MODE: i32 = 2;

pub struct Aggregate {
    pub argument: Expression,
    pub accumulator: Accumulator,
}

impl Aggregate {
    /// Returns one aggregate for each output column. `AVG` has two: a count and a sum.
    pub fn build(pb: &tipb::Expr, input: Input) -> Result<Vec<Aggregate>> {
        let unknown = || Error::unsupported(format!("aggregate function {}", pb.tp));
        let function = ExprType::try_from(pb.tp).map_err(|_| unknown())?;
        if pb.has_distinct || !matches!(pb.agg_func_mode, COMPLETE_MODE | PARTIAL_MODE) {
            return Err(Error::unsupported(format!(
                "{function:?} with DISTINCT or over partial results"
            )));
        }
        let [child] = pb.children.as_slice() else {
            return Err(Error::unsupported(format!(
                "{function:?} with {} arguments",
                pb.children.len()
            )));
        };
        let plain = || Expression::build(child, input.schema, input.ctx);
        let cast = |target| Expression::build_as(child, input.schema, input.ctx, target);
        let new = |argument: Expression, states: States, result_type: FieldType| Aggregate {
            argument,
            accumulator: Accumulator::new(states, result_type),
        };
        let integer = |is_unsigned: bool| FieldType {
            flag: if is_unsigned { FieldType::UNSIGNED } else { 0 },
            ..FieldType::new(SqlType::LongLong)
        };
        let count = || Ok(new(plain()?, States::Count(Vec::new()), integer(false)));
        let sum_int = |argument: Expression, result_type: FieldType| {
            let is_unsigned = argument.field_type().is_unsigned();
            new(argument, States::SumInt(Vec::new(), is_unsigned), result_type)
        };
        // TiDB sums integers and decimals as decimals, and everything else as doubles.
        let sum = || -> Result<Aggregate> {
            if pb
                .field_type
                .as_ref()
                .is_none_or(|declared| declared.tp != SqlType::Decimal as i32)
            {
                return Ok(new(
                    cast(EvalType::Real)?,
                    States::SumReal(Vec::new()),
                    FieldType::new(SqlType::Double),
                ));
            }
            let (argument, decimal) = (plain()?, FieldType::new(SqlType::Decimal));
            Ok(match argument.field_type().eval_type() {
                EvalType::Int => sum_int(argument, decimal),
                _ => new(cast(EvalType::Decimal)?, States::SumDecimal(Vec::new()), decimal),
            })
        };
        let bits = |identity: i64, combine: fn(i64, i64) -> i64| -> Result<Aggregate> {
            Ok(new(
                cast(EvalType::Int)?,
                States::Bits(Vec::new(), identity, combine),
                integer(true),
            ))
        };
        let pick = |preferred: Option<Ordering>| -> Result<Aggregate> {
            let argument = plain()?;
            let result_type = argument.field_type().clone();
            Ok(new(argument, States::Pick(Vec::new(), preferred), result_type))
        };
        let aggregate: Result<Aggregate> = match function {
            ExprType::Avg => return Ok(vec![count()?, sum()?]),
            ExprType::Count => count(),
            ExprType::Sum => sum(),
            ExprType::SumInt => cast(EvalType::Int).map(|argument| {
                let result_type = integer(argument.field_type().is_unsigned());
                sum_int(argument, result_type)
            }),
            ExprType::Min => pick(Some(Ordering::Less)),
            ExprType::Max => pick(Some(Ordering::Greater)),
            ExprType::First => pick(None),
            ExprType::AggBitAnd => bits(-1, |a, b| a & b),
            ExprType::AggBitOr => bits(0, |a, b| a | b),
            ExprType::AggBitXor => bits(0, |a, b| a ^ b),
            _ => Err(unknown()),
        };
        Ok(vec![aggregate?])
    }
}

/// One state for each group. `None` means that the group has had no value yet.
enum States {
    Count(Vec<i64>),
    /// With the signedness of the argument. The sum cannot overflow in fewer than 2^63 rows.
    SumInt(Vec<Option<i128>>, bool),
    SumDecimal(Vec<Option<Decimal>>),
    SumReal(Vec<Option<f64>>),
    /// With the identity and the operation.
    Bits(Vec<i64>, i64, fn(i64, i64) -> i64),
    /// Keeps the non-NULL value that compares as given with all others, or else the first value.
    Pick(Vec<Option<Value>>, Option<Ordering>),
}

pub struct Accumulator {
    states: States,
    result_type: FieldType,
    /// Size of the strings in the states.
    heap_bytes: usize,
}

impl Accumulator {
    fn new(states: States, result_type: FieldType) -> Accumulator {
        Accumulator {
            states,
            result_type,
            heap_bytes: 0,
        }
    }

    /// Keeps the first value of each group.
    pub fn first(field_type: &FieldType) -> Accumulator {
        Accumulator::new(States::Pick(Vec::new(), None), field_type.clone())
    }

    pub fn result_type(&self) -> &FieldType {
        &self.result_type
    }

    /// Adds each of `values` to the group at the same position of `groups`. All groups are below `group_count`.
    pub fn update(&mut self, values: &Column, groups: &[u32], group_count: usize) -> Result<()> {
        let present = groups
            .iter()
            .zip(values.nulls())
            .enumerate()
            .filter(|(_, (_, is_null))| !**is_null);
        let present = present.map(|(position, (&group, _))| (position, group as usize));
        match (&mut self.states, values.data()) {
            (States::Count(counts), _) if group_count == 1 => {
                counts.resize(1, 0);
                counts[0] += values.nulls().iter().filter(|is_null| !**is_null).count() as i64;
            }
            (States::Count(counts), _) => {
                counts.resize(group_count, 0);
                present.for_each(|(_, group)| counts[group] += 1);
            }
            (States::SumInt(sums, is_unsigned), Data::Int(values)) => {
                sums.resize(group_count, None);
                let widen = |bits: i64| {
                    if *is_unsigned {
                        i128::from(bits as u64)
                    } else {
                        i128::from(bits)
                    }
                };
                present.for_each(|(position, group)| *sums[group].get_or_insert(0) += widen(values[position]));
            }
            (States::SumReal(sums), Data::Real(values)) => {
                sums.resize(group_count, None);
                present.for_each(|(position, group)| *sums[group].get_or_insert(0.0) += values[position]);
            }
            (States::SumDecimal(sums), Data::Decimal(values)) => {
                sums.resize(group_count, None);
                for (position, group) in present {
                    let sum = sums[group].get_or_insert(Decimal::ZERO);
                    sum.checked_add_assign(&values[position])
                        .ok_or_else(|| Error::overflow("DECIMAL", "sum"))?;
                }
            }
            (States::Bits(bits, identity, combine), Data::Int(values)) => {
                bits.resize(group_count, *identity);
                present.for_each(|(position, group)| bits[group] = combine(bits[group], values[position]));
            }
            (States::Pick(picks, None), _) if picks.len() == group_count => {}
            (States::Pick(picks, None), _) => {
                picks.resize(group_count, None);
                for (position, &group) in groups.iter().enumerate() {
                    picks[group as usize].get_or_insert_with(|| {
                        self.heap_bytes += values.get(position).heap_bytes();
                        values.get(position).to_value()
                    });
                }
            }
            (States::Pick(picks, Some(preferred)), _) => {
                picks.resize(group_count, None);
                for (position, group) in present {
                    let (value, old) = (values.get(position), picks[group].as_ref().map(Value::as_ref));
                    if old.is_none_or(|old| compare(value, old, &self.result_type) == *preferred) {
                        self.heap_bytes = self.heap_bytes + value.heap_bytes() - old.map_or(0, ValueRef::heap_bytes);
                        picks[group] = Some(value.to_value());
                    }
                }
            }
            _ => unreachable!("arguments are cast to the type of the state on build"),
        }
        Ok(())
    }

    /// Removes the first `count` groups and returns their results.
    pub fn drain(&mut self, count: usize) -> Result<Column> {
        let mut column = Column::with_capacity(self.result_type.eval_type(), count);
        match &mut self.states {
            States::Count(values) | States::Bits(values, ..) => values.drain(..count).for_each(|value| column.push_int(value)),
            States::SumDecimal(sums) => sums.drain(..count).for_each(|sum| column.push(Value::from(sum).as_ref())),
            // As in TiDB, a sum that overflows is infinite.
            States::SumReal(sums) => sums.drain(..count).for_each(|sum| column.push(Value::from(sum).as_ref())),
            States::SumInt(sums, _) => {
                let result = &self.result_type;
                for sum in sums.drain(..count) {
                    match sum {
                        None => column.push_null(),
                        Some(sum) if result.tp == SqlType::Decimal => column.push_decimal(sum.into()),
                        Some(sum) => column.push_int(
                            result
                                .narrow(sum)
                                .ok_or_else(|| Error::overflow(result.integer_name(), "sum_int"))?,
                        ),
                    }
                }
            }
            States::Pick(picks, _) => {
                for pick in picks.drain(..count).map(Option::unwrap_or_default) {
                    self.heap_bytes -= pick.as_ref().heap_bytes();
                    column.push(pick.as_ref());
                }
            }
        }
        Ok(column)
    }

    pub fn memory_bytes(&self) -> usize {
        match &self.states {
            States::Count(values) | States::Bits(values, ..) => size_of_val(values.as_slice()),
            States::SumInt(sums, _) => size_of_val(sums.as_slice()),
            States::SumDecimal(sums) => size_of_val(sums.as_slice()),
            States::SumReal(sums) => size_of_val(sums.as_slice()),
            States::Pick(picks, _) => size_of_val(picks.as_slice()) + self.heap_bytes,
        }
    }
}

/// Unlike `ORDER BY`, `MIN` and `MAX` compare `ENUM` and `SET` values by name.
#[inline]
fn compare(a: ValueRef, b: ValueRef, field_type: &FieldType) -> Ordering {
    let (ValueRef::Int(a), ValueRef::Int(b), SqlType::Enum | SqlType::Set) = (a, b, field_type.tp) else {
        return a.compare(b, field_type);
    };
    let name = |value: i64| {
        let mut name = Vec::new();
        field_type
            .write_member_names(value as u64, &mut name)
            .map_or(Vec::new(), |()| name)
    };
    field_type.collation.compare(&name(a), &name(b))
}
