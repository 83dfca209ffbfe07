//! The TiKV version that this process reports. TiDB and its tools choose their behavior by it, and reject a newer major version.

use std::sync::OnceLock;

/// The default of `server.tikv-version`.
pub const DEFAULT: &str = "8.5.0";

static CONFIGURED: OnceLock<String> = OnceLock::new();

/// Sets the version at startup. Later calls have no effect.
pub fn configure(version: &str) {
    CONFIGURED.get_or_init(|| version.to_owned());
}

pub fn get() -> &'static str {
    CONFIGURED.get().map_or(DEFAULT, String::as_str)
}

/// Returns true for `MAJOR.MINOR.PATCH` in the form that semantic versioning requires.
pub fn is_valid(version: &str) -> bool {
    let is_number = |part: &str| part.parse::<u16>().is_ok_and(|number| number.to_string() == part);
    version.split('.').count() == 3 && version.split('.').all(is_number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_plain_numbers_are_valid() {
        assert!(is_valid(DEFAULT) && is_valid("7.5.10"));
        for version in ["", "7.5", "v7.5.0", "7.5.0.1", "7.05.0", "+7.5.0", "7.5.0-beta"] {
            assert!(!is_valid(version), "{version}");
        }
    }
}
