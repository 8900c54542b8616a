//! The tokens with which a member proves that a repair request is its own.
//!
//! A request may reach a stranger at a stale peer URL. So a token is valid only for that request, only while it is in
//! flight, and only at the member that has that URL. An earlier release does not name itself in its confirmation,
//! so it accepts the token of any store request in flight.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use detcd_io::boot::url::Url;

/// A member responds with 204 to this path followed by a valid token.
pub(super) const CONFIRM_PATH: &str = "/members/repair/";
/// In a confirmation: the method and target of the request that carried the token.
pub(super) const RECEIVED: HeaderName = HeaderName::from_static("x-detcd-repair-request");
/// In a confirmation: the peer URLs of the member that received the token.
pub(super) const RECEIVER: HeaderName = HeaderName::from_static("x-detcd-repair-receiver");
/// Earlier releases serve only this request, and send neither header.
const STORE_REQUEST: &str = "GET /members/store";

/// The requests in flight, by token.
#[derive(Clone, Debug, Default)]
pub(crate) struct RepairTokens(Arc<Mutex<BTreeMap<String, Scope>>>);

#[derive(Debug)]
struct Scope {
    url: Url,
    request: String,
}

/// Valid until it is dropped.
pub(super) struct Token<'a> {
    tokens: &'a RepairTokens,
    pub(super) text: String,
}

impl RepairTokens {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Scope>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn issue(&self, url: Url, request: String) -> Result<Token<'_>, getrandom::Error> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)?;
        let text = format!("{:032x}", u128::from_ne_bytes(bytes));
        self.lock().insert(text.clone(), Scope { url, request });
        Ok(Token { tokens: self, text })
    }

    pub(super) fn confirms(&self, path: &str, map: &HeaderMap) -> bool {
        let scopes = self.lock();
        let Some(scope) = path.strip_prefix(CONFIRM_PATH).and_then(|token| scopes.get(token)) else { return false };
        let is_addressed = |url| Url::parse(url).is_ok_and(|url| url == scope.url);
        scope.request.as_bytes() == map.get(RECEIVED).map_or(STORE_REQUEST.as_bytes(), HeaderValue::as_bytes)
            && map
                .get(RECEIVER)
                .is_none_or(|urls| str::from_utf8(urls.as_bytes()).is_ok_and(|urls| urls.split(',').any(is_addressed)))
    }
}

impl Drop for Token<'_> {
    fn drop(&mut self) {
        self.tokens.lock().remove(&self.text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_cannot_be_replayed_for_another_request_or_peer_or_later() {
        let tokens = RepairTokens::default();
        let headers = |request: &str, urls: &str| {
            HeaderMap::from_iter([(RECEIVED, request.parse().unwrap()), (RECEIVER, urls.parse().unwrap())])
        };
        for (request, other) in [("GET /members/row?a", STORE_REQUEST), (STORE_REQUEST, "GET /members/row?a")] {
            let token = tokens.issue(Url::parse("http://b:1").unwrap(), request.to_owned()).unwrap();
            let path = format!("{CONFIRM_PATH}{}", token.text);
            assert!(tokens.confirms(&path, &headers(request, "http://a:1,http://b:1")));
            assert!(!tokens.confirms(&path, &headers(request, "http://c:1")));
            assert!(!tokens.confirms(&path, &headers(other, "http://b:1")));
            assert_eq!(tokens.confirms(&path, &HeaderMap::new()), request == STORE_REQUEST);
            drop(token);
            assert!(!tokens.confirms(&path, &headers(request, "http://b:1")));
        }
    }
}
