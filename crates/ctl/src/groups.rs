//! The commands that only group others.
//!
//! Earlier releases had their members at the top level. They are still variants of [`Command`], which the help hides, and both
//! spellings run as that variant.

use crate::transfer::{export, import, migrate};
use crate::{Command, certificates, compact, encryption, locks, rule, schedule, support};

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

impl Command {
    /// Returns the variant that runs this spelling.
    pub(crate) fn ungrouped(self) -> Command {
        match self {
            Command::Data(group) => match group {
                DataCommand::Import(args) => Command::Import(args),
                DataCommand::Export(args) => Command::Export(args),
                DataCommand::Migrate(args) => Command::Migrate(args),
                DataCommand::Compact(args) => Command::Compact(args),
            },
            Command::Placement(group) => match group {
                PlacementCommand::Rule(args) => Command::Rule(args),
                PlacementCommand::Scheduler(args) => Command::Scheduler(args),
                PlacementCommand::Operator(args) => Command::Operator(args),
                PlacementCommand::Hot(args) => Command::Hot(args),
            },
            Command::Security(group) => match group {
                SecurityCommand::Certificates(args) => Command::Certificates(args),
                SecurityCommand::Encryption(args) => Command::Encryption(args),
            },
            Command::Debug(group) => match group {
                DebugCommand::SupportBundle(args) => Command::SupportBundle(args),
                DebugCommand::Locks(args) => Command::Locks(args),
                DebugCommand::Mvcc { key } => Command::Mvcc { key },
                DebugCommand::Tso => Command::Tso,
            },
            Command::Del(del) if del.is_range() => Command::DelRange(del.into()),
            other => other,
        }
    }
}
