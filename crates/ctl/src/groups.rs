//! The commands that only group others.

use crate::transfer::{export, import, migrate};
use crate::{certificates, compact, encryption, locks, rule, schedule, support};

/// Import, export, migrate or compact data.
#[derive(Debug, clap::Subcommand)]
pub enum DataCommand {
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Migrate(migrate::MigrateArgs),
    Compact(compact::CompactArgs),
}

/// Control where replicas and leaders go: rules, schedulers, operators and hot regions.
#[derive(Debug, clap::Subcommand)]
pub enum PlacementCommand {
    Rule(rule::RuleArgs),
    Scheduler(schedule::SchedulerArgs),
    Operator(schedule::OperatorArgs),
    Hot(schedule::HotArgs),
}

/// Create or revoke certificates, and show or rotate encryption keys.
#[derive(Debug, clap::Subcommand)]
pub enum SecurityCommand {
    Certificates(certificates::CertificatesArgs),
    Encryption(encryption::EncryptionArgs),
}

/// Collect a support bundle, or show transaction locks, a key's versions or a timestamp.
#[derive(Debug, clap::Subcommand)]
pub enum DebugCommand {
    SupportBundle(support::BundleArgs),
    Locks(locks::LocksArgs),
    /// Show all versions and the lock of a transactional key; exit code 1 if there are none.
    Mvcc {
        key: String,
    },
    /// Print a fresh timestamp.
    Tso,
}
