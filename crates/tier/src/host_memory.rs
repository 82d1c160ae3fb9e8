//! The memory that this process may use: the host's memory, or less in a container or a systemd service.

use std::path::{Path, PathBuf};

/// Root of the control groups (version 2).
const GROUPS: &str = "/sys/fs/cgroup";

/// The limit in MiB; `None` if the system doesn't say.
pub fn limit_mib() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let host = read(Path::new("/proc/meminfo")).and_then(|text| total_mib(&text));
    let group = read(Path::new("/proc/self/cgroup")).and_then(|text| group(&text));
    let limits = group.iter().flat_map(|group| group.ancestors());
    let limits = limits.filter_map(|group| group_limit_mib(&read(&group.join("memory.max"))?));
    host.into_iter().chain(limits).min()
}

/// The host's memory in `/proc/meminfo`.
fn total_mib(text: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(kib.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? >> 10)
}

/// The directory of the group in `/proc/self/cgroup`.
fn group(text: &str) -> Option<PathBuf> {
    let path = text.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(Path::new(GROUPS).join(path))
}

/// A limit in `memory.max`: a number of bytes, or `max`.
fn group_limit_mib(text: &str) -> Option<u64> {
    Some(text.trim().parse::<u64>().ok()? >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_as_linux_writes_them() {
        assert_eq!(total_mib("MemTotal:       24683708 kB\nMemFree: 1 kB\n"), Some(24_105));
        assert_eq!(
            group("0::/system.slice/a.service\n").unwrap(),
            Path::new("/sys/fs/cgroup/system.slice/a.service")
        );
        assert_eq!(group("4:memory:/a\n"), None);
        assert_eq!(
            (group_limit_mib("max\n"), group_limit_mib("67108864\n")),
            (None, Some(64))
        );
    }
}
