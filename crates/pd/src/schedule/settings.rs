//! Scheduling settings that can change at run time, under the names of TiKV's PD.
//!
//! A setting has a default, an optional permanent value, and an optional temporary value that overrides both until it expires.
//! Restore and import tools set temporary values, so that a tool that crashes does not leave scheduling disabled.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{TimeSpan, Timings};
use proto::ferrite_pd::{SettingValue, SettingsPatch};

use crate::Error;
use crate::cluster::regions::invalid_reason;
use crate::cluster::stores;
use crate::schedule::{fleet, hot, merges};

/// The default limit on the concurrent operators of one scheduler.
const OPERATORS_MAX: u64 = 2048;
/// The default limit on concurrent repairs, and on balancing moves. It is so high that the store limits decide.
const MOVES_MAX: u64 = 100_000;
/// The stored value of a ratio of 1.
pub const RATIO_ONE: u64 = 1000;
const COUNT: Unit = Unit::Count(0, u32::MAX as u64);

/// The type of a setting. All values are stored as integers.
#[derive(Clone, Copy, Debug)]
pub enum Unit {
    /// With its minimum and maximum.
    Count(u64, u64),
    /// A duration, with its minimum.
    Millis(Duration),
    /// 0 or 1.
    Flag,
    /// A fraction between 0 and 1, in units of 1/[`RATIO_ONE`].
    Ratio,
}

/// The definition of one setting.
pub struct Setting {
    pub name: &'static str,
    pub unit: Unit,
    field: fn(&mut Settings) -> &mut u64,
}

/// All settings.
#[rustfmt::skip]
pub static SETTINGS: [Setting; 15] = [
    Setting { name: "leader-schedule-limit", unit: COUNT, field: |all| &mut all.leader_limit },
    Setting { name: "region-schedule-limit", unit: COUNT, field: |all| &mut all.region_limit },
    Setting { name: "replica-schedule-limit", unit: COUNT, field: |all| &mut all.replica_limit },
    Setting { name: "hot-region-schedule-limit", unit: COUNT, field: |all| &mut all.hot_limit },
    Setting { name: "merge-schedule-limit", unit: COUNT, field: |all| &mut all.merge_limit },
    Setting { name: "max-merge-region-size", unit: COUNT, field: |all| &mut all.merge_mib_max },
    Setting { name: "max-merge-region-keys", unit: COUNT, field: |all| &mut all.merge_keys_max },
    Setting { name: "split-merge-interval", unit: Unit::Millis(Duration::ZERO), field: |all| &mut all.merge_after_ms },
    Setting { name: "max-store-down-time", unit: Unit::Millis(Timings::DEFAULT.store_down), field: |all| &mut all.down_after_ms },
    Setting { name: "max-snapshot-count", unit: Unit::Count(1, u32::MAX as u64), field: |all| &mut all.arriving_max },
    Setting { name: "enable-location-replacement", unit: Unit::Flag, field: |all| &mut all.location_replacement },
    Setting { name: "max-pending-peer-count", unit: COUNT, field: |all| &mut all.pending_max },
    Setting { name: "low-space-ratio", unit: Unit::Ratio, field: |all| &mut all.full_above },
    Setting { name: "high-space-ratio", unit: Unit::Ratio, field: |all| &mut all.ample_up_to },
    Setting { name: "min-hot-byte-rate", unit: Unit::Count(1, u32::MAX as u64), field: |all| &mut all.hot_load_min },
];

/// Settings of TiKV's PD that Ferrite has no use for, and why.
#[rustfmt::skip]
const WITHOUT_MEANING: [(&[&str], &str); 7] = [
    (&["tolerant-size-ratio", "region-score-formula-version"],
        "a replica moves when two stores differ by 5% plus twice its size; use `store weight` to change a store's share"),
    (&["patrol-region-interval", "patrol-region-worker-count", "scheduler-max-waiting-operator"],
        "PD checks each region when its heartbeat arrives, and all regions when a store or a rule changes"),
    (&["enable-joint-consensus", "enable-make-up-replica", "enable-remove-down-replica", "enable-remove-extra-replica",
        "enable-replace-offline-replica"],
        "this is always on; set replica-schedule-limit to 0 to stop repairs"),
    (&["hot-region-cache-hits-threshold", "hot-regions-reserved-days", "hot-regions-write-interval"],
        "only min-hot-byte-rate and hot-region-schedule-limit tune the hot region scheduler"),
    (&["enable-witness", "witness-schedule-limit", "switch-witness-interval"], "there are no witness replicas"),
    (&["store-limit-version", "store-limit-mode"], "use `store limit` and max-snapshot-count to pace moves"),
    (&["enable-one-way-merge"], "a small region merges into either neighbour"),
];

/// The value of every setting. A limit counts concurrent operators, and 0 disables its scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    pub leader_limit: u64,
    pub region_limit: u64,
    pub replica_limit: u64,
    pub hot_limit: u64,
    pub merge_limit: u64,
    pub merge_mib_max: u64,
    pub merge_keys_max: u64,
    pub merge_after_ms: u64,
    pub down_after_ms: u64,
    /// Concurrent snapshots to a store that has no store limit.
    pub arriving_max: u64,
    pub location_replacement: u64,
    /// A store with more lagging peers gets no new ones. Zero is unlimited.
    pub pending_max: u64,
    /// The used fractions of a disk that set [`fleet::SpaceMarks`].
    pub full_above: u64,
    pub ample_up_to: u64,
    /// The load per second from which a region is hot.
    pub hot_load_min: u64,
}

