//! Warns of a `--keep` that is probably a mistake, such as `6m` for six months.

use std::time::Duration;

use base::TimeSpan;

/// Prints a warning if `keep` spares no earlier backup, because the backups are `every` apart.
pub fn maybe_warn(keep: Duration, every: Duration) {
    if let Some(text) = warning(keep, every) {
        eprintln!("warning: {text}");
    }
}

/// Zero is no mistake: a schedule stores it for `forever`, and it asks a prune to keep only the latest backup.
fn warning(keep: Duration, every: Duration) -> Option<String> {
    let unit = match (keep.as_secs() / 60, keep.as_secs() % 60) {
        (months @ 1.., 0) if months <= 120 && months % 60 != 0 => {
            format!("; `m` means minutes, so for months, pass --keep {}d", months * 30)
        }
        _ => String::new(),
    };
    (!keep.is_zero() && keep < every).then(|| {
        let (keep, every) = (TimeSpan(keep), TimeSpan(every));
        format!("--keep {keep} is shorter than the {every} between two backups, so each one replaces the earlier ones{unit}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_retention_below_the_interval_gets_a_warning() {
        let daily = |keep: &str| warning(keep.parse::<TimeSpan>().unwrap().0, Duration::from_secs(86_400));
        assert!(daily("6m").unwrap().ends_with("--keep 180d"));
        assert!(daily("12h").unwrap().ends_with("earlier ones"));
        assert_eq!(["0", "1d", "180d"].map(daily), [None, None, None]);
    }
}
