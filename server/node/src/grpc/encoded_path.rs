//! Percent-decodes the path of an HTTP request before it is routed, as Go does.

use axum::http::Uri;

/// Decodes the characters that route names consist of. Delimiters stay encoded, so the segments do not change.
/// `None` if there is nothing to decode.
pub(super) fn decode(uri: &Uri) -> Option<Uri> {
    let (start, escapes) = uri.path().split_once('%')?;
    let mut path = start.to_owned();
    for part in escapes.split('%') {
        let decoded = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()).map(char::from);
        let decoded = decoded.filter(|ch| ch.is_ascii_alphanumeric() || matches!(ch, '-' | '_'));
        path.push(decoded.unwrap_or('%'));
        path.push_str(if decoded.is_some() { &part[2..] } else { part });
    }
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path.parse().ok()?);
    Uri::from_parts(parts).ok()
}
