//! A parsed certificate. It parses if and only if Go parses it, so that both read the same names from it.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use time::{Date, Month};

use super::extensions::Extensions;
use super::names;
use super::reader::{Reader, SEQUENCE, SET, constructed, primitive};
use super::signature::{PublicKey, Signature};

const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];

/// Names the part of a certificate that does not parse.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed or unsupported {0}")]
pub struct Malformed(pub(super) &'static str);

/// An X.509 certificate of version 1, 2 or 3.
#[derive(Debug)]
pub struct Certificate {
    pub(super) der: Vec<u8>,
    pub(super) is_v3: bool,
    /// Big-endian, without leading zeros.
    pub serial: Vec<u8>,
    pub issuer: Name,
    pub subject: Name,
    /// Unix time in seconds.
    pub validity: RangeInclusive<i64>,
    /// The encoded `SubjectPublicKeyInfo`.
    pub key_info: Vec<u8>,
    pub(in crate::tls) key: PublicKey,
    pub(super) extensions: Extensions,
    pub(super) signature: Signature,
}

/// A distinguished name.
#[derive(Debug)]
pub struct Name {
    /// Names are compared by their encoding.
    pub der: Vec<u8>,
    /// The last common name; empty if there is none.
    pub common_name: String,
}

impl Certificate {
    /// Parses one DER-encoded certificate.
    pub fn parse(der: &[u8]) -> Result<Self, Malformed> {
        let mut input = Reader(der);
        let mut outer = input.read(SEQUENCE).filter(|_| input.is_empty()).ok_or(Malformed("certificate"))?;
        let signed = outer.encoded().ok_or(Malformed("certificate"))?;
        let mut fields = Reader(signed).read(SEQUENCE).ok_or(Malformed("certificate"))?;
        let version = fields.optional(constructed(0), |mut version| version.integer().filter(|n| (0..=2).contains(n)));
        let version = version.ok_or(Malformed("version"))?.unwrap_or(0) + 1;
        let serial = fields.unsigned().ok_or(Malformed("serial number (it must not be negative)"))?;
        let algorithm = fields.encoded().filter(|inner| outer.encoded() == Some(inner));
        let signature = algorithm.zip(outer.bits()).and_then(|(id, bits)| Signature::parse(id, signed, aligned(bits)));
        let issuer = fields.encoded().and_then(Name::parse).ok_or(Malformed("issuer name"))?;
        let validity = fields.read(SEQUENCE).and_then(|mut times| Some(time(&mut times)?..=time(&mut times)?));
        let subject = fields.encoded().and_then(Name::parse).ok_or(Malformed("subject name"))?;
        let key_info = fields.encoded().ok_or(Malformed("public key"))?;
        let key = Reader(key_info)
            .read(SEQUENCE)
            .and_then(|mut info| PublicKey::parse(info.algorithm()?, aligned(info.bits()?)));
        if version > 1 {
            for unique_id in [primitive(1), primitive(2)] {
                fields.optional(unique_id, Some).ok_or(Malformed("unique identifier"))?;
            }
        }
        let extensions = if version == 3 && fields.is_at(constructed(3)) {
            let list = fields.read(constructed(3)).and_then(|mut field| field.read(SEQUENCE));
            Extensions::parse(list.ok_or(Malformed("extensions"))?)?
        } else {
            Extensions::default()
        };
        Ok(Self {
            der: der.to_vec(),
            is_v3: version == 3,
            serial: serial.to_vec(),
            issuer,
            subject,
            validity: validity.ok_or(Malformed("validity period"))?,
            key_info: key_info.to_vec(),
            key: key.ok_or(Malformed("public key"))?,
            extensions,
            signature: signature.ok_or(Malformed("signature"))?,
        })
    }

    /// The DNS names among its subject alternative names (SANs).
    pub fn dns_names(&self) -> &[String] {
        &self.extensions.names.dns
    }

    /// The IP addresses among its SANs.
    pub fn ip_addresses(&self) -> &[IpAddr] {
        &self.extensions.names.ips
    }

    /// Its DNS names and IP addresses, for messages.
    pub fn hosts(&self) -> String {
        let dns = self.dns_names().iter().map(|name| name.escape_debug().to_string());
        dns.chain(self.ip_addresses().iter().map(IpAddr::to_string)).take(100).collect::<Vec<_>>().join(", ")
    }

    /// Whether a SAN matches this DNS name or IP address. The common name does not count.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        match unbracketed.parse::<IpAddr>() {
            Ok(ip) => self.ip_addresses().iter().any(|own| own.to_canonical() == ip.to_canonical()),
            Err(_) => self.dns_names().iter().any(|pattern| names::matches_host(pattern, host)),
        }
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer.der == self.subject.der
    }
}

