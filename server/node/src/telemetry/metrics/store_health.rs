//! Metrics of store corruption, repairs and the scrub.

use std::sync::atomic::Ordering;

use detcd_io::stats::ScrubStats;
use detcd_io::store::backend::Backend;
use detcd_io::store::checked::summary::VERSION;
use detcd_services::context::ServerContext;
use prometheus::TextEncoder;

use super::families::Families;

pub(super) fn add<B: Backend>(out: &mut Families, member: &ServerContext<B>, scrub: &ScrubStats, repairs: u64) {
    let health = member.driver().state().store_health();
    add_corruption(out, health.is_corrupt() || 0 < health.unrestored_values.load(Ordering::Relaxed), repairs);
    let help = "Number of corrupt values that this member has restored from its peers since startup.";
    out.counter("etcd_store_restored_values_total", help, health.restored_values.load(Ordering::Relaxed));
    let help = "Version of the store's format. Version 1 has no checksums.";
    let backend = member.store().backend();
    out.gauge("etcd_store_format_version", help, if backend.needs_migration() { 1.0 } else { VERSION.into() });
    if let Ok(bytes) = backend.saved_bytes() {
        let help = "Bytes that compression saves in the store. A backup or an export is this much larger.";
        out.gauge("etcd_store_compression_saved_bytes", help, bytes as f64);
    }
    let help = "Fraction of the store that the current or last scrub has verified.";
    out.gauge("etcd_store_scrub_progress_ratio", help, scrub.progress_ppm.load(Ordering::Relaxed) as f64 / 1e6);
    let help = "Unix time at which the last scrub found the store intact; 0 if none has finished since startup.";
    let last_success = scrub.last_success_seconds.load(Ordering::Relaxed) as f64;
    out.gauge("etcd_store_scrub_last_success_timestamp_seconds", help, last_success);
}

fn add_corruption(out: &mut Families, is_corrupt: bool, repairs: u64) {
    let help = "1 while this member's store is known to be corrupt, 0 otherwise.";
    out.gauge("etcd_store_corrupt", help, f64::from(u8::from(is_corrupt)));
    let help = "Number of times that this member has replaced a corrupt store or WAL. Kept across restarts.";
    out.counter("etcd_store_repairs_total", help, repairs);
}

/// The metrics of a member that has no store.
pub(crate) fn render_while_repairing(repairs: u64) -> String {
    let mut out = Families::default();
    add_corruption(&mut out, true, repairs);
    TextEncoder::new().encode_to_string(&out.into_all()).expect("every metric has a name and a help text")
}
