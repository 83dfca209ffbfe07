//! Reads what earlier releases have written.

pub(super) mod format_1;
