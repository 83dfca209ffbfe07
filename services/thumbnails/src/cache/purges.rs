//! A persistent log of when each source was purged.
//!
//! Each record has 24 bytes: the first 16 bytes of the SHA-256 of the source URL, and the time in milliseconds since the Unix
//! epoch (little-endian). The latest time of a source wins. A record truncated by a crash is ignored.
//!
//! A purge applies at once, and is saved in a second step. Lookups therefore never wait for the disk. In a third step, `disk`
//! erases its results.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use blob_store::{Key, private};
use parking_lot::Mutex;

const RECORD: usize = 24;
/// The limit on tracked sources. Above it, the older half is dropped, and the newest dropped purge applies to all sources.
const SOURCES_MAX: usize = 100_000;
/// No real time is later.
const TIME_MS_MAX: u64 = 1 << 44;

/// The hash that stands for a source.
pub type Name = [u8; 16];

/// The purge times, in memory and on disk.
#[derive(Default)]
pub struct Purges {
    state: Mutex<State>,
    /// It is locked before `state`.
    log: Option<Mutex<Log>>,
}

struct Log {
    file: File,
    /// The end of the synced records. The next write starts here, and so replaces what a failed one has left.
    len: u64,
}

#[derive(Default)]
struct State {
    times: HashMap<Name, u64>,
    /// Results up to this time are invalid, regardless of their source.
    all: u64,
    /// The records that the log lacks.
    unsaved: HashMap<Name, u64>,
    /// The purges whose results may still be on disk.
    unerased: HashMap<Name, u64>,
}

/// The record key of a purge that applies to all sources.
const ALL: Name = [0; 16];

impl Purges {
    /// Opens the log and replays its records.
    pub fn open(path: &Path) -> std::io::Result<Purges> {
        let mut bytes = Vec::new();
        private::restrict(path)?;
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .mode(private::FILE_MODE)
            .open(path)?;
        if let Some(folder) = path.parent() {
            File::open(folder)?.sync_all()?;
        }
        file.read_to_end(&mut bytes)?;
        let (mut state, mut len) = (State::default(), 0);
        for record in bytes.as_chunks::<RECORD>().0 {
            let (source, time) = record.split_first_chunk().expect("a record starts with a name");
            let time = u64::from_le_bytes(time.try_into().expect("eight bytes are left"));
            if time > TIME_MS_MAX {
                // The records from here on cannot be trusted, so any source may have been purged.
                tracing::warn!(path = %path.display(), "the list of purges is damaged; all cached results are rendered again");
                state.apply(ALL, base::WallTime::now().0);
                file.write_all_at(&encode(&ALL, state.all), len)?;
                file.sync_data()?;
                len += RECORD as u64;
                break;
            }
            state.apply(*source, time);
            len += RECORD as u64;
        }
        file.set_len(len)?;
        // The previous process may have stopped before it erased them.
        state.unerased = state.times.clone();
        Ok(Purges {
            state: Mutex::new(state),
            log: Some(Mutex::new(Log { file, len })),
        })
    }

    /// Returns when `source` was last purged, in milliseconds since the Unix epoch, or 0 if it never was.
    pub fn time(&self, source: &str) -> u64 {
        let state = self.state.lock();
        if state.times.is_empty() {
            return state.all;
        }
        state.times.get(&name(source)).copied().unwrap_or(0).max(state.all)
    }

    /// Applies a purge. It outlasts the process once [`Purges::save`] has succeeded.
    pub fn purge(&self, source: &str, time_ms: u64) {
        self.add(&mut self.state.lock(), name(source), time_ms);
    }

    /// Applies the purge of another server, unless it is known or its time is impossible. Returns true if it was new.
    pub fn adopt(&self, source: Name, time_ms: u64) -> bool {
        let mut state = self.state.lock();
        let known_ms = state.times.get(&source).copied().unwrap_or(0).max(state.all);
        let is_new = known_ms < time_ms && time_ms <= TIME_MS_MAX;
        if is_new {
            self.add(&mut state, source, time_ms);
        }
        is_new
    }

    /// Returns the purges whose results may still be on disk.
    pub fn unerased(&self) -> HashMap<Name, u64> {
        self.state.lock().unerased.clone()
    }

