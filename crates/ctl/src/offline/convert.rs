//! `convert-rocksdb`: replaces a store's RocksDB directory by one of Ferrite's engine ([`engine::migrate::rocksdb`]).

use std::path::PathBuf;

use engine::EngineConfig;
use engine::migrate::rocksdb::Converter;

use super::{hold, store_dir};

/// Convert a store that release 0.6.0 or an earlier one has kept in RocksDB.
///
/// Requires a build with `--features rocksdb`. Copies all data, compares the copy, and keeps the original. If it is interrupted,
/// repeat it. See docs/operate/leave-rocksdb.md.
#[derive(Debug, clap::Args)]
pub struct ConvertArgs {
    data_dir: PathBuf,
}

/// Runs the command.
pub fn convert(args: &ConvertArgs, config: &EngineConfig) -> anyhow::Result<bool> {
    let converter = Converter::new(&store_dir(&args.data_dir)?.join("engine"))?;
    let _held = hold(&args.data_dir)?;
    let converted = converter.run(config)?;
    match converted.pairs {
        Some(pairs) => eprintln!("done: copied and compared {pairs} pairs; start the node as before, without `engine.kind`"),
        None => eprintln!("done: the store does not use RocksDB"),
    }
    if let Some(original) = converted.original {
        eprintln!("once the store serves its data, delete the original: {}", original.display());
    }
    Ok(true)
}
