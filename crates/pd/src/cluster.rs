//! The model of the cluster: its regions, stores, links, label rules, placement rules and keyspaces.

pub mod keyspaces;
pub mod labels;
pub(crate) mod leases;
pub mod links;
pub mod outbox;
pub mod raw_boundary;
pub mod regions;
pub mod rules;
mod space;
pub mod stores;
pub mod usage;
