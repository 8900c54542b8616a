//! Parses the URLs in etcd's flags: a scheme, a host and a port.
//!
//! Invariant: every [`Url`] was accepted by [`Url::parse`], so an http(s) URL has a `host:port` authority and no path.
//! This is much stricter than the general URL grammar. Member IDs are hashes of the URL text, so the text is never
//! normalized, except that the scheme is lowercased.

use core::fmt;
use std::ffi::{OsStr, OsString};
use std::net::IpAddr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;

/// The transport of a listener or peer.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Scheme {
    /// Plaintext TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A Unix domain socket.
    Unix,
    /// TLS over a Unix domain socket.
    Unixs,
}

/// A validated URL. Ordered by its text, which is the order in which etcd hashes and prints URL lists.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Url {
    text: String,
    scheme: Scheme,
    authority: String,
}

/// A URL parse error, with etcd's message.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum UrlError {
    /// The input is not a URL.
    #[error("parse {input:?}: {cause}")]
    Syntax { input: String, cause: String },
    /// The scheme is not supported.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// Host or port is missing.
    #[error("URL address does not have the form \"host:port\": {0}")]
    Address(String),
    /// A path follows the port.
    #[error("URL must not contain a path: {0}")]
    Path(String),
}

impl Url {
    /// Parses one URL, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// The URL is invalid. The error has etcd's message.
    pub fn parse(input: &str) -> Result<Self, UrlError> {
        let input = input.trim();
        let syntax = |cause: &str| UrlError::Syntax { input: input.to_owned(), cause: cause.to_owned() };
        if input.bytes().any(|byte| byte < 0x20 || byte == 0x7f) {
            return Err(syntax("net/url: invalid control character in URL"));
        }
        let (scheme, rest) = split_scheme(input).map_err(syntax)?;
        let scheme_error = || UrlError::Scheme(input.to_owned());
        if scheme.is_empty() {
            let segment = rest.split('/').next().unwrap_or_default();
            if !rest.starts_with('/') && segment.contains(':') {
                return Err(syntax("first path segment in URL cannot contain colon"));
            }
            return Err(scheme_error());
        }
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(scheme_error()),
        };
        let text = format!("{}:{rest}", scheme.name());
        let Some(after_slashes) = rest.strip_prefix("//") else {
            return match scheme {
                Scheme::Unix | Scheme::Unixs => Ok(Self { text, scheme, authority: rest.to_owned() }),
                Scheme::Http | Scheme::Https => Err(UrlError::Address(input.to_owned())),
            };
        };
        let (authority, tail) =
            after_slashes.split_at(after_slashes.find(['/', '?', '#']).unwrap_or(after_slashes.len()));
        let authority = authority.rsplit_once('@').map_or(authority, |(_user, host)| host);
        check_authority(authority).map_err(|cause| syntax(&cause))?;
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(Self { text, scheme, authority: after_slashes.to_owned() });
        }
        if split_host_port(authority).is_err() {
            return Err(UrlError::Address(input.to_owned()));
        }
        if tail.starts_with('/') {
            return Err(UrlError::Path(input.to_owned()));
        }
        Ok(Self { text, scheme, authority: authority.to_owned() })
    }

    /// The URL as it is hashed, sent and printed.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    #[must_use]
    pub const fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// `host:port`, or the path of a socket.
    #[must_use]
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Host (without brackets) and port; `None` for a socket path.
    #[must_use]
    pub fn host_port(&self) -> Option<(&str, &str)> {
        match self.scheme {
            Scheme::Http | Scheme::Https => split_host_port(&self.authority).ok(),
            Scheme::Unix | Scheme::Unixs => None,
        }
    }

    /// The host, if it must be resolved before it can be compared: it is neither an IP address nor `localhost`.
    #[must_use]
    pub fn named_host(&self) -> Option<&str> {
        let (host, _port) = self.host_port()?;
        let is_name = host != "localhost" && !host.is_empty() && host.parse::<IpAddr>().is_err();
        is_name.then_some(host)
    }
}

