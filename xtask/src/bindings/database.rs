//! A database process for the bindings' test programs.

use anyhow::Result;
use testkit::Playground;

use crate::workspace::{self, Profile};

/// The process is killed and its data is deleted on drop.
pub struct Database {
    pub endpoint: String,
    _playground: Playground,
}

impl Database {
    /// Starts the `ferrite` binary of a build profile.
    pub fn start(profile: Profile) -> Result<Database> {
        let playground = Playground::start(&workspace::binary(profile, "ferrite"), &[])?;
        Ok(Database {
            endpoint: playground.pd().to_owned(),
            _playground: playground,
        })
    }
}
