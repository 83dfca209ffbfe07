//! The limits of Lua scripts.

/// What one run of a script may do.
#[derive(Clone, Debug, Default)]
pub struct Limits {}

pub(crate) struct Scripts;

impl Scripts {
    pub(crate) fn new(_limits: Limits) -> Scripts {
        Scripts
    }
}
