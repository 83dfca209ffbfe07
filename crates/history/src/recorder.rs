//! [`Recorder`]: records the history of concurrent clients with the real clock.

use std::io::{BufWriter, Write as _};

use base::MonoTime;
use parking_lot::Mutex;

use crate::{History, Kind, Op, Record, check};

/// All clients of a test share one recorder. Each operation gets its own process number.
#[derive(Debug, Default)]
pub struct Recorder(Mutex<History>);

/// An operation in flight. If it is dropped, its outcome stays unknown.
#[must_use]
pub struct Call<'a> {
    recorder: &'a Recorder,
    process: u64,
    op: Op,
}

/// The history is invalid or not linearizable.
#[derive(Debug, thiserror::Error)]
#[error("{reason}; the history {saved}")]
pub struct CheckFailure {
    reason: String,
    saved: String,
}

impl Recorder {
    /// Records the invocation of a put. Call it before sending the request, with a unique value.
    pub fn put(&self, key: impl Into<String>, value: impl Into<String>) -> Call<'_> {
        let (key, value) = (key.into(), value.into());
        self.invoke(Op::Put { key, value })
    }

    /// Records the invocation of a get. Call it before sending the request.
    pub fn get(&self, key: impl Into<String>) -> Call<'_> {
        let key = key.into();
        self.invoke(Op::Get { key, value: None })
    }

    fn invoke(&self, op: Op) -> Call<'_> {
        let mut history = self.0.lock();
        let process = history.records().len() as u64;
        history.push(record(process, Kind::Invoke, op.clone()));
        Call {
            recorder: self,
            process,
            op,
        }
    }

    /// Returns the number of acknowledged puts.
    pub fn acknowledged(&self) -> usize {
        let is_acknowledged = |record: &&Record| record.kind == Kind::Ok && record.op.is_write();
        self.0.lock().records().iter().filter(is_acknowledged).count()
    }

    /// Checks that each key is linearizable. On failure, saves the history to a temporary file as JSON lines.
    pub fn check(&self) -> Result<(), CheckFailure> {
        let history = self.0.lock();
        let operations = history.operations().map_err(|error| error.to_string());
        let result = operations.and_then(|operations| check::register::check(&operations).map_err(|error| error.to_string()));
        result.map_err(|reason| CheckFailure {
            reason,
            saved: save(&history).unwrap_or_else(|error| format!("could not be saved: {error}")),
        })
    }
}

impl Call<'_> {
    /// Records the success of a put.
    pub fn acknowledge(self) {
        let mut history = self.recorder.0.lock();
        history.push(record(self.process, Kind::Ok, self.op));
    }

    /// Records the result of a get.
    pub fn found(mut self, found: Option<String>) {
        let Op::Get { value, .. } = &mut self.op else {
            panic!("{:?} is not a get", self.op);
        };
        *value = found;
        self.acknowledge();
    }
}

/// The caller holds the lock, so that the times are in the order of the records.
fn record(process: u64, kind: Kind, op: Op) -> Record {
    Record {
        process,
        kind,
        time_ns: MonoTime::now().0,
        node: String::new(),
        op,
        reason: String::new(),
    }
}

fn save(history: &History) -> std::io::Result<String> {
    let (file, path) = tempfile::Builder::new()
        .prefix("history-")
        .suffix(".jsonl")
        .tempfile()?
        .keep()?;
    let mut out = BufWriter::new(file);
    history.write_to(&mut out)?;
    out.flush()?;
    Ok(format!("is in {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unacknowledged_put_may_take_effect_but_cannot_be_undone() {
        let recorder = Recorder::default();
        recorder.put("k", "1").acknowledge();
        drop(recorder.put("k", "2"));
        for value in ["1", "2"] {
            recorder.get("k").found(Some(value.into()));
            recorder.check().expect("both values are allowed");
        }
        assert_eq!(recorder.acknowledged(), 1);

        recorder.get("k").found(Some("1".into()));
        let failure = recorder.check().expect_err("the old value came back");
        let path = failure.saved.strip_prefix("is in ").expect("a file");
        let saved = History::read_from(std::fs::read(path).expect("the file exists").as_slice()).expect("a history");
        std::fs::remove_file(path).expect("removes");
        assert_eq!(saved.records(), recorder.0.lock().records());
    }
}