impl Scheme {
    /// The scheme as it appears in a URL.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }

    /// Whether the scheme uses TLS.
    #[must_use]
    pub const fn is_secure(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }

    /// Whether the scheme uses a Unix domain socket.
    #[must_use]
    pub const fn is_local(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Converts an argument to a string. Bytes that are not UTF-8 are percent-encoded; [`socket_path`] reverses this.
#[must_use]
pub fn escape_non_utf8(argument: &OsStr) -> String {
    let mut text = String::new();
    for chunk in argument.as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    text
}

/// Percent-decodes the path of a Unix socket URL, as Go does.
#[must_use]
pub fn socket_path(text: &str) -> PathBuf {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut path = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let decoded = match rest {
            [b'%', high, low, tail @ ..] => {
                digit(high).zip(digit(low)).map(|(high, low)| ((high * 16 + low) as u8, tail))
            }
            _ => None,
        };
        let (byte, tail) = decoded.unwrap_or((*first, tail));
        path.push(byte);
        rest = tail;
    }
    OsString::from_vec(path).into()
}

/// Parses and sorts a comma-separated list. Duplicates are kept.
///
/// # Errors
/// The error of the first invalid URL.
pub fn parse_list(branch: &str) -> Result<Vec<Url>, UrlError> {
    let mut urls = branch.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    Ok(urls)
}

/// Joins URLs with commas.
#[must_use]
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

/// Splits `host:port`, `[v6]:port`, `:port`.
///
/// # Errors
/// The message of Go's `net` package, which etcd prints.
pub fn split_host_port(address: &str) -> Result<(&str, &str), String> {
    let error = |reason: &str| Err(format!("address {address}: {reason}"));
    let Some(colon) = address.rfind(':') else {
        return error("missing port in address");
    };
    let port = &address[colon + 1..];
    let host = if let Some(inner) = address.strip_prefix('[') {
        let Some(end) = inner.find(']') else {
            return error("missing ']' in address");
        };
        let after = end + 2;
        if after != colon {
            let too_many = address[after..].starts_with(':');
            return error(if too_many { "too many colons in address" } else { "missing port in address" });
        }
        &inner[..end]
    } else {
        let host = &address[..colon];
        if host.contains(':') {
            return error("too many colons in address");
        }
        host
    };
    if host.contains('[') || port.contains('[') {
        return error("unexpected '[' in address");
    }
    if host.contains(']') || port.contains(']') {
        return error("unexpected ']' in address");
    }
    Ok((host, port))
}

/// Splits the input into the scheme and the text after its colon. The scheme is empty if there is none.
fn split_scheme(input: &str) -> Result<(&str, &str), &'static str> {
    for (offset, character) in input.char_indices() {
        match character {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if offset > 0 => {}
            ':' if offset == 0 => return Err("missing protocol scheme"),
            ':' => return Ok((&input[..offset], &input[offset + 1..])),
            _ => break,
        }
    }
    Ok(("", input))
}

