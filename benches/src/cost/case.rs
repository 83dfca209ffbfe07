//! The operations that `cost` counts, and the clusters and data on which they run.

use crate::compare::generator::{DataSet, Request};
use crate::compare::results::{Figure, Targets};
use crate::report::Target;

const RECORDS: u64 = 1000;

/// The cases of one layout share a cluster.
#[derive(Clone, Copy, PartialEq)]
pub enum Layout {
    /// The data is in the memtables.
    OneStore,
    /// The data is in compacted SSTs, whose blocks are cached.
    Flushed,
    ThreeStores,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    Raw,
    Txn,
    /// These values are too long for the row cache.
    RawLarge,
    /// These values are also too long to be stored in the commit record.
    TxnLarge,
}

pub struct Case {
    /// Names the case in `--only`, in the baseline file and in the names of profiles.
    pub id: &'static str,
    pub name: &'static str,
    pub layout: Layout,
    pub data: Data,
    pub request: Request,
}

const GET: Request = Request::new("c");
const SCAN: Request = Request::new("scan");
const PUT: Request = Request::new("put");
const BATCH: Request = Request::new("batch");
const UPDATE: Request = Request::new("modify");

/// In each layout, reads come first and batches late, so that the counts of a case depend little on which others are selected.
pub static CASES: [Case; 19] = {
    use Data::{Raw, RawLarge, Txn, TxnLarge};
    const fn of(layout: Layout, id: &'static str, name: &'static str, data: Data, request: Request) -> Case {
        Case {
            id,
            name,
            layout,
            data,
            request,
        }
    }
    let (one, flushed, three) = (Layout::OneStore, Layout::Flushed, Layout::ThreeStores);
    [
        of(one, "raw-get", "Raw get", Raw, GET),
        of(one, "raw-scan", "Raw scan of 1 to 100", Raw, SCAN),
        of(one, "snapshot-get", "Snapshot get", Txn, GET),
        of(one, "snapshot-scan", "Snapshot scan of 1 to 100", Txn, SCAN),
        of(one, "optimistic", "Optimistic update", Txn, UPDATE),
        of(one, "pessimistic", "Pessimistic update", Txn, UPDATE.with_locking("fair")),
        of(one, "raw-put", "Raw put", Raw, PUT),
        of(one, "insert", "Insert, 1PC", Txn, PUT),
        of(one, "insert-async", "Insert, async commit", Txn, PUT.with_commit("async")),
        of(one, "insert-2pc", "Insert, 2PC", Txn, PUT.with_commit("2pc")),
        of(one, "insert-large", "Insert of 1 KiB, 1PC", TxnLarge, PUT),
        of(one, "raw-batch", "Raw put of 64", Raw, BATCH),
        of(one, "insert-batch", "Insert of 64, 1PC", Txn, BATCH),
        // It splits the region.
        of(
            one,
            "two-regions",
            "Pessimistic update in two regions",
            Txn,
            Request::new("hot"),
        ),
        of(flushed, "flushed-raw-get", "Raw get of 1 KiB", RawLarge, GET),
        of(flushed, "flushed-snapshot-get", "Snapshot get of 1 KiB", TxnLarge, GET),
        of(flushed, "flushed-snapshot-scan", "Snapshot scan of 1 to 100", Txn, SCAN),
        of(three, "replicated-raw-put", "Raw put", Raw, PUT),
        of(three, "replicated-optimistic", "Optimistic update", Txn, UPDATE),
    ]
};

impl Layout {
    pub const ALL: [Layout; 3] = [Layout::OneStore, Layout::Flushed, Layout::ThreeStores];

    /// Selects its cases in `--only`.
    pub fn id(self) -> &'static str {
        match self {
            Layout::OneStore => "one-store",
            Layout::Flushed => "flushed",
            Layout::ThreeStores => "three-stores",
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Layout::OneStore => "Per operation, one client, one store",
            Layout::Flushed => "Per operation, one client, one store, flushed data",
            Layout::ThreeStores => "Per operation, one client, three stores",
        }
    }

    pub fn stores(self) -> u64 {
        if self == Layout::ThreeStores { 3 } else { 1 }
    }
}

impl Data {
    pub fn set(self) -> DataSet {
        DataSet {
            is_txn: matches!(self, Data::Txn | Data::TxnLarge),
            records: RECORDS,
            value_bytes: if matches!(self, Data::Raw | Data::Txn) { 100 } else { 1024 },
            is_uniform: true,
        }
    }
}

impl Case {
    /// Scales `--operations`, so that the slices of all cases take a similar time.
    pub fn operations(&self, usual: u64) -> u64 {
        match self.request.workload {
            "batch" => usual / 4,
            "c" => usual * 2,
            _ => usual,
        }
    }

    /// Returns false for a count that depends on timing in this case, so that the baseline omits it.
    pub fn repeats(&self, figure: Figure) -> bool {
        match figure {
            // A follower's append, or a commit in the background, can share a sync with the next write.
            Figure::Syncs => self.layout != Layout::ThreeStores && !matches!(self.id, "insert-async" | "two-regions"),
            // The batches fill a memtable, whose flush can fall into the case or after it.
            Figure::BytesWritten => self.request.workload != BATCH.workload,
            _ => true,
        }
    }

    pub fn is_scan(&self) -> bool {
        self.request.workload == SCAN.workload
    }

    pub fn targets(&self) -> Targets {
        &[(Figure::Instructions, Target::AtMost(1.03))]
    }
}

/// Returns the values of `--only`.
pub fn selectors() -> impl Iterator<Item = &'static str> {
    Layout::ALL
        .into_iter()
        .map(Layout::id)
        .chain(CASES.iter().map(|case| case.id))
}

/// Returns the cases that `only` names, or all if it is empty.
pub fn select(only: &[String]) -> Vec<&'static Case> {
    let is_selected = |case: &&Case| only.is_empty() || only.iter().any(|id| id == case.id || id == case.layout.id());
    CASES.iter().filter(is_selected).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_selected_by_name_or_layout() {
        assert_eq!(select(&[]).len(), CASES.len());
        let selected = select(&["three-stores".to_owned(), "raw-get".to_owned()]);
        let ids: Vec<_> = selected.iter().map(|case| case.id).collect();
        assert_eq!(ids, ["raw-get", "replicated-raw-put", "replicated-optimistic"]);
        assert_eq!(
            selectors().collect::<std::collections::BTreeSet<_>>().len(),
            selectors().count()
        );
    }
}
