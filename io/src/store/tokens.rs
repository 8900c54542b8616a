//! Simple tokens: their users and expiry times.
//!
//! Every member learns each token from the Raft log, so a token issued by one member works on all of them. As in etcd,
//! tokens are kept in memory only, and clients must authenticate again after a restart.
//!
//! Invariant: a token is invalidated when its user is removed, the user's password changes, or authentication is
//! disabled.
//!
//! A JWT is not stored, so it cannot be dropped. For those, this module remembers since when each password is in use.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::auth::{AuthStore, AuthWrite};
use detcd_core::ids::Index;

use crate::clock::Instant;
use crate::limits::TOKENS_MAX;
use crate::mutants::mutated;

/// Default lifetime of an unused token.
const DEFAULT_TTL: Duration = Duration::from_mins(5);
/// Expired tokens are not swept while there are fewer tokens than this.
const SWEEP_THRESHOLD_MIN: usize = 1_024;

/// All known simple tokens.
#[derive(Debug)]
pub(super) struct Tokens {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    tokens: BTreeMap<String, Token>,
    ttl: Duration,
    /// Token count at which the next sweep of expired tokens runs.
    sweep_threshold: usize,
    /// Number of times that all tokens were dropped without a log entry invalidating them.
    resets: u64,
}

/// The auth revision since which each user's password is known to be unchanged.
#[derive(Debug)]
pub(super) struct PasswordAges {
    /// The auth revision of the store when it was loaded. Changes up to it have left no trace.
    loaded_at: u64,
    /// The users that were added or got a new password since then.
    changed_at: BTreeMap<String, u64>,
}

impl PasswordAges {
    pub(super) const fn new(auth: &AuthStore) -> Self {
        Self { loaded_at: auth.revision(), changed_at: BTreeMap::new() }
    }

    /// Records a write that is about to be applied to `auth`.
    pub(super) fn on_write(&mut self, auth: &AuthStore, write: &AuthWrite) {
        let name = match write {
            AuthWrite::User(user) if auth.user(&user.name).is_none() => &user.name,
            AuthWrite::TokensInvalidated(name) => name,
            AuthWrite::UserRemoved(name) => {
                self.changed_at.remove(name);
                return;
            }
            _ => return,
        };
        // The entry's last write increments the revision.
        self.changed_at.insert(name.clone(), auth.revision() + 1);
    }

    pub(super) fn unchanged_since(&self, user: &str) -> u64 {
        self.changed_at.get(user).copied().unwrap_or(self.loaded_at)
    }
}

#[derive(Debug)]
struct Token {
    user: String,
    expires_at: Instant,
}

/// Formats a token for clients. As in etcd, its number is the index of the entry before its own, so the token is the
/// same on every member.
#[must_use]
pub fn format_token(prefix: &str, index: Index) -> String {
    format!("{prefix}.{}", index.0.saturating_sub(1))
}

impl Default for Tokens {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                tokens: BTreeMap::new(),
                ttl: DEFAULT_TTL,
                sweep_threshold: SWEEP_THRESHOLD_MIN,
                resets: 0,
            }),
        }
    }
}

impl Tokens {
    /// Sets how long an unused token stays valid.
    pub(super) fn set_ttl(&self, ttl: Duration) {
        self.lock().ttl = ttl;
    }

    /// Returns the user of a valid token and refreshes the token's TTL.
    pub(super) fn user(&self, token: &str) -> Option<String> {
        let (now, mut state) = (Instant::now(), self.lock());
        let expires_at = now + state.ttl;
        let token = state.tokens.get_mut(token).filter(|token| now < token.expires_at)?;
        token.expires_at = expires_at;
        Some(token.user.clone())
    }

    /// Applies an auth write of the entry at `index`.
    pub(super) fn on_write(&self, write: &AuthWrite, index: Index) {
        if mutated!(TokensKept) && matches!(write, AuthWrite::TokensInvalidated(_)) {
            return;
        }
        match write {
            // A member that issues another token type sends no prefix. Its entry must not create a guessable token.
            AuthWrite::TokenIssued { prefix, .. } if prefix.is_empty() => {}
            AuthWrite::TokenIssued { user, prefix } => self.lock().issue(user.clone(), format_token(prefix, index)),
            AuthWrite::TokensInvalidated(user) | AuthWrite::UserRemoved(user) => {
                self.lock().tokens.retain(|_, token| token.user != *user);
            }
            AuthWrite::Enabled(false) => self.lock().tokens.clear(),
            AuthWrite::Enabled(true)
            | AuthWrite::Revision(_)
            | AuthWrite::User(_)
            | AuthWrite::Role(_)
            | AuthWrite::RoleRemoved(_) => {}
        }
    }

