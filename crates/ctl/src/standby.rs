//! The commands of standbys: the flags and output of [`recovery::standby`].

mod fields;
pub mod follow;
pub mod promote;
pub mod switch_over;
