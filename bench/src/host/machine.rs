//! Describes the benchmark machine, without host or user names.

use std::fs;
use std::thread::available_parallelism;

/// The machine details needed to interpret the results.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Machine {
    /// CPUs available to this process.
    pub cores: usize,
    /// CPU model name.
    pub processor: String,
    pub memory_mib: u64,
    /// Kernel release.
    pub kernel: String,
}

impl Machine {
    pub fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        Self {
            cores: available_parallelism().map_or(1, usize::from),
            processor: field(&read("/proc/cpuinfo"), "model name").unwrap_or_else(|| "unknown".to_owned()),
            memory_mib: memory_mib(&read("/proc/meminfo")).unwrap_or(0),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        }
    }
}

/// The value of the first `name : value` line.
fn field(text: &str, name: &str) -> Option<String> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(key, _)| key.trim() == name)?;
    Some(value.trim().to_owned())
}

fn memory_mib(meminfo: &str) -> Option<u64> {
    let kib: u64 = field(meminfo, "MemTotal")?.strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib / 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_parsed_from_meminfo() {
        let meminfo = "MemTotal:       24684084 kB\nMemFree:        1024 kB\n";
        assert_eq!(memory_mib(meminfo), Some(24_105));
        assert_eq!(memory_mib("MemFree: 1 kB\n"), None);
        assert_eq!(memory_mib("MemTotal: many kB\n"), None);
    }

    #[test]
    fn cpu_model_comes_from_first_entry() {
        let cpuinfo = "processor\t: 0\nmodel name\t: A 1\n\nprocessor\t: 1\nmodel name\t: A 2\n";
        assert_eq!(field(cpuinfo, "model name"), Some("A 1".to_owned()));
        assert_eq!(field(cpuinfo, "model"), None);
    }

    #[test]
    fn current_machine_reports_cores_memory_and_kernel() {
        let machine = Machine::detect();
        assert!(0 < machine.cores);
        assert!(0 < machine.memory_mib);
        assert!(!machine.kernel.is_empty());
    }
}