    /// Drops all tokens, as a restart would.
    pub(super) fn reset(&self) {
        let mut state = self.lock();
        state.tokens.clear();
        state.resets += 1;
    }

    /// The number of calls to [`Tokens::reset`].
    pub(super) fn resets(&self) -> u64 {
        self.lock().resets
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock poisoned")
    }
}

impl State {
    fn issue(&mut self, user: String, token: String) {
        let now = Instant::now();
        if self.sweep_threshold <= self.tokens.len() {
            self.sweep(now);
        }
        self.tokens.insert(token, Token { user, expires_at: now + self.ttl });
    }

    /// Drops expired tokens and, if too many remain, the least recently used half.
    fn sweep(&mut self, now: Instant) {
        self.tokens.retain(|_, token| now < token.expires_at);
        if TOKENS_MAX / 2 < self.tokens.len() {
            let mut expiries: Vec<Instant> = self.tokens.values().map(|token| token.expires_at).collect();
            let middle = expiries.len() / 2;
            let (_, median, _) = expiries.select_nth_unstable(middle);
            let median = *median;
            self.tokens.retain(|_, token| median < token.expires_at);
        }
        self.sweep_threshold = (2 * self.tokens.len()).clamp(SWEEP_THRESHOLD_MIN, TOKENS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issue(tokens: &Tokens, user: &str, prefix: &str, index: u64) {
        tokens.on_write(&AuthWrite::TokenIssued { user: user.to_owned(), prefix: prefix.to_owned() }, Index(index));
    }

    #[test]
    fn auth_changes_invalidate_tokens() {
        let tokens = Tokens::default();
        let user_for = |token: &str| tokens.user(token);
        for (user, prefix, index) in [("u", "abc", 8), ("u", "def", 9), ("v", "ghi", 10), ("u", "", 11)] {
            issue(&tokens, user, prefix, index);
        }
        assert_eq!(user_for("abc.7").as_deref(), Some("u"));
        assert_eq!(user_for("ghi.9").as_deref(), Some("v"));
        assert_eq!((user_for("abc.8"), user_for("abc"), user_for(".10")), (None, None, None));
        tokens.on_write(&AuthWrite::TokensInvalidated("u".to_owned()), Index(12));
        assert_eq!((user_for("abc.7"), user_for("def.8")), (None, None));
        assert!(user_for("ghi.9").is_some());
        tokens.on_write(&AuthWrite::UserRemoved("v".to_owned()), Index(13));
        assert_eq!(user_for("ghi.9"), None);
        issue(&tokens, "u", "jkl", 14);
        tokens.on_write(&AuthWrite::Enabled(false), Index(15));
        assert_eq!(user_for("jkl.13"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn using_a_token_refreshes_its_ttl() {
        let tokens = Tokens::default();
        tokens.set_ttl(Duration::from_secs(10));
        issue(&tokens, "u", "used", 2);
        issue(&tokens, "u", "left", 2);
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(9)).await;
            assert!(tokens.user("used.1").is_some());
        }
        assert_eq!(tokens.user("left.1"), None);
    }

    #[test]
    fn sweep_evicts_least_recently_used_tokens() {
        let mut state =
            State { tokens: BTreeMap::new(), ttl: DEFAULT_TTL, sweep_threshold: SWEEP_THRESHOLD_MIN, resets: 0 };
        let start = Instant::now();
        for number in 0..TOKENS_MAX {
            let expires_at = start + Duration::from_secs(60) + Duration::from_micros(number as u64);
            state.tokens.insert(format!("t.{number}"), Token { user: String::new(), expires_at });
        }
        state.sweep(start);
        assert!(state.tokens.len() < TOKENS_MAX / 2 && state.tokens.contains_key(&format!("t.{}", TOKENS_MAX - 1)));
        assert!(!state.tokens.contains_key("t.0"));
        state.sweep(start + Duration::from_hours(1));
        assert_eq!((state.tokens.len(), state.sweep_threshold), (0, SWEEP_THRESHOLD_MIN));
    }
}
