//! Tests the client through its public interface, against a fake cluster in the same process.

mod fake;
mod lookups;
mod raw;
mod txn;
mod txn_faults;
mod virtual_time;
