//! Path building: finds a chain from a leaf to a trusted certificate that satisfies every constraint on it.
//!
//! Invariant: a trusted certificate is checked like any other, except for its own signature. So one that is not a CA
//! authenticates only itself, and a trusted CA's validity, path length, key usages and name constraints all apply.

use std::borrow::Cow;
use std::collections::BTreeSet;

use x509_parser::oid_registry::Oid;

use super::certificate::{Certificate, Malformed};
use super::policies;
pub use super::signature::SignatureError;
use super::signature::{PublicKey, RSA_BYTES_MAX};

/// Limits the work for one handshake, and the recursion depth. Go has the same limit.
const SIGNATURE_CHECKS_MAX: usize = 100;

const ANY_EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1D, 37, 0];

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Usage {
    Client,
    Server,
}

/// Why a chain is rejected. Certificates are identified by their common names.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub enum ChainError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("{0:?} has an RSA key of more than 8192 bits")]
    LongKey(String),
    #[error("certificate signed by unknown authority")]
    UnknownAuthority,
    #[error("cannot verify the signature of {0:?}: {1}")]
    Signature(String, SignatureError),
    #[error("{0:?} is not a CA, so it cannot sign certificates")]
    NotCa(String),
    #[error("the key usage of {0:?} lacks keyCertSign, so it cannot sign certificates")]
    KeyUsage(String),
    #[error("the chain exceeds the path length constraint of {0:?}")]
    PathLength(String),
    /// Holds the end of the validity period, in Unix time.
    #[error("a certificate has expired")]
    Expired(i64),
    #[error("a certificate is not valid yet")]
    NotYetValid(i64),
    #[error("{0:?} has the unsupported critical extension {1}")]
    CriticalExtension(String, String),
    #[error("the extended key usage of {0:?} lacks {1}")]
    ExtendedKeyUsage(String, &'static str),
    #[error("the name constraints of {0:?} do not allow {1:?}")]
    NameConstraints(String, String),
    #[error("the chain does not satisfy its certificate policy constraints")]
    Policies,
    #[error("no chain was found within {SIGNATURE_CHECKS_MAX} signature checks")]
    TooComplex,
}

/// Parses a certificate received in a handshake. Large RSA keys are refused because they are expensive to use.
pub fn parse_presented(der: &[u8]) -> Result<Certificate, ChainError> {
    let certificate = Certificate::parse(der)?;
    match &certificate.key {
        PublicKey::Rsa { modulus, .. } if modulus.len() > RSA_BYTES_MAX => {
            Err(ChainError::LongKey(display_name(&certificate)))
        }
        _ => Ok(certificate),
    }
}

/// Verifies `leaf` at Unix time `now`. `intermediates` may be in any order and contain unrelated certificates.
pub fn verify(
    leaf: &Certificate,
    intermediates: &[Certificate],
    roots: &[Certificate],
    usage: Usage,
    now: i64,
) -> Result<(), ChainError> {
    check_usable(leaf, now)?;
    if roots.iter().any(|root| root.der == leaf.der) {
        return check_chain(&[leaf], usage);
    }
    Search { intermediates, roots, usage, now, checks: 0 }.extend(&[leaf])
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    intermediates: &'a [Certificate],
    roots: &'a [Certificate],
    usage: Usage,
    now: i64,
    checks: usize,
}

impl Search<'_> {
    /// Tries each possible issuer of the last certificate of `chain`, which starts with the leaf.
    fn extend(&mut self, chain: &[&Certificate]) -> Result<(), ChainError> {
        let child = chain[chain.len() - 1];
        let roots = issuers(self.roots, child).map(|root| (root, true));
        let mut error = ChainError::UnknownAuthority;
        for (issuer, is_root) in roots.chain(issuers(self.intermediates, child).map(|issuer| (issuer, false))) {
            self.checks += 1;
            if self.checks > SIGNATURE_CHECKS_MAX {
                return Err(ChainError::TooComplex);
            }
            if chain.iter().any(|member| is_same_entity(member, issuer)) {
                continue;
            }
            let extended = [chain, &[issuer]].concat();
            let result = check_issuer(issuer, is_root, chain, self.now)
                .and_then(|()| if is_root { check_chain(&extended, self.usage) } else { self.extend(&extended) });
            match result {
                Ok(()) => return Ok(()),
                // Keep the first specific error, which comes from the likeliest issuer.
                Err(specific) if error == ChainError::UnknownAuthority => error = specific,
                Err(_) => {}
            }
        }
        Err(error)
    }
}

