//! What the Redis servers of a pool report in `INFO`, combined as if they were one server.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use parking_lot::Mutex;

type Version = [u32; 3];

/// The newest Redis whose commands the proxy knows. It never claims a newer one.
const VERSION_MAX: Version = [7, 4, 0];
/// The first Redis with `HELLO` and RESP3. The proxy claims it while no server has reported a version.
const VERSION_RESP3: Version = [6, 0, 0];
/// The oldest Redis that has every command and option that a Ferrite pool serves.
const VERSION_FERRITE: Version = [7, 0, 0];
const NO_EVICTION: &str = "noeviction";
/// Sizes that are added up over all servers.
const MEMORY: [&str; 4] = ["used_memory", "used_memory_rss", "used_memory_peak", "maxmemory"];
/// Counters that are added up over all servers.
const STATS: [&str; 4] = ["expired_keys", "evicted_keys", "keyspace_hits", "keyspace_misses"];
/// Databases with a higher number cannot be selected through the proxy.
const DATABASES_MAX: u32 = 1024;

/// The latest report of a pool. The control plane writes it, and all threads read it.
#[derive(Debug, Default)]
pub struct BackendInfo(Mutex<Option<Arc<Report>>>);

/// The `INFO` fields of one server, or of several combined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    version: Option<Version>,
    eviction_policy: Option<String>,
    memory: [u64; MEMORY.len()],
    stats: [u64; STATS.len()],
    /// By database, the number of keys and of keys with an expiry.
    keyspace: BTreeMap<u32, [u64; 2]>,
}

impl BackendInfo {
    /// Returns `None` until the servers have been asked once, whether or not they answered.
    pub fn get(&self) -> Option<Arc<Report>> {
        self.0.lock().clone()
    }

    /// Stores a report. Returns true if it is the first.
    pub fn set(&self, report: Report) -> bool {
        self.0.lock().replace(Arc::new(report)).is_none()
    }
}

impl Report {
    /// The report of a Ferrite cluster.
    pub fn ferrite() -> Report {
        Report {
            version: Some(VERSION_FERRITE),
            eviction_policy: Some(NO_EVICTION.into()),
            ..Report::default()
        }
    }

    /// Parses a reply to `INFO`. Unknown and malformed fields are ignored.
    pub fn parse(text: &str) -> Report {
        let fields: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(':')).collect();
        let number = |name: &str| fields.get(name).and_then(|value| value.parse().ok()).unwrap_or(0);
        let version = fields.get("redis_version").and_then(|version| {
            let numbers: Option<Vec<u32>> = version.split('.').map(|number| number.parse().ok()).collect();
            numbers?.try_into().ok()
        });
        let keyspace = fields.iter().filter_map(|(name, value)| {
            let db = name.strip_prefix("db")?.parse().ok().filter(|db| *db < DATABASES_MAX)?;
            let count = |prefix| value.split(',').find_map(|field| field.strip_prefix(prefix)?.parse().ok());
            Some((db, [count("keys=")?, count("expires=")?]))
        });
        Report {
            version,
            eviction_policy: fields.get("maxmemory_policy").map(|policy| (*policy).into()),
            memory: MEMORY.map(number),
            stats: STATS.map(number),
            keyspace: keyspace.collect(),
        }
    }

    /// Adds another server. The oldest version counts, and a policy that evicts takes precedence over one that does not.
    pub fn merge(mut self, other: &Report) -> Report {
        let add = |sums: &mut [u64], values: &[u64]| {
            sums.iter_mut()
                .zip(values)
                .for_each(|(sum, value)| *sum = sum.saturating_add(*value));
        };
        self.version = self.version.into_iter().chain(other.version).min();
        let policies = self.eviction_policy.iter().chain(&other.eviction_policy);
        self.eviction_policy = policies.min_by_key(|policy| *policy == NO_EVICTION).cloned();
        add(&mut self.memory, &other.memory);
        add(&mut self.stats, &other.stats);
        for (db, counts) in &other.keyspace {
            add(self.keyspace.entry(*db).or_default(), counts);
        }
        self
    }

    /// The Redis version that the proxy claims.
    pub fn version(&self) -> String {
        let [major, minor, patch] = self.version.unwrap_or(VERSION_RESP3).min(VERSION_MAX);
        format!("{major}.{minor}.{patch}")
    }

    /// Returns false if a server is known to be too old for RESP3.
    pub fn has_resp3(&self) -> bool {
        self.version.is_none_or(|version| version >= VERSION_RESP3)
    }

    /// Appends the fields of the `Memory` section.
    pub fn write_memory(&self, text: &mut String) {
        for (name, bytes) in MEMORY.iter().zip(self.memory) {
            let _ = write!(text, "{name}:{bytes}\r\n{name}_human:{}\r\n", human(bytes));
        }
        if let Some(policy) = &self.eviction_policy {
            let _ = write!(text, "maxmemory_policy:{policy}\r\n");
        }
    }

    /// Appends the servers' fields of the `Stats` section.
    pub fn write_stats(&self, text: &mut String) {
        for (name, count) in STATS.iter().zip(self.stats) {
            let _ = write!(text, "{name}:{count}\r\n");
        }
    }

    /// Appends the fields of the `Keyspace` section.
    pub fn write_keyspace(&self, text: &mut String) {
        for (db, [keys, expires]) in &self.keyspace {
            let _ = write!(text, "db{db}:keys={keys},expires={expires},avg_ttl=0\r\n");
        }
    }
}

/// Formats a size as Redis does in its `_human` fields.
fn human(bytes: u64) -> String {
    let units = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_version_counts() {
        let of = |versions: &[&str]| {
            let reports = versions
                .iter()
                .map(|version| Report::parse(&format!("redis_version:{version}\r\n")));
            let report = reports.fold(Report::default(), |sum, report| sum.merge(&report));
            (report.version(), report.has_resp3())
        };
        assert_eq!(of(&["7.0.15", "6.2.10", "6.2.9", "x"]), ("6.2.9".into(), true));
        assert_eq!(of(&["5.0.14", "7.0.0"]), ("5.0.14".into(), false));
        assert_eq!(of(&["8.0.1"]), ("7.4.0".into(), true));
        assert_eq!(of(&[]), ("6.0.0".into(), true));
    }

    #[test]
    fn figures_are_added_up() {
        let first = Report::parse("used_memory:1024\r\nmaxmemory_policy:noeviction\r\ndb0:keys=2,expires=1,avg_ttl=9\r\n");
        let second = Report::parse("used_memory:512\r\nmaxmemory_policy:allkeys-lru\r\ndb0:keys=3,expires=0\r\n");
        let (report, mut text) = (first.merge(&second), String::new());
        report.write_memory(&mut text);
        report.write_keyspace(&mut text);
        for line in [
            "used_memory:1536",
            "used_memory_human:1.50K",
            "maxmemory_policy:allkeys-lru",
            "db0:keys=5,expires=1,avg_ttl=0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} not in {text}");
        }
    }
}
