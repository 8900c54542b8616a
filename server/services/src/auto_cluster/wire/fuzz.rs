//! Fuzz target for membership reports. An input is a series of reports, each after a one-byte length.
//!
//! A report without its tag is rejected. With it, a decoded report round-trips, and no decision panics on it.

use detcd_core::ids::MemberId;
use detcd_core::membership::auto_cluster::admission::{self, ArchiveState};
use detcd_core::membership::auto_cluster::recovery::{self, Record};
use detcd_core::membership::auto_cluster::{Report, State, Survey};
use ring::hmac;

use super::{Codec, signed_bytes};

const REQUEST: &[u8] = b"request";

/// Returns whether a report was decoded.
#[must_use]
pub fn survey(mut input: &[u8]) -> bool {
    let codec = Codec { key: hmac::Key::new(hmac::HMAC_SHA256, b""), entries: ["a", "b", "c"].map(Into::into).into() };
    let mut survey = Survey::default();
    while let Some(body) = input.split_off_first().and_then(|length| input.split_off(..usize::from(*length))) {
        let signed = [hmac::sign(&codec.key, &signed_bytes(REQUEST, body)).as_ref(), body].concat();
        assert!(codec.decode_report(b"another request", &signed).is_err() && codec.decode_query(&signed).is_none());
        if let Ok(report) = codec.decode_report(REQUEST, &signed) {
            let again = codec.decode_report(REQUEST, &codec.encode_report(REQUEST, &report));
            assert_eq!(again.ok().as_ref(), Some(&report));
            survey.record(report.slot, report);
        }
    }
    for slot in 0..3 {
        let state = State::Empty { roster: Vec::new(), has_snapshot: false };
        let local = Report { slot, id: MemberId(slot as u64 + 1), size: 3, fence: Record::default(), state };
        let _ = admission::decide(&local, &survey, ArchiveState::Empty);
    }
    for local in survey.reports().filter(|report| matches!(report.state, State::Fenced { .. })) {
        let _ = recovery::decide(&Report { size: 3, ..local.clone() }, local.fence, &survey);
    }
    survey.reports().next().is_some()
}

#[cfg(test)]
mod tests {
    #[test]
    fn reports_seeds_and_their_variants_pass() {
        detcd_tests::seeds::replay("reports", super::survey);
    }
}
