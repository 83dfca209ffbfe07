//! The options of a scan, and when it seeks instead of stepping.

/// The options of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// Scans from the last key of the range to the first.
    pub reverse: bool,
    /// Leaves values empty, and does not read long ones.
    pub key_only: bool,
}

/// A scan steps over this many consecutive unneeded records before it seeks. A seek costs as much as a few dozen steps.
pub(super) const SEEK_BOUND: usize = if cfg!(test) { 1 } else { 16 };
