//! Checks append-only lists.
//!
//! Each list must satisfy these rules:
//!
//! - Every element was appended, and appears once.
//! - Of any two reads, one is a prefix of the other.
//! - A read is at least as long as any read that ended before it began.
//! - A read contains every element that was acknowledged before it began.
//! - Elements appear in the real-time order of their appends, which includes each client's own order.
//!
//! Each rule reports its own violation. Finally, `porcupine-rs` searches for a linearization of all appends and reads.

use std::collections::{BTreeMap, BTreeSet};

use super::register::{SEARCH_TIMEOUT, search_linearization, to_porcupine};
use super::{Violation, by_key};
use crate::{Op, Operation, Outcome};

/// Checks every list of a history, and returns the first violation.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    by_key(operations)
        .into_iter()
        .try_for_each(|(key, operations)| List::new(key, &operations).check())
}

/// The model of a list. The position of each element is known, so the state is only the length.
#[derive(Clone, Debug)]
struct Length;

#[derive(Clone, Debug)]
enum Step {
    AppendAt(usize),
    /// Appends an element that no read saw. It must follow all elements that were seen.
    AppendAfter(usize),
    Read(usize),
}

impl porcupine_rs::Model for Length {
    type State = usize;
    type Op = Step;
    type Metadata = ();

    fn init() -> usize {
        0
    }

    fn step(length: &usize, step: &Step) -> (bool, usize) {
        match step {
            Step::AppendAt(position) => (length == position, length + 1),
            Step::AppendAfter(seen) => (length >= seen, length + 1),
            Step::Read(read) => (length == read, *length),
        }
    }
}

struct List<'a> {
    key: &'a str,
    /// Keyed by element.
    appends: BTreeMap<&'a str, &'a Operation>,
    /// Successful reads, in the order of their invocation.
    reads: Vec<(&'a Operation, &'a [String])>,
}

