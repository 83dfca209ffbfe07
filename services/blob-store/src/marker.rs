//! What a store tells its next start: how the run before it ended, and whether the machine still has what that run wrote.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::Error;
use crate::journal::sync_dir;

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// By [`crate::Store::close`], which makes all durable first, so that a restart of the machine in between does no harm. Or there was none.
    Clean,
    /// The process was killed. The system went on, and brought all that was written to the disk.
    Killed,
    /// The system may have lost what was not on the disk yet.
    Lost,
}

impl End {
    /// Older versions wrote the last word for whatever was not clean.
    fn word(self) -> &'static str {
        match self {
            End::Clean => "clean",
            End::Killed => "whole",
            End::Lost => "running",
        }
    }
}

/// How the run before ended. After a kill this waits until the disk has what was written, which may fail as late as now.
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

/// Notes how this run will have ended if nothing else is noted.
pub(crate) fn write(dir: &Path, end: End) -> Result<(), Error> {
    if end == End::Lost {
        // In place and without a sync, which may just have failed: any part of it means the same.
        return fs::write(dir.join("marker"), end.word()).map_err(Error::io("write the shutdown marker"));
    }
    let path = dir.join("marker.tmp");
    let written = File::create(&path).and_then(|mut file| {
        writeln!(file, "{} {}", end.word(), system_of(dir).unwrap_or_default())?;
        file.sync_all()?;
        fs::rename(&path, dir.join("marker"))
    });
    written.map_err(Error::io("write the shutdown marker"))?;
    sync_dir(dir)
}

/// Has the system bring everything on the file system of `dir` to the disk.
pub(crate) fn sync_all(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Names the run of the machine and the file system of `dir`, which may be taken out and put back within one. `None` where the system does not tell.
fn system_of(dir: &Path) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::metadata(dir).ok()?.dev()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_believed_of_the_same_system_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        write(dir.path(), End::Killed).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Killed);
        let text = fs::read_to_string(dir.path().join("marker")).expect("reads");
        fs::write(dir.path().join("marker"), format!("{}9\n", text.trim_end())).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Lost, "of another disk");
    }

    /// What failed to sync would be believed after a kill.
    #[test]
    fn doubt_is_noted_where_nothing_new_can_be() {
        let dir = tempfile::tempdir().expect("a folder");
        write(dir.path(), End::Killed).expect("writes");
        fs::create_dir(dir.path().join("marker.tmp")).expect("is in the way");
        write(dir.path(), End::Lost).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), End::Lost);
    }
}
