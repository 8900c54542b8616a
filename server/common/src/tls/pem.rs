//! Decodes PEM. Like Go's `encoding/pem`, it ignores headers and skips malformed blocks. It also accepts indentation.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const UNTERMINATED: &str = "a PEM block has no END line";

pub struct Block {
    pub label: String,
    pub der: Vec<u8>,
}

/// The contents of a PEM file.
#[derive(Default)]
pub struct Pem {
    pub blocks: Vec<Block>,
    /// Why a block was skipped, if one was.
    pub defect: Option<&'static str>,
}

impl Pem {
    #[must_use]
    pub fn decode(text: &str) -> Self {
        let mut pem = Self::default();
        let mut open = None;
        for line in text.split(['\n', '\r']).map(str::trim) {
            if let Some(label) = line.strip_prefix("-----BEGIN ").and_then(|rest| rest.strip_suffix("-----")) {
                if open.replace((label, String::new())).is_some() {
                    pem.defect = Some(UNTERMINATED);
                }
            } else if let Some(end) = line.strip_prefix("-----END ") {
                let Some((label, body)) = open.take() else { continue };
                let is_same_label = end.strip_prefix(label).is_some_and(|rest| rest.starts_with("-----"));
                match BASE64.decode(body) {
                    Ok(der) if is_same_label => pem.blocks.push(Block { label: label.to_owned(), der }),
                    _ => pem.defect = Some("a PEM block is corrupt"),
                }
            } else if let Some((_, body)) = &mut open {
                let is_header = body.is_empty() && line.contains(':');
                if !is_header {
                    body.extend(line.split_ascii_whitespace());
                }
            }
        }
        if open.is_some() {
            pem.defect = Some(UNTERMINATED);
        }
        pem
    }
}
