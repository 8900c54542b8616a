//! Key ranges: a single key, an interval, or all keys from a given key on.
//!
//! etcd encodes "from this key on" as an end of one zero byte, and "only this key" as an empty end. Here they are enum
//! variants, so neither can be mistaken for an interval. Keys are compared bytewise.

use core::ops::Bound;

use bytes::Bytes;

/// The bounds of a range query on an ordered map of keys.
pub type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A set of keys.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    pub end: KeyRangeEnd,
}

/// The end of a key range.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum KeyRangeEnd<K = Bytes> {
    /// The range is a single key.
    One,
    /// The exclusive end. The range is empty unless this is greater than the first key.
    Before(K),
    /// The range is unbounded.
    Open,
}

impl<'a> KeyRangeEnd<&'a [u8]> {
    /// Parses the wire's `range_end`.
    #[must_use]
    pub const fn parse(range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One,
            [0] => Self::Open,
            end => Self::Before(end),
        }
    }
}

impl KeyRange {
    /// Parses the wire's `key` and `range_end`.
    #[must_use]
    pub fn parse(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match KeyRangeEnd::parse(range_end) {
            KeyRangeEnd::One => KeyRangeEnd::One,
            KeyRangeEnd::Before(_) => KeyRangeEnd::Before(range_end.clone()),
            KeyRangeEnd::Open => KeyRangeEnd::Open,
        };
        Self { key: key.clone(), end }
    }

    /// All keys with this prefix.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(last) => KeyRangeEnd::Before([&prefix[..last], &[prefix[last] + 1]].concat().into()),
            None => KeyRangeEnd::Open,
        };
        Self { key: Bytes::copy_from_slice(prefix), end }
    }

    /// The whole keyspace.
    #[must_use]
    pub const fn all() -> Self {
        Self { key: Bytes::new(), end: KeyRangeEnd::Open }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            KeyRangeEnd::One => key == self.key,
            KeyRangeEnd::Before(end) => self.key <= key && key < end.as_ref(),
            KeyRangeEnd::Open => self.key <= key,
        }
    }

    /// The bounds of the part of the range after `after`, or `None` if it is empty (ordered maps panic on inverted
    /// bounds).
    #[must_use]
    pub fn bounds<'a>(&'a self, after: Option<&'a [u8]>) -> Option<Bounds<'a>> {
        let first = self.key.as_ref();
        let lower = match after {
            Some(after) if first <= after => Bound::Excluded(after),
            _ => Bound::Included(first),
        };
        let upper = match &self.end {
            KeyRangeEnd::One => Bound::Included(first),
            KeyRangeEnd::Before(end) => Bound::Excluded(end.as_ref()),
            KeyRangeEnd::Open => Bound::Unbounded,
        };
        let is_valid = match (lower, upper) {
            (Bound::Included(low), Bound::Included(high)) => low <= high,
            (Bound::Included(low) | Bound::Excluded(low), Bound::Excluded(high) | Bound::Included(high)) => low < high,
            _ => true,
        };
        if is_valid { Some((lower, upper)) } else { None }
    }
}
