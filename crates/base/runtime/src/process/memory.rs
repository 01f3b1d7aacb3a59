//! The memory that this process and its children may use.

use std::path::Path;
use std::sync::LazyLock;

static MEMORY: LazyLock<u64> = LazyLock::new(|| {
    let physical = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |machine| machine.ram_total());
    // A kernel without cgroups has no limits.
    let own_groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &own_groups);
    limit.map_or(physical, |limit| limit.min(physical))
});

/// Returns the size of the machine's memory in bytes, or the limit of this process's container or unit if that is
/// lower.
pub fn machine_memory() -> u64 {
    *MEMORY
}

/// Returns the lowest limit of the groups that contain a process. `own_groups` is the content of its
/// `/proc/PID/cgroup`.
fn cgroup_limit(mount_point: &Path, own_groups: &str) -> Option<u64> {
    let limit_of_line = |line: &str| {
        let (controllers, own) = line.split_once(':')?.1.split_once(":/")?;
        let (root, file) = match controllers {
            "" => (mount_point.to_owned(), "memory.max"),
            "memory" => (mount_point.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |group: &Path| {
            let text = std::fs::read_to_string(root.join(group).join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        };
        Path::new(own).ancestors().filter_map(read).min()
    };
    own_groups.lines().filter_map(limit_of_line).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_applies() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("unit/manager")).unwrap();
        assert_eq!(cgroup_limit(root.path(), "0::/unit/manager\n"), None);
        for (group, limit) in [("", "900"), ("unit", "500"), ("unit/manager", "max")] {
            std::fs::write(root.path().join(group).join("memory.max"), limit).unwrap();
        }
        assert_eq!(cgroup_limit(root.path(), "0::/unit/manager\n"), Some(500));
        assert_eq!(cgroup_limit(root.path(), "0::/\n"), Some(900));
    }
}
