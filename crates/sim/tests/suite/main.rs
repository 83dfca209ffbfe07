//! Runs short simulations, and tests that the simulator finds injected bugs.

mod common;
mod links;
mod meta;
mod progress;
mod rollback;
mod scenarios;
mod seeds;
mod sessions;