/// The distinct certificates whose subject is the child's issuer. Key identifiers only decide the order.
fn issuers<'a>(pool: &'a [Certificate], child: &Certificate) -> impl Iterator<Item = &'a Certificate> + use<'a> {
    let mut seen = BTreeSet::new();
    let mut candidates: Vec<_> = pool
        .iter()
        .filter(|candidate| candidate.subject.der == child.issuer.der && seen.insert(&candidate.der))
        .collect();
    let authority_key_id = &child.extensions.authority_key_id;
    candidates.sort_by_key(|candidate| {
        let id = &candidate.extensions.subject_key_id;
        (id != authority_key_id, !id.is_empty() && !authority_key_id.is_empty())
    });
    candidates.into_iter()
}

/// Detects loops through cross-signed certificates.
fn is_same_entity(a: &Certificate, b: &Certificate) -> bool {
    a.subject.der == b.subject.der && a.key_info == b.key_info && a.extensions.names.der == b.extensions.names.der
}

/// Checks that `issuer` signed, and is allowed to sign, the last certificate of `chain`.
fn check_issuer(issuer: &Certificate, is_root: bool, chain: &[&Certificate], now: i64) -> Result<(), ChainError> {
    // Before version 3, a certificate has no CA flag; it counts as a CA only if it is trusted.
    if !issuer.extensions.is_ca.unwrap_or(is_root && !issuer.is_v3) {
        return Err(ChainError::NotCa(display_name(issuer)));
    }
    if issuer.extensions.forbids_certificate_signing {
        return Err(ChainError::KeyUsage(display_name(issuer)));
    }
    let child = chain[chain.len() - 1];
    child.signature.verify(&issuer.key).map_err(|error| match error {
        SignatureError::Mismatch => ChainError::UnknownAuthority,
        error => ChainError::Signature(display_name(child), error),
    })?;
    check_usable(issuer, now)?;
    // Unlike RFC 5280, Go also counts self-issued intermediates.
    match issuer.extensions.max_path_length {
        Some(limit) if chain.len() - 1 > limit => Err(ChainError::PathLength(display_name(issuer))),
        _ => Ok(()),
    }
}

/// The checks that apply at every position.
fn check_usable(certificate: &Certificate, now: i64) -> Result<(), ChainError> {
    if let Some(oid) = &certificate.extensions.unhandled_critical {
        return Err(ChainError::CriticalExtension(display_name(certificate), Oid::new(Cow::from(oid)).to_id_string()));
    }
    match (*certificate.validity.start(), *certificate.validity.end()) {
        (start, _) if now < start => Err(ChainError::NotYetValid(start)),
        (_, end) if now > end => Err(ChainError::Expired(end)),
        _ => Ok(()),
    }
}

/// The checks that need the whole chain, from the leaf to the root.
pub(super) fn check_chain(chain: &[&Certificate], usage: Usage) -> Result<(), ChainError> {
    let (required, label): (&[u8], _) = match usage {
        Usage::Server => (&[0x2B, 6, 1, 5, 5, 7, 3, 1], "serverAuth"),
        Usage::Client => (&[0x2B, 6, 1, 5, 5, 7, 3, 2], "clientAuth"),
    };
    for (position, certificate) in chain.iter().enumerate() {
        let usages = &certificate.extensions.extended_key_usages;
        if !usages.is_empty() && !usages.iter().any(|usage| usage == required || usage == ANY_EXTENDED_KEY_USAGE) {
            return Err(ChainError::ExtendedKeyUsage(display_name(certificate), label));
        }
        if let Some(constraints) = &certificate.extensions.name_constraints
            && let Some(san) = chain[..position].iter().find_map(|below| constraints.violation(&below.extensions.names))
        {
            return Err(ChainError::NameConstraints(display_name(certificate), san));
        }
    }
    let path: Vec<_> =
        chain.iter().rev().skip(1).map(|cert| (&cert.extensions.policies, cert.is_self_issued())).collect();
    if policies::are_valid(&path) { Ok(()) } else { Err(ChainError::Policies) }
}

/// The common name, truncated for logging.
fn display_name(certificate: &Certificate) -> String {
    certificate.subject.common_name.chars().take(64).collect()
}
