//! Headers of gRPC, looked up by name.

use http::{HeaderMap, HeaderValue};

/// The first value under `name`, which is in lower case.
///
/// A request has a handful of headers and is asked for a dozen, most of which it lacks. [`HeaderMap::get`] would check and hash each name, which costs more than to look at them all.
#[must_use]
pub fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a HeaderValue> {
    let key = headers.keys().find(|key| key.as_str() == name)?;
    headers.get(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_of_exactly_that_name_is_found() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("tokens", "a"), ("token", "b"), ("token", "c")] {
            headers.append(name, HeaderValue::from_static(value));
        }
        assert_eq!(find(&headers, "token").unwrap(), "b");
        assert_eq!(find(&headers, "toke"), None);
    }
}
