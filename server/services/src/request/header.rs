//! Looks up gRPC headers by name.

use http::{HeaderMap, HeaderValue};

/// Returns the first value of the header `name`, which must be lowercase.
///
/// A request has a handful of headers, but about a dozen are looked up and most are absent. [`HeaderMap::get`] would
/// validate and hash each name, which is slower than a linear scan.
#[must_use]
pub fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let key = headers.keys().find(|key| key.as_str() == name)?;
    headers.get(key)
}

pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    find(headers, "hasleader").is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_returns_first_value_of_exact_name() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("tokens", "a"), ("token", "b"), ("token", "c")] {
            headers.append(name, HeaderValue::from_static(value));
        }
        assert_eq!(find(&headers, "token").unwrap(), "b");
        assert_eq!(find(&headers, "toke"), None);
    }
}
