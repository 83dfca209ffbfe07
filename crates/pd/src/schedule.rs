//! Decides where peers and leaders go, one region at a time.
//!
//! | Part | Modules |
//! |---|---|
//! | What administrators configure | [`config`], [`settings`] |
//! | Running operators and their rate limits | [`operator`], [`pacing`] |
//! | Region sizes, store scores, and how a region fits its rules | [`sizes`], [`fleet`], [`fit`] |
//! | The order of repairs | [`repair`] |
//! | The schedulers, by priority | [`checker`], [`splits`], [`manual`], [`hot`], [`balance`], [`merges`] |

pub mod balance;
pub mod checker;
pub mod config;
pub mod fit;
pub mod fleet;
pub mod hot;
pub mod manual;
pub mod merges;
pub mod operator;
pub mod pacing;
pub mod repair;
pub mod settings;
pub mod share;
pub mod sizes;
pub mod splits;
#[cfg(test)]
pub(crate) mod testkit;
