//! The API version of a store.

use serde::{Deserialize, Serialize};

/// How a store encodes raw and transactional keys and values. It is a property of the data, and is fixed at the first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum ApiVersion {
    /// Raw keys without a prefix or TTL.
    #[default]
    #[serde(rename = "v1")]
    #[value(name = "v1", alias = "1")]
    V1,
    /// Raw keys without a prefix, with TTL.
    #[serde(rename = "v1ttl")]
    #[value(name = "v1ttl", alias = "1ttl")]
    V1Ttl,
    /// Keyspaces and TTL; every key starts with a mode and a keyspace ID.
    #[serde(rename = "v2")]
    #[value(name = "v2", alias = "2")]
    V2,
}

impl ApiVersion {
    /// Returns the name that flags and configuration files use.
    pub fn name(self) -> &'static str {
        match self {
            ApiVersion::V1 => "v1",
            ApiVersion::V1Ttl => "v1ttl",
            ApiVersion::V2 => "v2",
        }
    }

    /// Returns the name that error messages use.
    pub fn display_name(self) -> &'static str {
        match self {
            ApiVersion::V1 => "V1",
            ApiVersion::V1Ttl => "V1TTL",
            ApiVersion::V2 => "V2",
        }
    }
}
