//! Process metrics from the OS, in addition to those of the `prometheus` crate's process collector.

use std::fs;
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit};

use super::families::Families;
use crate::transport::connection_limit::ConnectionSlots;

/// Resource limits, open files, delayed connections, and the traffic of the process's network namespace.
pub(super) fn add(out: &mut Families, connection_limits: &[Arc<ConnectionSlots>]) {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    out.gauge("os_fd_limit", "Maximum number of open file descriptors.", limit as f64);
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor used to read the directory.
        out.gauge("os_fd_used", "Number of open file descriptors.", open.count().saturating_sub(1) as f64);
    }
    let help = "Total number of connections that had to wait because the connection limit was reached.";
    let mut delayed = out.counters("etcd_network_connections_delayed_total", help);
    connection_limits.iter().for_each(|listener| delayed.count(&[("port", listener.port)], listener.delayed()));
    if let Ok((bytes, _)) = getrlimit(Resource::RLIMIT_AS) {
        let help = "Virtual memory limit of the process in bytes.";
        out.gauge("process_virtual_memory_max_bytes", help, bytes as f64);
    }
    if let Some((received, sent)) = fs::read_to_string("/proc/self/net/netstat").ok().as_deref().and_then(parse_octets)
    {
        let help = "Total bytes received over the network.";
        out.counter("process_network_receive_bytes_total", help, received);
        out.counter("process_network_transmit_bytes_total", "Total bytes sent over the network.", sent);
    }
}

/// Parses received and sent bytes from the two `IpExt` lines: the first has the names, the second the values.
fn parse_octets(netstat: &str) -> Option<(u64, u64)> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (names, values) = (lines.next()?, lines.next()?);
    let find = |wanted: &str| {
        let mut pairs = names.split_whitespace().zip(values.split_whitespace());
        pairs.find(|(name, _)| *name == wanted)?.1.parse().ok()
    };
    Some((find("InOctets")?, find("OutOctets")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netstat_counters_are_found_by_name() {
        let text = "TcpExt: InOctets\nTcpExt: 9\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 1 20 300\n";
        assert_eq!(parse_octets(text), Some((20, 300)));
        assert_eq!(parse_octets("IpExt: InOctets\n"), None);
    }
}
