//! Minimal JSON encoding for reports and histories: strings, arrays and objects.

use std::fmt::Write as _;

use detcd_io::codec::json::go_json;

/// Encodes a string. `<` is escaped, so the result is safe to embed in HTML.
#[must_use]
pub(crate) fn text(plain: &str) -> String {
    go_json(plain)
}

/// Builds an array from already encoded items.
#[must_use]
pub(crate) fn list(items: &[String]) -> String {
    format!("[{}]", items.join(","))
}

/// Builds an object field by field. Zero numbers and false flags are omitted.
#[derive(Debug, Default)]
pub(crate) struct Object {
    fields: String,
}

impl Object {
    /// Adds a field whose value is already encoded.
    #[must_use]
    pub(crate) fn with(mut self, name: &str, value: &str) -> Self {
        let comma = if self.fields.is_empty() { "" } else { "," };
        let _ = write!(self.fields, "{comma}{}:{value}", text(name));
        self
    }

    /// Adds a number field unless it is zero.
    #[must_use]
    pub(crate) fn number(self, name: &str, value: i64) -> Self {
        if value == 0 { self } else { self.with(name, &value.to_string()) }
    }

    /// Adds a boolean field if it is true.
    #[must_use]
    pub(crate) fn flag(self, name: &str, value: bool) -> Self {
        if value { self.with(name, "true") } else { self }
    }

    /// Returns the encoded object.
    #[must_use]
    pub(crate) fn finish(self) -> String {
        format!("{{{}}}", self.fields)
    }
}
