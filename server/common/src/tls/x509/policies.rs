//! Certificate policy validation (RFC 5280, section 6.1).
//!
//! etcd accepts any policy, so only the deepest level of the policy tree matters, and only whether it is empty.

use std::collections::BTreeSet;

const ANY_POLICY: &[u8] = &[0x55, 0x1D, 32, 0];

/// The policy extensions of one certificate. Counts are numbers of certificates to skip.
#[derive(Debug, Default)]
pub(super) struct Policies {
    pub(super) asserted: BTreeSet<Vec<u8>>,
    /// Pairs of issuer domain policy and subject domain policy.
    pub(super) mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) require_explicit: Option<usize>,
    pub(super) inhibit_mapping: Option<usize>,
    pub(super) inhibit_any: Option<usize>,
}

/// Whether a path satisfies its policy constraints. `path` runs from below the root to the leaf; each flag says whether
/// that certificate is self-issued.
pub(super) fn are_valid(path: &[(&Policies, bool)]) -> bool {
    let Some(((leaf, _), intermediates)) = path.split_last() else { return true };
    let [mut explicit, mut mapping, mut any] = [path.len() + 1; 3];
    // The policies that the next certificate may assert.
    let mut expected = BTreeSet::from([ANY_POLICY]);
    // After a certificate without policies, Go ignores mappings, even invalid ones.
    let mut has_tree = true;
    for &(policies, is_self_issued) in intermediates {
        let valid = policies.valid_among(&expected, any > 0 || is_self_issued);
        expected = valid.clone();
        for (from, _) in &policies.mappings {
            expected.remove(from.as_slice());
        }
        has_tree &= !policies.asserted.is_empty();
        for (from, to) in policies.mappings.iter().filter(|_| has_tree && mapping > 0) {
            if from == ANY_POLICY || to == ANY_POLICY {
                return false;
            }
            if valid.contains(from.as_slice()) || valid.contains(ANY_POLICY) {
                expected.insert(to);
            }
        }
        for (counter, limit) in [
            (&mut explicit, policies.require_explicit),
            (&mut mapping, policies.inhibit_mapping),
            (&mut any, policies.inhibit_any),
        ] {
            *counter = counter.saturating_sub(usize::from(!is_self_issued)).min(limit.unwrap_or(usize::MAX));
        }
    }
    let is_policy_required = explicit <= 1 || leaf.require_explicit == Some(0);
    !is_policy_required || !leaf.valid_among(&expected, any > 0).is_empty()
}

impl Policies {
    fn valid_among<'a>(&'a self, expected: &BTreeSet<&'a [u8]>, allows_any: bool) -> BTreeSet<&'a [u8]> {
        let named = self.asserted.iter().map(Vec::as_slice).filter(|policy| *policy != ANY_POLICY);
        let mut valid: BTreeSet<_> =
            named.filter(|policy| expected.contains(policy) || expected.contains(ANY_POLICY)).collect();
        if allows_any && self.asserted.contains(ANY_POLICY) {
            valid.extend(expected);
        }
        valid
    }
}