    /// Records that the results of what [`Purges::unerased`] returned are erased.
    pub fn set_erased(&self, erased: &HashMap<Name, u64>) {
        let mut state = self.state.lock();
        state.unerased.retain(|source, time| erased.get(source) != Some(time));
    }

    fn add(&self, state: &mut State, source: Name, time_ms: u64) {
        state.add(source, time_ms);
        if self.log.is_some() && state.unerased.len() < 2 * SOURCES_MAX {
            let unerased = state.unerased.entry(source).or_default();
            *unerased = time_ms.max(*unerased);
        }
        if state.times.len() > SOURCES_MAX {
            let mut times: Vec<u64> = state.times.values().copied().collect();
            times.sort_unstable();
            let all = times[times.len() / 2];
            state.unsaved.retain(|_, time| *time > all);
            state.add(ALL, all);
        }
    }

    /// Writes and syncs all purges so far, including those that an earlier call failed to save.
    pub fn save(&self) -> std::io::Result<()> {
        let Some(mut log) = self.log.as_ref().map(Mutex::lock) else {
            return Ok(());
        };
        let saved = self.state.lock().unsaved.clone();
        if saved.is_empty() {
            return Ok(());
        }
        let bytes: Vec<u8> = saved.iter().flat_map(|(source, time)| encode(source, *time)).collect();
        log.file.write_all_at(&bytes, log.len)?;
        log.file.sync_data()?;
        log.len += bytes.len() as u64;
        self.state
            .lock()
            .unsaved
            .retain(|source, time| saved.get(source) != Some(time));
        Ok(())
    }
}

impl State {
    fn add(&mut self, source: Name, time: u64) {
        self.apply(source, time);
        let unsaved = self.unsaved.entry(source).or_default();
        *unsaved = time.max(*unsaved);
    }

    fn apply(&mut self, source: Name, time: u64) {
        if source == ALL {
            self.all = self.all.max(time);
            let all = self.all;
            self.times.retain(|_, time| *time > all);
        } else {
            let latest = self.times.entry(source).or_default();
            *latest = time.max(*latest);
        }
    }
}

fn encode(source: &Name, time: u64) -> Vec<u8> {
    [&source[..], &time.to_le_bytes()].concat()
}

pub fn name(source: &str) -> Name {
    Key::sha256(source.as_bytes()).0[..16]
        .try_into()
        .expect("a digest has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn must_save(purges: &Purges, source: &str, time_ms: u64) {
        purges.purge(source, time_ms);
        purges.save().expect("writes");
    }

    #[test]
    fn half_a_record_does_not_hide_later_purges() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("purges");
        let purges = Purges::open(&path).expect("opens");
        // A write on a full disk leaves this.
        std::fs::write(&path, name("a")).expect("writes");
        must_save(&purges, "b", 7);
        assert_eq!(Purges::open(&path).expect("opens").time("b"), 7);

        // A record that follows the half one is at a wrong offset.
        std::fs::write(&path, [&name("a")[..], &encode(&name("b"), 7)].concat()).expect("writes");
        let [first, second] = [(); 2].map(|()| Purges::open(&path).expect("opens").time("b"));
        assert!(first > 7 && second == first, "{first}, {second}");
    }

    #[test]
    fn purge_log_recovers_from_a_truncated_record() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("purges");
        let purges = Purges::open(&path).expect("opens");
        must_save(&purges, "a", 7);
        must_save(&purges, "a", 5);
        must_save(&purges, "b", 6);
        drop(purges);
        let len = std::fs::metadata(&path).expect("is present").len();
        File::options()
            .write(true)
            .open(&path)
            .expect("opens")
            .set_len(len - 5)
            .expect("cuts");
        let purges = Purges::open(&path).expect("opens");
        assert_eq!((purges.time("a"), purges.time("b"), purges.time("c")), (7, 0, 0));
        must_save(&purges, "c", 9);
        drop(purges);
        assert_eq!(Purges::open(&path).expect("opens").time("c"), 9);
    }

    #[test]
    fn global_purge_drops_older_records() {
        let mut state = State::default();
        for number in 0..10u64 {
            state.apply(name(&number.to_string()), number + 1);
        }
        state.apply(ALL, 5);
        assert_eq!((state.times.len(), state.all), (5, 5));
    }
}
