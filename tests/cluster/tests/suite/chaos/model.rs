//! The values that keys with a single writer may have. [`Model`] knows the current ones, and `history::timeline` the past ones.
//!
//! A write with an unknown outcome may take effect late, even after a later write was acknowledged. It therefore stays possible
//! until a read returns it, or until it is so old that no connection can still hold its request.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use base::MonoTime;

/// Longer than any pause of a process, plus any deadline.
const REQUEST_LIFETIME: Duration = Duration::from_secs(90);

pub use history::timeline::{Kind, Value};

#[derive(Clone, Debug, Default)]
pub struct Model(BTreeMap<String, Register>);

#[derive(Clone, Debug, Default)]
struct Register {
    current: Value,
    /// Writes with an unknown outcome, and when they were sent.
    undetermined: Vec<(Value, MonoTime)>,
}

impl Model {
    pub fn on_write(&mut self, key: &str, value: Value) {
        let register = self.register(key);
        register.current = value;
        let now = MonoTime::now();
        register.undetermined.retain(|(_, sent)| now.since(*sent) < REQUEST_LIFETIME);
    }

    pub fn on_undetermined_write(&mut self, key: &str, value: Value) {
        self.register(key).undetermined.push((value, MonoTime::now()));
    }

    /// Fails unless `found` is the current value or that of an undetermined write.
    pub fn on_read(&mut self, key: &str, found: Value) -> Result<()> {
        let register = self.register(key);
        if found != register.current {
            let Some(index) = register.undetermined.iter().position(|(value, _)| *value == found) else {
                bail!("{key} reads {found:?}, expected {register:?}");
            };
            register.undetermined.remove(index);
        }
        self.on_write(key, found);
        Ok(())
    }

    /// Resets all keys to their state in `backup`. Writes that are still in flight stay possible.
    pub fn on_restore(&mut self, backup: &Model) {
        let mut restored = backup.clone();
        let now = MonoTime::now();
        for (key, register) in &mut self.0 {
            register.undetermined.retain(|(_, sent)| now.since(*sent) < REQUEST_LIFETIME);
            restored.register(key).undetermined.append(&mut register.undetermined);
        }
        *self = restored;
    }

    fn register(&mut self, key: &str) -> &mut Register {
        self.0.entry(key.to_owned()).or_default()
    }
}

#[test]
fn an_undetermined_write_takes_effect_at_most_once() {
    let value = |name: &str| Some(name.to_owned());
    let mut model = Model::default();
    model.on_write("k", value("1"));
    assert!(model.on_read("k", None).is_err());

    model.on_undetermined_write("k", value("2"));
    model.on_write("k", value("3"));
    assert!(model.on_read("k", value("1")).is_err());
    model.on_read("k", value("3")).unwrap();
    model.on_read("k", value("2")).unwrap();
    assert!(model.on_read("k", value("3")).is_err());

    let backup = model.clone();
    model.on_write("k", value("4"));
    assert!(model.on_read("k", value("2")).is_err());
    model.on_restore(&backup);
    assert!(model.on_read("k", value("4")).is_err());
    model.on_read("k", value("2")).unwrap();
}
