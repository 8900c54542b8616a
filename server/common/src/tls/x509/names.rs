//! Subject alternative names (SANs): their syntax, and how a DNS name matches a host.

use std::net::{IpAddr, Ipv6Addr};

use super::reader::{Reader, SEQUENCE, primitive};

/// Tags of `GeneralName`.
pub(super) const EMAIL: u8 = primitive(1);
pub(super) const DNS: u8 = primitive(2);
pub(super) const URI: u8 = primitive(6);
pub(super) const IP: u8 = primitive(7);

/// The four name forms that Go interprets.
#[derive(Debug, Default)]
pub(super) struct AltNames {
    /// The encoded extension value; empty without the extension.
    pub(super) der: Vec<u8>,
    pub(super) dns: Vec<String>,
    pub(super) ips: Vec<IpAddr>,
    pub(super) emails: Vec<String>,
    /// The host of each URI, with its port; empty if the URI has none.
    pub(super) uri_hosts: Vec<String>,
}

impl AltNames {
    pub(super) fn parse(mut value: Reader<'_>) -> Option<Self> {
        let mut names = Self { der: value.0.to_vec(), ..Self::default() };
        for (tag, bytes) in value.read(SEQUENCE)?.all(Reader::any)? {
            match tag {
                DNS => names.dns.push(ascii(bytes)?.to_owned()),
                IP => names.ips.push(ip(bytes)?),
                EMAIL => names.emails.push(ascii(bytes)?.to_owned()),
                URI => names.uri_hosts.push(uri_host(ascii(bytes)?).filter(|host| is_domain(host))?),
                _ => {}
            }
        }
        Some(names)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.dns.is_empty() && self.ips.is_empty() && self.emails.is_empty() && self.uri_hosts.is_empty()
    }
}

pub(super) fn ascii(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

pub(super) fn ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Whether a DNS SAN matches a host. A leading `*` label matches exactly one label, however many follow. A name that
/// is not a valid host name only matches literally.
pub(super) fn matches_host(pattern: &str, host: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
    };
    let relative = host.strip_suffix('.').unwrap_or(host);
    if !relative.split('.').all(is_label) {
        return !matches!(host, "" | ".") && pattern.eq_ignore_ascii_case(host);
    }
    match (pattern.strip_prefix("*."), relative.split_once('.')) {
        (Some(parent), Some((_, own_parent))) => parent.eq_ignore_ascii_case(own_parent),
        _ => pattern.eq_ignore_ascii_case(relative),
    }
}

/// Whether the text is empty or consists of non-empty labels of visible ASCII.
pub(super) fn is_domain(text: &str) -> bool {
    text.is_empty() || text.split('.').all(|label| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic()))
}

/// Splits an RFC 2821 mailbox into its unquoted local part and its lowercase domain.
pub(super) fn mailbox(text: &str) -> Option<(String, String)> {
    let mut local = String::new();
    let mut rest = text.chars();
    if text.starts_with('"') {
        rest.next();
        loop {
            match rest.next()? {
                '"' => break,
                '\\' => local.push(rest.next().filter(|next| !matches!(next, '\0' | '\n' | '\r'))?),
                '\0' | '\t' | '\n' | '\r' => return None,
                other => local.push(other),
            }
        }
        rest.next().filter(|next| *next == '@')?;
    } else {
        loop {
            match rest.next()? {
                '@' => break,
                '\\' => local.push(rest.next()?),
                other if other.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(other) => local.push(other),
                _ => return None,
            }
        }
        if local.split('.').any(str::is_empty) {
            return None;
        }
    }
    is_domain(rest.as_str()).then(|| (local, rest.as_str().to_ascii_lowercase()))
}

/// The host and port of a URI reference, or `None` where Go's `url.Parse` fails.
fn uri_host(uri: &str) -> Option<String> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|character: char| character.is_ascii_control()) || !has_valid_escapes(fragment) {
        return None;
    }
    let is_scheme = |text: &str| {
        text.starts_with(|character: char| character.is_ascii_alphabetic())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let (scheme, rest) = uri.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", uri));
    let rest = rest.split('?').next()?;
    if !scheme.is_empty() && !rest.starts_with('/') {
        return Some(String::new());
    }
    if rest.split('/').next()?.contains(':') || !has_valid_escapes(rest) {
        return None;
    }
    let Some(rest) = rest.strip_prefix("//") else { return Some(String::new()) };
    let authority = rest.split('/').next()?;
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let consists_of = |text: &str, others: &str| {
        text.chars().all(|character| {
            character.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:%".contains(character) || others.contains(character)
        })
    };
    let port = match host.strip_prefix('[') {
        Some(literal) => {
            let (address, port) = literal.rsplit_once(']')?;
            address.split("%25").next()?.parse::<Ipv6Addr>().ok()?;
            if port.is_empty() { port } else { port.strip_prefix(':')? }
        }
        None if host.contains('[') => return None,
        None if ["http", "https"].iter().any(|web| scheme.eq_ignore_ascii_case(web)) => {
            host.split_once(':').map_or("", |(_, port)| port)
        }
        None => host.rsplit_once(':').map_or("", |(_, port)| port),
    };
    // Any other escape in a host is either forbidden or decodes to non-ASCII, which no domain contains.
    let is_valid = host.split('%').skip(1).all(|escape| escape.starts_with("25"))
        && consists_of(user, "@")
        && consists_of(host, "[]<>\"")
        && port.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| host.replace("%25", "%"))
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%').skip(1).all(|rest| rest.get(..2).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit())))
}
