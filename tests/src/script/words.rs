//! Splits a script line into words. Quoted text is one word; brackets and commas are only separators.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Configuration, Entry, EntryKind, LogPosition};

/// A cursor over the unread part of a line.
pub(super) struct Words<'a> {
    rest: &'a str,
}

impl<'a> Words<'a> {
    pub(super) const fn new(line: &'a str) -> Self {
        Self { rest: line }
    }

    pub(super) fn next(&mut self) -> Option<&'a str> {
        self.rest = self.rest.trim_start();
        let mut quoted = false;
        let end = self
            .rest
            .find(|c: char| {
                quoted ^= c == '"';
                c == ' ' && !quoted
            })
            .unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        (!word.is_empty()).then_some(word)
    }

    pub(super) const fn rest(&self) -> &'a str {
        self.rest
    }

    /// Discards the rest of the line.
    pub(super) const fn finish(&mut self) {
        self.rest = "";
    }

    pub(super) fn peek(&self) -> Option<&'a str> {
        Self { rest: self.rest }.next()
    }

    /// Consumes the next word if it equals `word`.
    pub(super) fn consume(&mut self, word: &str) -> bool {
        let is_match = self.peek() == Some(word);
        if is_match {
            self.next();
        }
        is_match
    }

    pub(super) fn word(&mut self) -> Result<&'a str, String> {
        self.next().ok_or_else(|| "unexpected end of line".into())
    }

    pub(super) fn expect(&mut self, word: &str) -> Result<(), String> {
        if self.consume(word) { Ok(()) } else { Err(format!("expected `{word}`")) }
    }

    pub(super) fn number(&mut self) -> Result<u64, String> {
        number(self.word()?)
    }

    pub(super) fn member(&mut self) -> Result<MemberId, String> {
        self.number().map(MemberId)
    }

    pub(super) fn index(&mut self) -> Result<Index, String> {
        self.number().map(Index)
    }

    /// Parses a term, such as `t3`.
    pub(super) fn term(&mut self) -> Result<Term, String> {
        let word = self.word()?;
        number(word.strip_prefix('t').ok_or("expected a term like t3")?).map(Term)
    }

    /// Parses a log position, such as `5@2`.
    pub(super) fn position(&mut self) -> Result<LogPosition, String> {
        parse_position(self.word()?)
    }

    /// Parses an optional `conf` or `conf-v2`.
    pub(super) fn kind(&mut self) -> EntryKind {
        if self.consume("conf") {
            EntryKind::ConfChange
        } else if self.consume("conf-v2") {
            EntryKind::ConfChangeV2
        } else {
            EntryKind::Normal
        }
    }

    /// Parses member IDs up to the first word that is not a number.
    pub(super) fn members(&mut self) -> BTreeSet<MemberId> {
        let mut members = BTreeSet::new();
        while let Some(member) = self.peek().and_then(|word| number(word).ok()) {
            members.insert(MemberId(member));
            self.next();
        }
        members
    }

    /// Parses a configuration, such as `of 1 2 3 learners 4`.
    pub(super) fn configuration(&mut self) -> Result<Configuration, String> {
        self.expect("of")?;
        let voters = self.members();
        let learners = if self.consume("learners") { self.members() } else { BTreeSet::new() };
        Ok(Configuration { voters, learners })
    }

    /// Parses quoted text, such as `"x"`.
    pub(super) fn text(&mut self) -> Result<Bytes, String> {
        let word = self.word()?;
        let inner = word.strip_prefix('"').and_then(|word| word.strip_suffix('"'));
        inner.map(|inner| Bytes::copy_from_slice(inner.as_bytes())).ok_or_else(|| "expected quoted text".into())
    }

    /// Parses an optional `token` followed by eight bytes in hexadecimal.
    pub(super) fn token(&mut self) -> Result<Bytes, String> {
        if !self.consume("token") {
            return Ok(Bytes::new());
        }
        let word = self.word()?;
        let byte = |offset| u8::from_str_radix(word.get(offset..offset + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..word.len()).step_by(2).map(byte).collect();
        bytes.map(Bytes::from).ok_or_else(|| "expected a hexadecimal token".into())
    }

    /// Parses a list of entries, such as `[5@2 "x", 6@2 conf "y"]`.
    pub(super) fn entries(&mut self) -> Result<Vec<Entry>, String> {
        let rest = self.rest.trim_start().strip_prefix('[').ok_or("expected entries in brackets")?;
        let (inside, rest) = rest.split_once(']').ok_or("expected a closing bracket")?;
        self.rest = rest;
        inside.split(", ").filter(|entry| !entry.is_empty()).map(entry).collect()
    }
}

fn entry(text: &str) -> Result<Entry, String> {
    let mut words = Words::new(text);
    let position = words.position()?;
    Ok(Entry { term: position.term, index: position.index, kind: words.kind(), payload: words.text()? })
}

fn parse_position(word: &str) -> Result<LogPosition, String> {
    let (index, term) = word.split_once('@').ok_or("expected a log position like 5@2")?;
    Ok(LogPosition::new(Index(number(index)?), Term(number(term)?)))
}

pub(super) fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is not a number"))
}
