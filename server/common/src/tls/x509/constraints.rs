//! Name constraints. A CA's constraints apply to the SANs of every certificate below it, and never to a subject name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::names::{self, AltNames, DNS, EMAIL, IP, URI};
use super::reader::{Reader, SEQUENCE, constructed};

#[derive(Debug)]
pub(super) struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

#[derive(Debug, Default)]
struct Subtrees {
    dns: Domains,
    uris: Domains,
    email_domains: Domains,
    mailboxes: BTreeSet<(String, String)>,
    /// Addresses with their prefix lengths.
    networks: Vec<(IpAddr, u32)>,
    has_other_forms: bool,
}

/// Lowercase domain constraints, in sets so that many names under many constraints do not take quadratic time.
#[derive(Debug, Default)]
struct Domains {
    domains: BTreeSet<String>,
    /// The suffix of each domain, starting at its first dot.
    parents: BTreeSet<String>,
}

impl NameConstraints {
    pub(super) fn parse(mut value: Reader<'_>) -> Option<Self> {
        let mut fields = value.read(SEQUENCE)?;
        let permitted = fields.optional(constructed(0), Some)?.unwrap_or(Reader(&[]));
        let excluded = fields.optional(constructed(1), Some)?.unwrap_or(Reader(&[]));
        if !value.is_empty() || !fields.is_empty() || permitted.is_empty() && excluded.is_empty() {
            return None;
        }
        Some(Self { permitted: Subtrees::parse(permitted)?, excluded: Subtrees::parse(excluded)? })
    }

    pub(super) const fn is_fully_understood(&self) -> bool {
        !self.permitted.has_other_forms && !self.excluded.has_other_forms
    }

    /// Returns a name that violates the constraints, or is too malformed to check.
    pub(super) fn violation(&self, names: &AltNames) -> Option<String> {
        let (permitted, excluded) = (&self.permitted, &self.excluded);
        let allows_domain = |permitted: &Domains, excluded: &Domains, name: &str| {
            let name = name.to_ascii_lowercase();
            names::is_domain(&name) && (permitted.is_empty() || permitted.contains(&name)) && !excluded.overlaps(&name)
        };
        let allows_ip =
            |ip: IpAddr| (permitted.networks.is_empty() || permitted.contains_ip(ip)) && !excluded.contains_ip(ip);
        let allows_email = |mailbox: (String, String)| {
            let is_unconstrained = permitted.mailboxes.is_empty() && permitted.email_domains.is_empty();
            (is_unconstrained || permitted.mailboxes.contains(&mailbox) || permitted.email_domains.contains(&mailbox.1))
                && !excluded.mailboxes.contains(&mailbox)
                && !excluded.email_domains.overlaps(&mailbox.1)
        };
        let allows_uri =
            |host: &str| uri_domain(host).is_some_and(|name| allows_domain(&permitted.uris, &excluded.uris, name));
        let dns = names.dns.iter().filter(|name| !allows_domain(&permitted.dns, &excluded.dns, name));
        let emails = names.emails.iter().filter(|email| !names::mailbox(email).is_some_and(allows_email));
        let uris = names.uri_hosts.iter().filter(|host| !allows_uri(host));
        let ip = names.ips.iter().find(|ip| !allows_ip(**ip));
        dns.chain(emails).chain(uris).next().cloned().or_else(|| ip.map(IpAddr::to_string))
    }
}

/// The domain in a URI's host. A URI without one cannot be checked against constraints.
fn uri_domain(host: &str) -> Option<&str> {
    let domain = host.rsplit_once(':').map_or(host, |(domain, _port)| domain);
    let has_brackets = domain.len() < host.len() && host.contains(['[', ']']);
    (!host.is_empty() && !has_brackets && !domain.contains(':') && domain.parse::<IpAddr>().is_err()).then_some(domain)
}

impl Subtrees {
    fn parse(list: Reader<'_>) -> Option<Self> {
        let mut subtrees = Self::default();
        for (tag, bytes) in list.all(|list| list.read(SEQUENCE)?.any())? {
            match tag {
                DNS => subtrees.dns.add(names::ascii(bytes)?)?,
                URI => subtrees.uris.add(names::ascii(bytes).filter(|text| text.parse::<IpAddr>().is_err())?)?,
                EMAIL if bytes.contains(&b'@') => {
                    subtrees.mailboxes.insert(names::mailbox(names::ascii(bytes)?)?);
                }
                EMAIL => subtrees.email_domains.add(names::ascii(bytes)?)?,
                IP => {
                    let (address, mask) = bytes.split_at(bytes.len() / 2);
                    let mask = left_aligned(names::ip(mask).filter(|_| address.len() == mask.len())?);
                    let prefix = Some(mask.leading_ones()).filter(|prefix| *prefix == mask.count_ones())?;
                    subtrees.networks.push((names::ip(address)?, prefix));
                }
                _ => subtrees.has_other_forms = true,
            }
        }
        Some(subtrees)
    }

    /// IPv4, IPv6 and IPv4-mapped IPv6 addresses are three separate families.
    fn contains_ip(&self, ip: IpAddr) -> bool {
        let family = |ip: IpAddr| (ip.is_ipv4(), ip.to_canonical().is_ipv4());
        self.networks.iter().any(|&(network, prefix)| {
            family(network) == family(ip) && (left_aligned(network) ^ left_aligned(ip)).leading_zeros() >= prefix
        })
    }
}

fn left_aligned(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl Domains {
    fn add(&mut self, constraint: &str) -> Option<()> {
        if constraint == "." || !names::is_domain(constraint.strip_prefix('.').unwrap_or(constraint)) {
            return None;
        }
        let constraint = constraint.to_ascii_lowercase();
        self.parents.extend(constraint.find('.').map(|dot| constraint[dot..].to_owned()));
        self.domains.insert(constraint);
        Some(())
    }

    fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// `example.com` contains itself and its subdomains, `.example.com` only the latter, and the empty domain all
    /// names.
    fn contains(&self, name: &str) -> bool {
        let suffixes = name.match_indices('.').flat_map(|(dot, _)| [&name[dot..], &name[dot + 1..]]);
        ["", name].into_iter().chain(suffixes).any(|suffix| self.domains.contains(suffix))
    }

    /// Also true for a wildcard that could match one of the domains.
    fn overlaps(&self, name: &str) -> bool {
        self.contains(name)
            || name.starts_with('*') && name.find('.').is_some_and(|dot| self.parents.contains(&name[dot..]))
    }
}