impl<'a> List<'a> {
    fn new(key: &'a str, operations: &[&'a Operation]) -> List<'a> {
        let mut list = List {
            key,
            appends: BTreeMap::new(),
            reads: Vec::new(),
        };
        for &operation in operations {
            match &operation.op {
                Op::Append { element, .. } => drop(list.appends.insert(element.as_str(), operation)),
                Op::List { elements, .. } if operation.outcome == Outcome::Ok => {
                    list.reads.push((operation, elements.as_slice()));
                }
                _ => {}
            }
        }
        list
    }

    fn check(&self) -> Result<(), Violation> {
        let Some((_, longest)) = self.reads.iter().max_by_key(|(_, elements)| elements.len()) else {
            return Ok(());
        };
        self.check_elements(longest)?;
        for (_, elements) in &self.reads {
            if let Some(position) = (0..elements.len()).find(|&position| elements[position] != longest[position]) {
                return Err(Violation::Diverged {
                    key: self.key.into(),
                    position,
                });
            }
        }
        self.check_order(longest)?;
        self.check_growth()?;
        self.reads
            .iter()
            .try_for_each(|&(read, elements)| self.check_none_lost(read, elements))?;
        self.check_linearizable(longest)
    }

    /// Omits an append whose outcome is unknown and that no read saw, because it can always be ordered last.
    fn check_linearizable(&self, longest: &[String]) -> Result<(), Violation> {
        let positions: BTreeMap<&str, usize> = longest.iter().map(String::as_str).zip(0..).collect();
        let appends = self
            .appends
            .iter()
            .filter_map(|(element, append)| match positions.get(element) {
                Some(position) => Some((Step::AppendAt(*position), *append)),
                None => (append.outcome == Outcome::Ok).then_some((Step::AppendAfter(longest.len()), *append)),
            });
        let reads = self.reads.iter().map(|(read, elements)| (Step::Read(elements.len()), *read));
        let history = appends
            .chain(reads)
            .map(|(step, of)| to_porcupine(step, of.called, of.returned));
        search_linearization::<Length>(self.key, &history.collect::<Vec<_>>(), SEARCH_TIMEOUT)
    }

    /// Checks the longest read. That covers the others, which must be its prefixes.
    fn check_elements(&self, elements: &[String]) -> Result<(), Violation> {
        let mut seen = BTreeSet::new();
        for element in elements {
            let Some(append) = self.appends.get(element.as_str()) else {
                return Err(Violation::NeverWritten {
                    key: self.key.into(),
                    value: element.clone(),
                });
            };
            if !seen.insert(element) {
                return Err(Violation::Duplicate {
                    key: self.key.into(),
                    element: element.clone(),
                });
            }
            // An element that was read before its append was invoked counts as never written.
            let first_read = self
                .reads
                .iter()
                .filter(|(_, read)| read.contains(element))
                .map(|(read, _)| read.returned)
                .min();
            if first_read.is_some_and(|returned| returned < append.called) {
                return Err(Violation::NeverWritten {
                    key: self.key.into(),
                    value: element.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that an append that ended before another was invoked has the earlier position.
    fn check_order(&self, elements: &[String]) -> Result<(), Violation> {
        let mut latest_call: Option<(u64, &str)> = None;
        for element in elements {
            let append = self.appends[element.as_str()];
            match latest_call {
                Some((called, before)) if append.returned < called => {
                    let (first, second) = (element.clone(), before.to_string());
                    return Err(Violation::OutOfOrder {
                        key: self.key.into(),
                        first,
                        second,
                    });
                }
                Some((called, _)) if called >= append.called => {}
                _ => latest_call = Some((append.called, element)),
            }
        }
        Ok(())
    }

    fn check_growth(&self) -> Result<(), Violation> {
        let mut ended: Vec<_> = self
            .reads
            .iter()
            .map(|(read, elements)| (read.returned, elements.len()))
            .collect();
        ended.sort_unstable();
        let mut ended = ended.into_iter().peekable();
        let mut earlier = 0;
        for (read, elements) in &self.reads {
            while let Some((_, len)) = ended.next_if(|&(returned, _)| returned < read.called) {
                earlier = len.max(earlier);
            }
            if elements.len() < earlier {
                return Err(Violation::NonMonotonicRead {
                    key: self.key.into(),
                    earlier,
                    later: elements.len(),
                });
            }
        }
        Ok(())
    }

    fn check_none_lost(&self, read: &Operation, elements: &[String]) -> Result<(), Violation> {
        let present: BTreeSet<_> = elements.iter().map(String::as_str).collect();
        let acknowledged = self.appends.iter().filter(|(_, append)| append.returned < read.called);
        for (&element, _) in acknowledged {
            if !present.contains(element) {
                return Err(Violation::Lost {
                    key: self.key.into(),
                    element: element.into(),
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(process: u64, element: &str, called: u64, returned: u64) -> Operation {
        let outcome = if returned == u64::MAX { Outcome::Unknown } else { Outcome::Ok };
        Operation {
            process,
            op: Op::Append {
                key: "l".into(),
                element: element.into(),
            },
            called,
            returned,
            outcome,
        }
    }

    fn list(elements: &str, called: u64, returned: u64) -> Operation {
        let elements = elements.split_whitespace().map(String::from).collect();
        Operation {
            process: 9,
            op: Op::List {
                key: "l".into(),
                elements,
            },
            called,
            returned,
            outcome: Outcome::Ok,
        }
    }

    const NEVER: u64 = u64::MAX;

    #[test]
    fn good_histories_pass() {
        let appends = [
            append(1, "a", 0, 3),
            append(2, "b", 1, 4),
            append(1, "c", 5, 6),
            append(3, "u", 2, NEVER),
        ];
        for reads in [
            vec![list("", 0, 10)],
            vec![list("a", 1, 2), list("a b", 5, 6), list("a b c", 7, 8)],
            vec![list("b a c", 7, 8)],
            // The append with the unknown outcome takes effect late, or never.
            vec![list("b a c", 7, 8), list("b a c u", 7, 9)],
            vec![list("u b a c", 7, 8)],
        ] {
            let mut operations = appends.to_vec();
            operations.extend(reads.clone());
            assert_eq!(check(&operations), Ok(()), "{reads:?}");
        }
    }

    #[test]
    fn bad_histories_are_caught() {
        let appends = [
            append(1, "a", 0, 3),
            append(2, "b", 1, 4),
            append(1, "c", 5, 6),
            append(3, "u", 2, NEVER),
        ];
        let violation = |reads: &[Operation]| {
            let mut operations = appends.to_vec();
            operations.extend(reads.iter().cloned());
            check(&operations).unwrap_err()
        };
        assert!(matches!(violation(&[list("a b", 7, 8)]), Violation::Lost { element, .. } if element == "c"));
        assert!(matches!(violation(&[list("a b x", 7, 8)]), Violation::NeverWritten { value, .. } if value == "x"));
        assert!(matches!(violation(&[list("a b c a", 7, 8)]), Violation::Duplicate { element, .. } if element == "a"));
        assert!(matches!(violation(&[list("a c b", 7, 8)]), Violation::OutOfOrder { .. }));
        assert!(matches!(violation(&[list("c a b", 7, 8)]), Violation::OutOfOrder { .. }));
        assert!(matches!(
            violation(&[list("a b c", 7, 8), list("b a c", 7, 8)]),
            Violation::Diverged { position: 0, .. }
        ));
        assert!(matches!(
            violation(&[list("a b c u", 7, 8), list("a b c", 9, 10)]),
            Violation::NonMonotonicRead { .. }
        ));
        assert!(matches!(violation(&[list("a b c", 3, 4)]), Violation::NeverWritten { value, .. } if value == "c"));
    }

    /// The read overlaps both appends, but it cannot see the second without the first.
    #[test]
    fn a_long_read_that_skips_an_append_is_caught() {
        let operations = [append(1, "a", 1, 2), append(1, "b", 3, 4), list("b", 0, 5)];
        assert!(matches!(check(&operations), Err(Violation::NotLinearizable { .. })));
    }

    #[test]
    fn a_read_of_nothing_after_an_acknowledged_append_is_caught() {
        let operations = [append(1, "a", 0, 1), list("", 2, 3)];
        assert!(matches!(check(&operations), Err(Violation::Lost { .. })));
    }
}
