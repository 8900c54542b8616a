//! Simple tokens: their users and expiry times.
//!
//! Every member learns each token from the Raft log, so a token issued by one member works on all of them. As in etcd,
//! tokens are kept in memory only, and clients must authenticate again after a restart.
//!
//! Invariant: a token is invalidated when its user is removed, the user's password changes, or authentication is
//! disabled.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::auth::AuthWrite;
use detcd_core::ids::Index;

use crate::clock::Instant;
use crate::limits::TOKENS_MAX;
use crate::mutants::mutated;

/// Default lifetime of an unused token.
const TTL: Duration = Duration::from_mins(5);
/// Expired tokens are not swept while there are fewer tokens than this.
const SWEPT_LEAST: usize = 1_024;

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
    sweep_at: usize,
    /// Number of times that all tokens were dropped without a log entry invalidating them.
    losses: u64,
}

#[derive(Debug)]
struct Token {
    user: String,
    until: Instant,
}

/// Formats a token for clients. As in etcd, its number is the index of the entry before its own, so the token is the
/// same on every member.
#[must_use]
pub fn text(prefix: &str, index: Index) -> String {
    format!("{prefix}.{}", index.0.saturating_sub(1))
}

impl Default for Tokens {
    fn default() -> Self {
        Self { state: Mutex::new(State { tokens: BTreeMap::new(), ttl: TTL, sweep_at: SWEPT_LEAST, losses: 0 }) }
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
        let until = now + state.ttl;
        let token = state.tokens.get_mut(token).filter(|token| now < token.until)?;
        token.until = until;
        Some(token.user.clone())
    }

    /// Applies an auth write of the entry at `index`.
    pub(super) fn on_write(&self, write: &AuthWrite, index: Index) {
        match write {
            // A member that issues another token type sends no prefix. Its entry must not create a guessable token.
            AuthWrite::TokenGiven { prefix, .. } if prefix.is_empty() => {}
            AuthWrite::TokenGiven { user, prefix } => self.lock().give(user.clone(), text(prefix, index)),
            AuthWrite::TokensVoid(_) if mutated!(TokensKept) => {}
            AuthWrite::TokensVoid(user) | AuthWrite::UserRemoved(user) => {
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
    pub(super) fn lose(&self) {
        let mut state = self.lock();
        state.tokens.clear();
        state.losses += 1;
    }

    /// The number of calls to [`Tokens::lose`].
    pub(super) fn losses(&self) -> u64 {
        self.lock().losses
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a panic ends the process")
    }
}

impl State {
    fn give(&mut self, user: String, token: String) {
        let now = Instant::now();
        if self.sweep_at <= self.tokens.len() {
            self.sweep(now);
        }
        self.tokens.insert(token, Token { user, until: now + self.ttl });
    }

    /// Drops expired tokens and, if too many remain, the least recently used half.
    fn sweep(&mut self, now: Instant) {
        self.tokens.retain(|_, token| now < token.until);
        if TOKENS_MAX / 2 < self.tokens.len() {
            let mut ends: Vec<Instant> = self.tokens.values().map(|token| token.until).collect();
            let middle = ends.len() / 2;
            let (_, median, _) = ends.select_nth_unstable(middle);
            let median = *median;
            self.tokens.retain(|_, token| median < token.until);
        }
        self.sweep_at = (2 * self.tokens.len()).clamp(SWEPT_LEAST, TOKENS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn give(tokens: &Tokens, user: &str, prefix: &str, index: u64) {
        tokens.on_write(&AuthWrite::TokenGiven { user: user.to_owned(), prefix: prefix.to_owned() }, Index(index));
    }

    #[test]
    fn tokens_are_gone_with_what_they_were_given_for() {
        let tokens = Tokens::default();
        let known = |token: &str| tokens.user(token);
        for (user, prefix, index) in [("u", "abc", 8), ("u", "def", 9), ("v", "ghi", 10), ("u", "", 11)] {
            give(&tokens, user, prefix, index);
        }
        assert_eq!(known("abc.7").as_deref(), Some("u"));
        assert_eq!(known("ghi.9").as_deref(), Some("v"));
        assert_eq!((known("abc.8"), known("abc"), known(".10")), (None, None, None));
        tokens.on_write(&AuthWrite::TokensVoid("u".to_owned()), Index(12));
        assert_eq!((known("abc.7"), known("def.8")), (None, None));
        assert!(known("ghi.9").is_some());
        tokens.on_write(&AuthWrite::UserRemoved("v".to_owned()), Index(13));
        assert_eq!(known("ghi.9"), None);
        give(&tokens, "u", "jkl", 14);
        tokens.on_write(&AuthWrite::Enabled(false), Index(15));
        assert_eq!(known("jkl.13"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_lives_as_long_as_it_is_used() {
        let tokens = Tokens::default();
        tokens.set_ttl(Duration::from_secs(10));
        give(&tokens, "u", "used", 2);
        give(&tokens, "u", "left", 2);
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(9)).await;
            assert!(tokens.user("used.1").is_some());
        }
        assert_eq!(tokens.user("left.1"), None);
    }

    #[test]
    fn too_many_tokens_cost_those_that_are_used_least() {
        let mut state = State { tokens: BTreeMap::new(), ttl: TTL, sweep_at: SWEPT_LEAST, losses: 0 };
        let first = Instant::now();
        for number in 0..TOKENS_MAX {
            let until = first + Duration::from_secs(60) + Duration::from_micros(number as u64);
            state.tokens.insert(format!("t.{number}"), Token { user: String::new(), until });
        }
        state.sweep(first);
        assert!(state.tokens.len() < TOKENS_MAX / 2 && state.tokens.contains_key(&format!("t.{}", TOKENS_MAX - 1)));
        assert!(!state.tokens.contains_key("t.0"));
        state.sweep(first + Duration::from_hours(1));
        assert_eq!((state.tokens.len(), state.sweep_at), (0, SWEPT_LEAST));
    }
}
