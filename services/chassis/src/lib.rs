//! The code that all services share: configuration and its validation ([`config`]), the command line ([`cli`]), accepting
//! connections and graceful shutdown ([`server`]), a lazily connected Ferrite cluster ([`cluster`]), a circuit breaker
//! ([`breaker`]), and separate threads for what can hang ([`threads`]).
//!
//! Only the services use this crate. Request handling, and options that only one service has, belong in that service.

pub mod breaker;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod server;
pub mod threads;

#[doc(hidden)] // for `ferrite_section!`
pub use base::section;
pub use config::{ConfigErrors, Configuration};