/// Applies the checks of Go's URL parser to an authority. A port is not required yet.
fn check_authority(authority: &str) -> Result<(), String> {
    if let Some(bad) =
        authority.chars().find(|c| matches!(c, ' ' | '"' | '<' | '>' | '\\' | '^' | '`' | '{' | '|' | '}'))
    {
        return Err(format!("invalid character {:?} in host name", bad.to_string()));
    }
    let after_host = if let Some(end) = authority.rfind(']') {
        &authority[end + 1..]
    } else if authority.starts_with('[') {
        return Err("missing ']' in host".to_owned());
    } else {
        authority.rfind(':').map_or("", |colon| &authority[colon..])
    };
    let digits = after_host.strip_prefix(':');
    if !after_host.is_empty() && !digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit())) {
        return Err(format!("invalid port {after_host:?} after host"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_paths_are_percent_decoded() {
        let path = OsStr::from_bytes(b"/run/\xc3\xa9\xff\xc3");
        assert_eq!(escape_non_utf8(path), "/run/é%FF%C3");
        assert_eq!(socket_path("/run/é%FF%c3").as_os_str(), path);
        assert_eq!(socket_path("a%20b%zz%+1%2").as_os_str(), "a b%zz%+1%2");
    }

    #[test]
    fn url_parsing_matches_etcd() {
        let cases = [
            ("http://localhost:2380", "http://localhost:2380"),
            (" HTTP://a:1 ", "http://a:1"),
            ("https://[::1]:2379", "https://[::1]:2379"),
            ("unix:/run/etcd.sock", "unix:/run/etcd.sock"),
            ("unix://localhost:2379", "unix://localhost:2379"),
            ("unix:///run/etcd.sock", "unix:///run/etcd.sock"),
            ("unix://a b/c", "! parse \"unix://a b/c\": invalid character \" \" in host name"),
            ("localhost:2380", "! URL scheme must be http, https, unix, or unixs: localhost:2380"),
            ("127.0.0.1:2380", "! parse \"127.0.0.1:2380\": first path segment in URL cannot contain colon"),
            ("", "! URL scheme must be http, https, unix, or unixs: "),
            ("ftp://a:1", "! URL scheme must be http, https, unix, or unixs: ftp://a:1"),
            ("http://a", "! URL address does not have the form \"host:port\": http://a"),
            ("http:a:1", "! URL address does not have the form \"host:port\": http:a:1"),
            ("http://a:1/", "! URL must not contain a path: http://a:1/"),
            ("http://a:b", "! parse \"http://a:b\": invalid port \":b\" after host"),
            ("http://a b:1", "! parse \"http://a b:1\": invalid character \" \" in host name"),
            ("http://[::1", "! parse \"http://[::1\": missing ']' in host"),
            ("http://[::1]x:1", "! parse \"http://[::1]x:1\": invalid port \"x:1\" after host"),
            (":1", "! parse \":1\": missing protocol scheme"),
            ("http://a:1\u{1}x", "! parse \"http://a:1\\u{1}x\": net/url: invalid control character in URL"),
        ];
        for (input, expected) in cases {
            let actual = match Url::parse(input) {
                Ok(url) => url.to_string(),
                Err(error) => format!("! {error}"),
            };
            assert_eq!(actual, expected, "{input:?}");
        }
    }

    #[test]
    fn split_host_port_matches_go() {
        let cases = [
            ("a:1", Ok(("a", "1"))),
            (":1", Ok(("", "1"))),
            ("[::1]:2", Ok(("::1", "2"))),
            ("a", Err("address a: missing port in address")),
            ("[::1]", Err("address [::1]: missing port in address")),
            ("::1", Err("address ::1: too many colons in address")),
            ("[::1", Err("address [::1: missing ']' in address")),
            ("[::1]:1:2", Err("address [::1]:1:2: too many colons in address")),
            ("[::1]x:1", Err("address [::1]x:1: missing port in address")),
            ("[a[b]:1", Err("address [a[b]:1: unexpected '[' in address")),
            ("a:[1", Err("address a:[1: unexpected '[' in address")),
            ("a]:1", Err("address a]:1: unexpected ']' in address")),
            ("a:1]", Err("address a:1]: unexpected ']' in address")),
        ];
        for (input, expected) in cases {
            assert_eq!(split_host_port(input), expected.map_err(str::to_owned), "{input}");
        }
    }

    #[test]
    fn named_host_excludes_ip_addresses_and_localhost() {
        let named = |text: &str| Url::parse(text).unwrap().named_host().map(str::to_owned);
        assert_eq!(named("http://localhost:1"), None);
        assert_eq!(named("http://10.0.0.1:1"), None);
        assert_eq!(named("http://[::1]:1"), None);
        assert_eq!(named("http://node-a:1"), Some("node-a".to_owned()));
    }
}
