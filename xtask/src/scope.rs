//! What a command covers: everything, or only what CI has time for.

/// The default leaves out nothing.
#[derive(Default)]
pub struct Scope {
    /// Omits the slow tests, the pages without `test-ci`, and the long forms of other suites.
    pub is_ci: bool,
}
