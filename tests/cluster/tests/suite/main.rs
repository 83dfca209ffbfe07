//! Tests on real processes that take long, or need root or other programs. `cargo xtask test` runs them.

mod backup;
mod chaos;
mod compression;
mod etcd;
mod pd_members;
mod process;
mod rejected_start;
mod remedies;
mod txn_client;
mod upgrade;
