//! Simulates a power cut at each sync of an operation. It needs no root, and no hook in the code under test.
//!
//! [`record`] runs the operation once, and stops it at each `fsync` and `fdatasync` to note what is not durable yet. That
//! includes the threads and processes that it starts. [`Recording::check`] then builds directories as a cut at those points could
//! have left them, and calls the test's recovery on each. It cuts some of those recoveries in the same way.
//!
//! A cut just before a sync completes can lose everything that an earlier cut since the previous sync could. The model of the
//! disk promises less than ext4 and XFS do:
//!
//! - Each sector of a file, and its length, has any value that was seen since the file's last sync.
//! - Each directory has any list of names that was seen since its own last sync. Syncing a file does not make its name durable.

mod disk;
mod observer;
#[cfg(test)]
mod tests;
pub(crate) mod trap;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use self::disk::{Disk, Image, Loss};
use self::observer::Observer;
use crate::{Capability, has_or_skip, reserve_core};

/// The environment variable for a long run. Every test then cuts at every sync, this many times, with other losses each time.
pub const ROUNDS: &str = "FERRITE_POWER_ROUNDS";

/// How far an operation has promised durability, in a unit that the test chooses. It starts at 0.
#[derive(Debug)]
pub struct Progress(AtomicU64);

/// How many cuts a test checks.
#[derive(Clone, Copy, Debug)]
pub enum Effort {
    /// Every kind of loss at every sync. After this many of the cuts, the recovery is cut at each of its own syncs.
    EverySync { recoveries: usize },
    /// A random loss at this many syncs, for a check that starts processes. [`ROUNDS`] extends it to all syncs.
    Sample(usize),
}

/// The points at which an operation can lose power.
pub struct Recording(Vec<Cut>);

struct Cut {
    disk: Disk,
    progress: u64,
    /// The file whose sync is interrupted, or `None` at the end of the operation.
    syncing: Option<PathBuf>,
}

/// Runs `operation`, which writes below the existing directory `dir`. What `dir` already contains counts as durable.
///
/// The operation must end its threads and processes. If the kernel cannot intercept syncs, this reports a skip, and records no
/// cuts.
pub fn record(dir: &Path, operation: impl FnOnce(&Progress) + Send) -> Recording {
    reserve_core();
    if !has_or_skip(Capability::SyscallTraps) {
        return Recording(Vec::new());
    }
    let cuts = observe(Observer::new(dir), 0, operation);
    assert!(cuts.len() > 1, "the operation synced nothing in {}", dir.display());
    Recording(cuts)
}

impl Progress {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Promises that everything up to `progress` survives a cut from now on.
    pub fn raise(&self, progress: u64) {
        self.0.fetch_max(progress, Ordering::SeqCst);
    }
}

impl Recording {
    /// Calls `recover` with a directory for each cut, and with the progress at that cut. It must panic if it finds a fault.
    pub fn check(&self, effort: Effort, mut recover: impl FnMut(&Path, &Progress) + Send) {
        let rounds = std::env::var(ROUNDS).ok().map(|text| text.parse::<u64>().expect(ROUNDS));
        let all = self.0.len();
        let (losses, cuts, recoveries) = match effort {
            Effort::EverySync { recoveries } => (&Loss::ALL[..], all, recoveries),
            Effort::Sample(_) if rounds.is_some() => (&[Loss::Mixed][..], all, 1),
            Effort::Sample(cuts) => (&[Loss::Mixed][..], cuts, 0),
        };
        let mut checked = 0;
        for round in 0..rounds.unwrap_or(1) {
            let mut previous = Vec::new();
            for (number, cut) in self.0.iter().enumerate() {
                let seed = (round << 32) | number as u64;
                // Spreads `count` choices evenly over the cuts.
                let is_among = |count| ((number + 7 * round as usize) * count + all / 2) % all < count;
                let mut images = Vec::new();
                for &loss in losses.iter().filter(|_| is_among(cuts)) {
                    let image = (cut.progress, cut.disk.after(loss, seed));
                    if !images.contains(&image) && !previous.contains(&image) {
                        cut.check(&image.1, &format!("round {round}, cut {number}, {loss:?}"), &mut recover);
                        checked += 1;
                    }
                    images.push(image);
                }
                previous = images;
                for loss in [Loss::Nothing, Loss::Sectors].into_iter().filter(|_| is_among(recoveries)) {
                    for (second, cut) in (0..).zip(cut.record_recovery(loss, seed, &mut recover)) {
                        let name = format!("round {round}, cut {number}, {loss:?}, and cut {second} of its recovery");
                        cut.check(&cut.disk.after(Loss::Mixed, seed ^ (second << 16)), &name, &mut recover);
                        checked += 1;
                    }
                }
            }
        }
        eprintln!("checked {checked} directories from {all} cuts");
    }
}

impl Cut {
    fn check(&self, image: &Image, name: &str, recover: &mut (impl FnMut(&Path, &Progress) + Send)) {
        let (dir, progress) = (image.write(), Progress(self.progress.into()));
        let run = || trap::without_syncs(|| recover(dir.path(), &progress));
        if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
            let (syncing, progress) = (&self.syncing, self.progress);
            eprintln!("{name}: the power failed at progress {progress}, during the sync of {syncing:?}, and left:\n{image}");
            resume_unwind(panic);
        }
    }

    /// With [`Loss::Nothing`], only the process is killed. What it had not synced can then still be lost in the second cut.
    fn record_recovery(&self, loss: Loss, seed: u64, recover: &mut (impl FnMut(&Path, &Progress) + Send)) -> Vec<Cut> {
        let image = self.disk.after(loss, seed);
        let dir = image.write();
        let observer = match loss {
            Loss::Nothing => Observer::resume(dir.path(), self.disk.clone(), &image),
            _ => Observer::new(dir.path()),
        };
        observe(observer, self.progress, |progress| recover(dir.path(), progress))
    }
}

fn observe(mut observer: Observer, progress: u64, operation: impl FnOnce(&Progress) + Send) -> Vec<Cut> {
    let (progress, mut cuts) = (Progress(progress.into()), Vec::new());
    let cut = |observer: &Observer, syncing| Cut {
        disk: observer.disk.clone(),
        progress: progress.get(),
        syncing,
    };
    let on_call = |synced: Option<&Path>| {
        observer.scan();
        if let Some((node, link)) = synced.and_then(|link| Some((observer.node_at(link)?, link))) {
            cuts.push(cut(&observer, link.read_link().ok()));
            observer.disk.sync(node);
        }
    };
    trap::intercept(on_call, || operation(&progress));
    observer.scan();
    cuts.push(cut(&observer, None));
    cuts
}