impl Name {
    fn parse(der: &[u8]) -> Option<Self> {
        let attribute = |set: &mut Reader<'_>| {
            let mut fields = set.read(SEQUENCE)?;
            Some((fields.oid()? == COMMON_NAME, fields.any().and_then(string)?))
        };
        let sets = Reader(der).read(SEQUENCE)?.all(|sets| sets.read(SET)?.all(attribute))?;
        let common_name = sets.into_iter().flatten().rfind(|(is_common_name, _)| *is_common_name);
        Some(Self { der: der.to_vec(), common_name: common_name.map(|(_, name)| name).unwrap_or_default() })
    }
}

/// Decodes an attribute value of a distinguished name.
fn string((tag, bytes): (u8, &[u8])) -> Option<String> {
    const UTF8: u8 = 12;
    const NUMERIC: u8 = 18;
    const PRINTABLE: u8 = 19;
    const T61: u8 = 20;
    const IA5: u8 = 22;
    const BMP: u8 = 30;
    let latin1 = |is_valid: fn(&u8) -> bool| {
        bytes.iter().map(|byte| is_valid(byte).then_some(char::from(*byte))).collect::<Option<String>>()
    };
    match tag {
        UTF8 => String::from_utf8(bytes.to_vec()).ok(),
        NUMERIC => latin1(|byte| byte.is_ascii_digit() || *byte == b' '),
        // `*` and `&` are not in the standard's alphabet, but CAs use them.
        PRINTABLE => latin1(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)),
        T61 => latin1(|_| true),
        IA5 => latin1(u8::is_ascii),
        BMP => {
            let (units, []) = bytes.as_chunks::<2>() else { return None };
            let units = units.strip_suffix(&[[0, 0]]).unwrap_or(units).iter().copied().map(u16::from_be_bytes);
            let is_character = |unit: &u16| !matches!(unit, 0xFDD0..=0xFDEF | 0xFFFE..);
            units.map(|unit| char::from_u32(Some(unit).filter(is_character)?.into())).collect()
        }
        _ => None,
    }
}

/// Reads a `UTCTime` or `GeneralizedTime` as Unix time. Both may have a zone offset; the former may omit seconds.
fn time(reader: &mut Reader<'_>) -> Option<i64> {
    const UTC: u8 = 23;
    const GENERALIZED: u8 = 24;
    let pairs = |digits: &[u8]| -> Option<Vec<u8>> {
        let (pairs, []) = digits.as_chunks::<2>() else { return None };
        digits.iter().all(u8::is_ascii_digit).then(|| pairs.iter().map(|[a, b]| (a - b'0') * 10 + b - b'0').collect())
    };
    let (tag, text) = reader.any()?;
    let (local, zone) = text.split_at(text.iter().position(|byte| !byte.is_ascii_digit())?);
    let offset = match (zone[0], pairs(&zone[1..])?.as_slice()) {
        (b'Z', []) => 0,
        (sign @ (b'+' | b'-'), &[hours @ 0..=24, minutes @ 0..60]) if (hours, minutes) != (0, 0) => {
            (i64::from(hours) * 60 + i64::from(minutes)) * if sign == b'+' { 60 } else { -60 }
        }
        _ => return None,
    };
    let mut fields = pairs(local)?;
    match (tag, fields.len()) {
        (UTC, 5 | 6) => fields.insert(0, if fields[0] < 50 { 20 } else { 19 }),
        (GENERALIZED, 7) => {}
        _ => return None,
    }
    let year = i32::from(fields[0]) * 100 + i32::from(fields[1]);
    let date = Date::from_calendar_date(year, Month::try_from(fields[2]).ok()?, fields[3]).ok()?;
    let time = date.with_hms(fields[4], fields[5], fields.get(6).copied().unwrap_or(0)).ok()?;
    Some(time.assume_utc().unix_timestamp() - offset)
}

/// The value of a bit string, shifted so that it ends on a byte boundary.
fn aligned((unused, bytes): (u8, &[u8])) -> Vec<u8> {
    let previous = std::iter::once(&0).chain(bytes);
    previous.zip(bytes).map(|(high, low)| (u16::from_be_bytes([*high, *low]) >> unused).to_be_bytes()[1]).collect()
}
