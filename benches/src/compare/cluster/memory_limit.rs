//! Limits the memory of a server, including its page cache, with a cgroup. It requires root.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use base::ByteSize;

pub struct MemoryLimit {
    /// A program and its arguments, which replaces itself with the server inside the limit.
    pub wrapper: Vec<String>,
    /// The group of cgroup v1, which is removed on drop. The server must have exited by then.
    group: Option<PathBuf>,
}

impl MemoryLimit {
    /// With cgroup v1, creates a group below that of this process. With v2, systemd owns the groups and creates one.
    pub fn create(limit: ByteSize) -> Result<MemoryLimit> {
        static GROUPS: AtomicU64 = AtomicU64::new(0);
        let Some(parent) = own_v1_group(&fs::read_to_string("/proc/self/cgroup").context("read this process's cgroups")?) else {
            let line = format!("systemd-run --scope --quiet -p MemorySwapMax=0 -p MemoryMax={}", limit.0);
            return Ok(MemoryLimit {
                wrapper: line.split(' ').map(str::to_owned).collect(),
                group: None,
            });
        };
        let number = GROUPS.fetch_add(1, Ordering::Relaxed);
        let group = parent.join(format!("ferrite-bench-{}-{number}", std::process::id()));
        fs::create_dir(&group).with_context(|| format!("create the cgroup {}, which requires root", group.display()))?;
        let (file, name) = (group.join("memory.limit_in_bytes"), group.display().to_string());
        let script = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
        let created = MemoryLimit {
            wrapper: vec!["sh".to_owned(), "-c".to_owned(), script.to_owned(), name],
            group: Some(group),
        };
        fs::write(&file, limit.0.to_string()).with_context(|| format!("write {}", file.display()))?;
        Ok(created)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        if let Some(group) = &self.group
            && let Err(error) = fs::remove_dir(group)
        {
            eprintln!("warning: cannot remove the cgroup {}: {error}", group.display());
        }
    }
}

fn own_v1_group(cgroups: &str) -> Option<PathBuf> {
    let (_, group) = cgroups.lines().find_map(|line| line.split_once(":memory:/"))?;
    Some(Path::new("/sys/fs/cgroup/memory").join(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_nested_in_that_of_this_process() {
        let group = own_v1_group("5:devices:/\n4:memory:/jobs/7\n0::/\n");
        assert_eq!(group, Some(PathBuf::from("/sys/fs/cgroup/memory/jobs/7")));
        assert_eq!(own_v1_group("0::/user.slice\n"), None);
    }
}
