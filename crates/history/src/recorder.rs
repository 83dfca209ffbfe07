//! [`Recorder`]: the history of clients that run at the same time, on real clocks.

use std::io::{BufWriter, Write as _};

use base::MonoTime;
use parking_lot::Mutex;

use crate::{History, Kind, Op, Record, check};

/// Shared by all clients of a test. Each operation is a process of its own.
#[derive(Debug, Default)]
pub struct Recorder(Mutex<History>);

/// An operation under way. If it is dropped, its outcome stays unknown.
#[must_use]
pub struct Call<'a> {
    recorder: &'a Recorder,
    process: u64,
    op: Op,
}

/// A history that no correct database gives.
#[derive(Debug, thiserror::Error)]
#[error("{what}; the history {kept}")]
pub struct Wrong {
    what: String,
    kept: String,
}

impl Recorder {
    /// Before a put is sent. No other put has this value.
    pub fn put(&self, key: impl Into<String>, value: impl Into<String>) -> Call<'_> {
        let (key, value) = (key.into(), value.into());
        self.invoke(Op::Put { key, value })
    }

    /// Before a get is sent.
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

    /// Puts that were answered with success.
    pub fn acknowledged(&self) -> usize {
        let is_one = |record: &&Record| record.kind == Kind::Ok && record.op.is_write();
        self.0.lock().records().iter().filter(is_one).count()
    }

    /// Whether each key is linearizable. If one is not, the history is kept in a file, as JSON lines.
    pub fn judge(&self) -> Result<(), Wrong> {
        let history = self.0.lock();
        let operations = history.operations().map_err(|error| error.to_string());
        let verdict = operations.and_then(|operations| check::register::check(&operations).map_err(|error| error.to_string()));
        verdict.map_err(|what| Wrong {
            what,
            kept: keep(&history).unwrap_or_else(|error| format!("could not be kept: {error}")),
        })
    }
}

impl Call<'_> {
    /// A put was answered with success.
    pub fn acknowledge(self) {
        let mut history = self.recorder.0.lock();
        history.push(record(self.process, Kind::Ok, self.op));
    }

    /// A get was answered.
    pub fn found(mut self, found: Option<String>) {
        let Op::Get { value, .. } = &mut self.op else {
            panic!("{:?} finds nothing", self.op);
        };
        *value = found;
        self.acknowledge();
    }
}

/// Made under the lock, so that the order of times is that of the records.
fn record(process: u64, kind: Kind, op: Op) -> Record {
    Record {
        process,
        kind,
        time_ns: MonoTime::now().0,
        node: String::new(),
        op,
        why: String::new(),
    }
}

fn keep(history: &History) -> std::io::Result<String> {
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
    fn a_put_without_answer_may_show_and_must_stay_then() {
        let recorder = Recorder::default();
        recorder.put("k", "1").acknowledge();
        drop(recorder.put("k", "2"));
        for value in ["1", "2"] {
            recorder.get("k").found(Some(value.into()));
            recorder.judge().expect("either may be there");
        }
        assert_eq!(recorder.acknowledged(), 1);

        recorder.get("k").found(Some("1".into()));
        let wrong = recorder.judge().expect_err("the old value came back");
        let path = wrong.kept.strip_prefix("is in ").expect("a file");
        let kept = History::read_from(std::fs::read(path).expect("it is there").as_slice()).expect("a history");
        std::fs::remove_file(path).expect("removes");
        assert_eq!(kept.records(), recorder.0.lock().records());
    }
}
