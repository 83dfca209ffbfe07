//! The physical memory, limited by the cgroup and its ancestors.

use std::path::{Path, PathBuf};

use crate::UNKNOWN_MEMORY_BYTES;

pub fn memory_bytes(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let physical = physical_bytes(&text("/proc/meminfo")).unwrap_or(UNKNOWN_MEMORY_BYTES);
    let files = limit_files(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"));
    // A group without a limit has `max`, or a number near the largest.
    let limits = files.iter().filter_map(|file| read(file)?.trim().parse::<u64>().ok());
    limits.fold(physical, u64::min)
}

fn physical_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Lists the files with the memory limits of the process's cgroup and of its visible ancestors.
fn limit_files(cgroups: &str, mountinfo: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for mount in mountinfo.lines() {
        let Some((fields, source)) = mount.split_once(" - ") else {
            continue;
        };
        let (fields, source): (Vec<_>, Vec<_>) = (fields.split(' ').collect(), source.split(' ').collect());
        let (controller, names) = match source[..] {
            ["cgroup2", ..] => ("", &["memory.max", "memory.high"][..]),
            ["cgroup", _, options] if has_item(options, "memory") => ("memory", &["memory.limit_in_bytes"][..]),
            _ => continue,
        };
        let (Some([root, mount_point]), Some(group)) = (fields.get(3..5), group_of(cgroups, controller)) else {
            continue;
        };
        // In a container the mount shows only a part of the hierarchy.
        let group = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        for dir in group.ancestors() {
            files.extend(names.iter().map(|name| Path::new(mount_point).join(dir).join(name)));
        }
    }
    files
}

/// Returns the process's group in the hierarchy of `controller`, which is empty for cgroup v2.
fn group_of<'a>(cgroups: &'a str, controller: &str) -> Option<&'a str> {
    cgroups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        has_item(controllers, controller).then_some(group)
    })
}

fn has_item(list: &str, item: &str) -> bool {
    list.split(',').any(|other| other == item)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 / /cg/memory rw - cgroup cgroup rw,memory\n37 36 0:33 / /cg/cpu rw - cgroup cgroup rw,cpu";
    const V2: &str = "46 36 0:42 / /cg rw,relatime shared:9 - cgroup2 cgroup2 rw";

    fn memory(cgroups: &str, mounts: &str, limits: &[(&str, &str)]) -> u64 {
        let proc = [
            ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n"),
            ("/proc/self/cgroup", cgroups),
            ("/proc/self/mountinfo", mounts),
        ];
        memory_bytes(&|path| {
            let (_, text) = proc.iter().chain(limits).find(|(name, _)| Path::new(name) == path)?;
            Some((*text).to_owned())
        })
    }

    #[test]
    fn memory_without_a_limit_is_the_physical_memory() {
        assert_eq!(memory("0::/a", V2, &[("/cg/a/memory.max", "max\n")]), 1_024_000);
        let unlimited = [("/cg/memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(memory("4:memory:/", V1, &unlimited), 1_024_000);
        assert_eq!(memory("nonsense", "x - cgroup2", &[]), 1_024_000);
        assert_eq!(memory_bytes(&|_| None), UNKNOWN_MEMORY_BYTES);
    }

    #[test]
    fn lowest_limit_of_the_group_and_its_ancestors_applies() {
        let limits = [("/cg/a/b/memory.max", "900\n"), ("/cg/a/memory.max", "700\n")];
        assert_eq!(memory("1:cpu:/x\n0::/a/b", V2, &limits), 700);
        assert_eq!(memory("0::/", V2, &[("/cg/memory.high", "600\n")]), 600);
        let limits = [("/cg/memory/a/memory.limit_in_bytes", "500\n")];
        assert_eq!(memory("1:cpu:/x\n4:memory:/a\n0::/", V1, &limits), 500);
    }

    #[test]
    fn container_sees_its_group_at_the_mount_point() {
        let mounts = "40 36 0:36 /docker/id /cg/memory ro - cgroup cgroup rw,memory";
        let limits = [("/cg/memory/memory.limit_in_bytes", "400\n")];
        assert_eq!(memory("4:memory:/docker/id", mounts, &limits), 400);
    }
}
