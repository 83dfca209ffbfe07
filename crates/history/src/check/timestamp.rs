//! Checks the TSO: timestamps are unique, and one that is requested after another was returned is larger.

use super::Violation;
use crate::{Op, Operation, Outcome};

/// Checks every timestamp of a history, and returns the first violation.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let allocated = operations
        .iter()
        .filter(|operation| operation.outcome == Outcome::Ok)
        .filter_map(|operation| match operation.op {
            Op::Timestamp { ts } => ts.map(|ts| (ts, operation)),
            _ => None,
        });
    let mut allocated: Vec<_> = allocated.collect();
    allocated.sort_by_key(|(ts, _)| *ts);
    // In timestamp order, no request may return before an earlier one was invoked. `latest` is the latest invocation so far.
    let mut latest: Option<(u64, u64)> = None;
    for pair in allocated.windows(2) {
        if pair[0].0 == pair[1].0 {
            return Err(Violation::TimestampOrder {
                earlier: pair[0].0,
                later: pair[1].0,
            });
        }
    }
    for (ts, operation) in allocated {
        if let Some((smaller, called)) = latest
            && operation.returned < called
        {
            return Err(Violation::TimestampOrder {
                earlier: ts,
                later: smaller,
            });
        }
        if latest.is_none_or(|(_, called)| called < operation.called) {
            latest = Some((ts, operation.called));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_timestamps(timestamps: &[(u64, u64, u64)]) -> Result<(), Violation> {
        let operation = |&(ts, called, returned): &(u64, u64, u64)| Operation {
            process: called,
            op: Op::Timestamp { ts: Some(ts) },
            called,
            returned,
            outcome: Outcome::Ok,
        };
        check(&timestamps.iter().map(operation).collect::<Vec<_>>())
    }

    #[test]
    fn timestamps_must_be_unique_and_follow_real_time() {
        assert_eq!(check_timestamps(&[(10, 0, 1), (11, 2, 3), (12, 4, 5)]), Ok(()));
        assert_eq!(check_timestamps(&[(11, 0, 3), (10, 1, 2)]), Ok(()), "the requests overlap");
        assert_eq!(
            check_timestamps(&[(11, 0, 1), (10, 2, 3)]),
            Err(Violation::TimestampOrder { earlier: 11, later: 10 })
        );
        assert_eq!(
            check_timestamps(&[(10, 0, 1), (12, 2, 3), (11, 4, 5)]),
            Err(Violation::TimestampOrder { earlier: 12, later: 11 })
        );
        assert_eq!(
            check_timestamps(&[(10, 0, 1), (10, 0, 3)]),
            Err(Violation::TimestampOrder { earlier: 10, later: 10 })
        );
    }
}
