//! A cursor over DER. Every method returns `None` for malformed input.

use der::{Decode as _, Length, Reader as _, SliceReader};

pub(super) const BOOLEAN: u8 = 0x01;
pub(in crate::tls) const INTEGER: u8 = 0x02;
pub(in crate::tls) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(in crate::tls) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;
const BIT_STRING: u8 = 0x03;

/// An encoded ASN.1 NULL.
pub(super) const NULL: &[u8] = &[0x05, 0x00];

/// The tag of a primitive context-specific field.
pub(super) const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag of a constructed context-specific field.
pub(in crate::tls) const fn constructed(number: u8) -> u8 {
    0xA0 | number
}

/// The unread input. Like Go, most callers ignore any data after the last field they know.
#[derive(Clone, Copy)]
pub(in crate::tls) struct Reader<'a>(pub(in crate::tls) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) const fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::tls) fn is_at(self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// The tag and contents of the next element.
    pub(super) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let mut reader = SliceReader::new(self.0).ok()?;
        // Multi-byte tags do not occur in certificates.
        let tag = reader.read_byte().ok().filter(|tag| tag & 0x1F != 0x1F)?;
        let length = Length::decode(&mut reader).ok()?;
        let contents = reader.read_slice(length).ok()?;
        self.0 = reader.read_slice(reader.remaining_len()).ok()?;
        Some((tag, contents))
    }

    /// The next element with its header.
    pub(in crate::tls) fn encoded(&mut self) -> Option<&'a [u8]> {
        let before = self.0;
        self.any()?;
        Some(&before[..before.len() - self.0.len()])
    }

    pub(in crate::tls) fn read(&mut self, tag: u8) -> Option<Self> {
        self.any().filter(|(actual, _)| *actual == tag).map(|(_, contents)| Self(contents))
    }

    /// Parses the next element if it has this tag.
    pub(super) fn optional<T>(&mut self, tag: u8, parse: impl FnOnce(Self) -> Option<T>) -> Option<Option<T>> {
        if self.is_at(tag) { parse(self.read(tag)?).map(Some) } else { Some(None) }
    }

    /// Parses all remaining elements.
    pub(in crate::tls) fn all<T>(mut self, mut parse: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.is_empty()).then(|| parse(&mut self))).collect()
    }

    /// A `BOOLEAN DEFAULT FALSE`.
    pub(super) fn flag(&mut self) -> Option<bool> {
        let flag = self.optional(BOOLEAN, |contents| matches!(contents.0, [0 | 0xFF]).then(|| contents.0[0] != 0))?;
        Some(flag.unwrap_or(false))
    }

    /// An object identifier whose arcs fit in 31 bits, as Go requires.
    pub(in crate::tls) fn oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.read(OID)?.into_long_oid()?;
        let fits = |arc: &[u8]| arc.len() < 5 || arc.len() == 5 && arc[0] < 0x88;
        oid.split_inclusive(|byte| *byte < 0x80).all(fits).then_some(oid)
    }

    /// The contents of an object identifier with arcs of any size.
    pub(super) fn into_long_oid(self) -> Option<&'a [u8]> {
        let is_minimal = self.0.split_inclusive(|byte| *byte < 0x80).all(|arc| arc[0] != 0x80);
        (is_minimal && *self.0.last()? < 0x80).then_some(self.0)
    }

    /// The number of unused bits and the bytes of a bit string.
    pub(super) fn bits(&mut self) -> Option<(u8, &'a [u8])> {
        let (&unused, bytes) = self.read(BIT_STRING)?.0.split_first()?;
        let is_valid = unused == 0 || unused < 8 && bytes.last()?.trailing_zeros() >= u32::from(unused);
        is_valid.then_some((unused, bytes))
    }

    /// A non-negative integer of any size: big-endian, without leading zeros.
    pub(in crate::tls) fn unsigned(&mut self) -> Option<&'a [u8]> {
        let bytes = self.read(INTEGER)?.into_minimal().filter(|bytes| bytes[0] < 0x80)?;
        Some(bytes.strip_prefix(&[0]).unwrap_or(bytes))
    }

    pub(in crate::tls) fn integer(&mut self) -> Option<i64> {
        self.read(INTEGER)?.into_integer()
    }

    /// The contents of an integer.
    pub(super) fn into_integer(self) -> Option<i64> {
        let bytes = self.into_minimal().filter(|bytes| bytes.len() <= 8)?;
        let sign = if bytes[0] < 0x80 { 0 } else { -1 };
        Some(bytes.iter().fold(sign, |value, byte| value << 8 | i64::from(*byte)))
    }

    const fn into_minimal(self) -> Option<&'a [u8]> {
        match self.0 {
            [] | [0, 0..=0x7F, ..] | [0xFF, 0x80..=0xFF, ..] => None,
            bytes => Some(bytes),
        }
    }

    /// The object identifier and encoded parameters (empty if absent) of an `AlgorithmIdentifier`.
    pub(in crate::tls) fn algorithm(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        let mut fields = self.read(SEQUENCE)?;
        Some((fields.oid()?, if fields.is_empty() { &[] } else { fields.encoded()? }))
    }
}