/// The changed settings in the replicated state, by name and by whether they are temporary. Permanent values sort first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overrides(BTreeMap<(String, bool), SettingValue>);

impl Setting {
    /// Looks up a setting by name.
    pub fn find(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    pub fn get(&self, mut settings: Settings) -> u64 {
        *(self.field)(&mut settings)
    }

    fn check(&self, value: Option<u64>) -> Result<u64, String> {
        let (min, max, expected) = match self.unit {
            Unit::Count(min, max) => (min, max, format!("an integer from {min} to {max}")),
            Unit::Millis(min) => (
                min.as_millis() as u64,
                u64::MAX,
                format!("a duration of at least {}", TimeSpan(min)),
            ),
            Unit::Flag => (0, 1, "true or false".to_owned()),
            Unit::Ratio => (1, RATIO_ONE - 1, "a number from 0.001 to 0.999".to_owned()),
        };
        value.filter(|value| (min..=max).contains(value)).ok_or(expected)
    }
}

/// Parses and validates a value as users write it.
pub fn parse(name: &str, text: &str) -> Result<SettingValue, Error> {
    let setting = known(name)?;
    let value = match setting.unit {
        Unit::Count(..) => text.parse().ok(),
        Unit::Millis(_) => text.parse().ok().map(|span: TimeSpan| span.0.as_millis() as u64),
        Unit::Flag => text.parse::<bool>().ok().map(u64::from),
        Unit::Ratio => text.parse().ok().map(|ratio: f64| (ratio * RATIO_ONE as f64).round() as u64),
    };
    let invalid = |expected| invalid_reason(format!("{name} = {text:?}: expected {expected}"));
    Ok(SettingValue {
        name: name.to_owned(),
        value: setting.check(value).map_err(invalid)?,
        until_seconds: 0,
    })
}

impl Settings {
    /// The defaults for a member's `pd.merge-after`, which disables merging if it is zero.
    pub fn defaults(merge_after: Duration) -> Settings {
        Settings {
            leader_limit: OPERATORS_MAX,
            region_limit: MOVES_MAX,
            replica_limit: MOVES_MAX,
            hot_limit: OPERATORS_MAX,
            merge_limit: if merge_after.is_zero() { 0 } else { merges::AT_ONCE },
            merge_mib_max: merges::BYTES_MAX >> 20,
            merge_keys_max: merges::KEYS_MAX,
            merge_after_ms: merge_after.as_millis() as u64,
            down_after_ms: stores::DOWN_AFTER.as_millis() as u64,
            arriving_max: fleet::ARRIVING_MAX,
            location_replacement: 1,
            pending_max: 64,
            full_above: 900,
            ample_up_to: 750,
            hot_load_min: hot::LOAD_MIN,
        }
    }

    pub fn space_marks(&self) -> fleet::SpaceMarks {
        let free = |used: u64| RATIO_ONE.saturating_sub(used) as f64 / RATIO_ONE as f64;
        fleet::SpaceMarks::new(free(self.full_above), free(self.ample_up_to))
    }

    /// How long a store must be unreachable before its replicas are replaced.
    pub fn down_after(&self) -> Duration {
        Duration::from_millis(self.down_after_ms)
    }
}

impl Overrides {
    /// Restores the contents of a snapshot.
    pub fn new(values: Vec<SettingValue>) -> Overrides {
        Overrides(
            values
                .into_iter()
                .map(|value| ((value.name.clone(), value.until_seconds != 0), value))
                .collect(),
        )
    }

    pub fn to_record(&self) -> Vec<SettingValue> {
        self.0.values().cloned().collect()
    }

    /// Applies all values of the patch or none.
    pub fn apply(&mut self, patch: &SettingsPatch) -> Result<(), Error> {
        for SettingValue { name, value, .. } in &patch.values {
            let invalid = |expected| invalid_reason(format!("{name} = {value}: expected {expected}"));
            known(name)?.check(Some(*value)).map_err(invalid)?;
        }
        let until_seconds = patch.ttl_seconds.map_or(0, |ttl| patch.now_seconds.saturating_add(ttl));
        for value in patch.values.iter().cloned() {
            let key = (value.name.clone(), patch.ttl_seconds.is_some());
            match patch.ttl_seconds {
                Some(0) => self.0.remove(&key),
                _ => self.0.insert(key, SettingValue { until_seconds, ..value }),
            };
        }
        Ok(())
    }

    /// Returns `defaults` with the values that are in effect at `now_seconds`.
    pub fn resolve(&self, defaults: Settings, now_seconds: u64) -> Settings {
        let mut settings = defaults;
        for value in self
            .0
            .values()
            .filter(|value| value.until_seconds == 0 || now_seconds < value.until_seconds)
        {
            if let Some(setting) = Setting::find(&value.name) {
                *(setting.field)(&mut settings) = value.value;
            }
        }
        settings
    }
}

fn known(name: &str) -> Result<&'static Setting, Error> {
    Setting::find(name).ok_or_else(|| {
        if let Some((_, reason)) = WITHOUT_MEANING.iter().find(|(names, _)| names.contains(&name)) {
            return invalid_reason(format!("setting {name:?} has no meaning in Ferrite: {reason}"));
        }
        let names = SETTINGS.each_ref().map(|setting| setting.name).join(", ");
        invalid_reason(format!(
            "setting {name:?} is not supported; the scheduling settings are {names}"
        ))
    })
}
