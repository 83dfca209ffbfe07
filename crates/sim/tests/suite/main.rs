//! Runs short simulations, and tests that the simulator finds injected bugs.

mod common;
mod meta;
mod scenarios;
mod seeds;
