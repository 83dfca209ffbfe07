//! [`Places`]: what the names in the schedules mean to one agent.

use backup::Location;
use proto::ferrite_agent::Place;

use super::Result;
use crate::Site;
use crate::rehearsal::Stage;

/// Resolves names to addresses, credentials and keys, none of which PD may hold.
pub trait Places {
    /// Returns the directory above those of the schedules, with its encryption key.
    fn destination(&self, name: &str) -> Result<Location>;
    fn source(&self, name: &str) -> Result<Site>;
    fn stage(&self) -> Result<Box<dyn Stage>>;
}

/// Describes a destination to PD, as far as it is not secret.
pub fn destination_place(name: &str, location: &Location) -> Place {
    Place {
        name: name.to_owned(),
        is_source: false,
        location: location.to_string(),
        key_fingerprint: location.key().map(|key| key.id().to_string()).unwrap_or_default(),
    }
}

/// A source has no location, because the standby itself rejects another cluster, and the addresses may change.
pub fn source_place(name: &str) -> Place {
    Place {
        name: name.to_owned(),
        is_source: true,
        ..Place::default()
    }
}
