//! The shutdown marker. It records how the previous run ended, and so whether that run's writes can be trusted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base::durable::{self, Step};

use crate::Error;
use crate::error::ignore_disk_full;
use crate::journal::sync_dir;

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// By [`crate::Store::close`], which syncs everything first, so a later reboot is harmless. Also the value for a new store.
    Clean,
    /// The process was killed, but the kernel kept running and has written everything to disk.
    Killed,
    /// Writes that were not on disk yet may have been lost.
    Lost,
}

impl End {
    /// Returns the word in the marker file. Older versions wrote `running` for every unclean end.
    fn word(self) -> &'static str {
        match self {
            End::Clean => "clean",
            End::Killed => "whole",
            End::Lost => "running",
        }
    }
}

/// Returns how the previous run ended. After a kill, it syncs the file system, because writeback can still fail.
pub(crate) fn read(dir: &Path) -> io::Result<End> {
    let text = match fs::read_to_string(dir.join("marker")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(End::Clean),
        other => other?,
    };
    let (word, system) = text.trim_end_matches('\n').split_once(' ').unwrap_or_default();
    Ok(if word == End::Clean.word() {
        End::Clean
    } else if word == End::Killed.word() && system_of(dir).is_some_and(|now| now == system) && sync_all(dir).is_ok() {
        End::Killed
    } else {
        End::Lost
    })
}

/// Records how this run counts as having ended unless the marker is written again.
pub(crate) fn write(dir: &Path, end: End) -> Result<(), Error> {
    if end == End::Lost {
        // Write in place and without a sync, which may just have failed. Any partial write also reads as `Lost`.
        let written = fs::write(dir.join("marker"), end.word()).map_err(Error::io("write the shutdown marker"));
        return if dir.join("marker").exists() {
            ignore_disk_full(written)
        } else {
            written
        };
    }
    let text = format!("{} {}\n", end.word(), system_of(dir).unwrap_or_default());
    let Err(failure) = durable::replace(&dir.join("marker"), &dir.join("marker.tmp"), text.as_bytes()) else {
        return Ok(());
    };
    let error = Error::io("write the shutdown marker")(failure.source);
    if !error.is_full() || failure.step == Step::SyncDir {
        return Err(error);
    }
    overwrite(dir, &text).map_err(Error::io("write the shutdown marker"))?;
    sync_dir(dir)
}

/// Overwrites the marker in place, which needs no free space on most file systems. If that fails too, the marker is left empty,
/// which reads as [`End::Lost`].
fn overwrite(dir: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(dir.join("marker"))?;
    let len = file.write_all(text.as_bytes()).map_or(0, |()| text.len());
    file.set_len(len as u64)?;
    file.sync_all()
}

/// Syncs the whole file system of `dir`.
pub(crate) fn sync_all(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Identifies the current boot and the device of `dir`, which can be removed and reattached within one boot. Returns `None` if
/// either is unknown.
fn system_of(dir: &Path) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::metadata(dir).ok()?.dev()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_trusted_only_on_the_same_boot_and_device() {
        let dir = tempfile::tempdir().expect("a folder");
        write(dir.path(), End::Killed).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Killed);
        let text = fs::read_to_string(dir.path().join("marker")).expect("reads");
        fs::write(dir.path().join("marker"), format!("{}9\n", text.trim_end())).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Lost, "the device differs");
    }

    /// Otherwise data that failed to sync would be trusted after a kill.
    #[test]
    fn lost_is_recorded_even_if_no_file_can_be_created() {
        let dir = tempfile::tempdir().expect("a folder");
        write(dir.path(), End::Killed).expect("writes");
        fs::create_dir(dir.path().join("marker.tmp")).expect("is in the way");
        write(dir.path(), End::Lost).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Lost);
    }
}
