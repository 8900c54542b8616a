//! The certificate extensions that Go interprets. Any other extension is ignored unless it is critical.

use std::collections::BTreeSet;

use super::certificate::Malformed;
use super::constraints::NameConstraints;
use super::names::AltNames;
use super::policies::Policies;
use super::reader::{INTEGER, OCTET_STRING, OID, Reader, SEQUENCE, constructed, primitive};

const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2B, 6, 1, 5, 5, 7, 1, 1];

#[derive(Debug, Default)]
pub(super) struct Extensions {
    /// The `cA` field; `None` without a basic constraints extension.
    pub(super) is_ca: Option<bool>,
    pub(super) max_path_length: Option<usize>,
    /// The key usage extension lists usages, and `keyCertSign` is not among them.
    pub(super) forbids_certificate_signing: bool,
    /// Object identifiers. Empty means unrestricted.
    pub(super) extended_key_usages: Vec<Vec<u8>>,
    pub(super) names: AltNames,
    pub(super) name_constraints: Option<NameConstraints>,
    pub(super) policies: Policies,
    pub(super) subject_key_id: Vec<u8>,
    pub(super) authority_key_id: Vec<u8>,
    /// The object identifier of a critical extension that is not fully understood.
    pub(super) unhandled_critical: Option<Vec<u8>>,
}

impl Extensions {
    pub(super) fn parse<'a>(list: Reader<'a>) -> Result<Self, Malformed> {
        let extension = |list: &mut Reader<'a>| {
            let mut fields = list.read(SEQUENCE)?;
            Some((fields.oid()?, fields.flag()?, fields.read(OCTET_STRING)?))
        };
        let (mut extensions, mut seen) = (Self::default(), BTreeSet::new());
        for (oid, is_critical, value) in list.all(extension).ok_or(Malformed("extensions"))? {
            if !seen.insert(oid) {
                return Err(Malformed("extensions (one occurs twice)"));
            }
            if !extensions.add(oid, is_critical, value)? && is_critical {
                extensions.unhandled_critical = Some(oid.to_vec());
            }
        }
        Ok(extensions)
    }

    /// Returns whether the extension is fully understood.
    fn add(&mut self, oid: &[u8], is_critical: bool, mut value: Reader<'_>) -> Result<bool, Malformed> {
        // RFC 5280 forbids marking some extensions as critical.
        let mut non_critical = (!is_critical).then_some(value);
        let (name, parsed) = match oid {
            [0x55, 0x1D, 14] => {
                let id = non_critical.as_mut().and_then(|value| value.read(OCTET_STRING));
                ("subject key identifier", id.map(|id| self.subject_key_id = id.0.to_vec()))
            }
            [0x55, 0x1D, 15] => ("key usage", self.key_usage(value)),
            [0x55, 0x1D, 17] => {
                self.names = AltNames::parse(value).ok_or(Malformed("subject alternative name"))?;
                return Ok(!self.names.is_empty());
            }
            [0x55, 0x1D, 19] => ("basic constraints", self.basic_constraints(value)),
            [0x55, 0x1D, 30] => {
                let constraints = NameConstraints::parse(value).ok_or(Malformed("name constraints"))?;
                return Ok(self.name_constraints.insert(constraints).is_fully_understood());
            }
            [0x55, 0x1D, 31] => ("CRL distribution points", distribution_points(value)),
            [0x55, 0x1D, 32] => ("certificate policies", self.policies(value)),
            [0x55, 0x1D, 33] => ("policy mappings", self.policy_mappings(value)),
            [0x55, 0x1D, 35] => ("authority key identifier", non_critical.and_then(|id| self.authority_key_id(id))),
            [0x55, 0x1D, 36] => ("policy constraints", self.policy_constraints(value)),
            [0x55, 0x1D, 37] => {
                let usages = value.read(SEQUENCE).and_then(|list| list.all(|list| list.oid().map(<[u8]>::to_vec)));
                ("extended key usage", usages.map(|usages| self.extended_key_usages = usages))
            }
            [0x55, 0x1D, 54] => ("inhibit anyPolicy", value.integer().map(|n| self.policies.inhibit_any = count(n))),
            AUTHORITY_INFO_ACCESS => ("authority information access", non_critical.and_then(information_access)),
            _ => return Ok(false),
        };
        parsed.map(|()| true).ok_or(Malformed(name))
    }

    fn key_usage(&mut self, mut value: Reader<'_>) -> Option<()> {
        const KEY_CERT_SIGN: u16 = 0x8000 >> 5;
        const DEFINED: u16 = 0xFF80;
        let (_, bytes) = value.bits()?;
        let usages = u16::from_be_bytes([0, 1].map(|index| bytes.get(index).copied().unwrap_or(0))) & DEFINED;
        self.forbids_certificate_signing = usages != 0 && usages & KEY_CERT_SIGN == 0;
        Some(())
    }

    fn basic_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.read(SEQUENCE)?;
        self.is_ca = Some(fields.flag()?);
        self.max_path_length = fields.optional(INTEGER, |length| count(length.into_integer()?))?;
        Some(())
    }

    fn authority_key_id(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.authority_key_id =
            value.read(SEQUENCE)?.optional(primitive(0), |id| Some(id.0.to_vec()))?.unwrap_or_default();
        Some(())
    }

    fn policies(&mut self, mut value: Reader<'_>) -> Option<()> {
        let asserted = &mut self.policies.asserted;
        let policy = |list: &mut Reader<'_>| {
            asserted.insert(list.read(SEQUENCE)?.read(OID)?.into_long_oid()?.to_vec()).then_some(())
        };
        value.read(SEQUENCE)?.all(policy).map(drop)
    }

    fn policy_mappings(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mapping = |list: &mut Reader<'_>| {
            let mut pair = list.read(SEQUENCE)?;
            Some((pair.read(OID)?.0.to_vec(), pair.read(OID)?.0.to_vec()))
        };
        self.policies.mappings = value.read(SEQUENCE)?.all(mapping)?;
        Some(())
    }

    fn policy_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.read(SEQUENCE)?;
        self.policies.require_explicit = fields.optional(primitive(0), Reader::into_integer)?.and_then(count);
        self.policies.inhibit_mapping = fields.optional(primitive(1), Reader::into_integer)?.and_then(count);
        Some(())
    }
}

fn count(integer: i64) -> Option<usize> {
    usize::try_from(integer).ok()
}

/// Only checks the syntax: distribution points are never fetched.
fn distribution_points(mut value: Reader<'_>) -> Option<()> {
    let full_name = |mut name: Reader<'_>| {
        let mut names = name.read(constructed(0))?;
        while names.optional(primitive(6), Some)?.is_some() {}
        Some(())
    };
    value.read(SEQUENCE)?.all(|points| points.read(SEQUENCE)?.optional(constructed(0), full_name)).map(drop)
}

/// Only checks the syntax.
fn information_access(mut value: Reader<'_>) -> Option<()> {
    let description = |list: &mut Reader<'_>| {
        let mut fields = list.read(SEQUENCE)?;
        fields.oid()?;
        fields.optional(primitive(6), |_| Some(()))
    };
    value.read(SEQUENCE)?.all(description).map(drop)
}
