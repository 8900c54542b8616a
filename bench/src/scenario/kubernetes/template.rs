//! Protobuf messages that are encoded once, with fixed-width slots for the bytes that differ between objects.
//!
//! Rendering copies the message and fills its slots. A slot depends only on its name, the object's number and, for
//! timestamps, the object's version.

use std::ops::Range;

use prost::encoding::{WireType, encode_key, encode_varint};

use crate::load::requests::splitmix;

pub(super) const HEX: &[u8] = b"0123456789abcdef";
/// The alphabet of Kubernetes' generated names.
pub(super) const NAME_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
pub(super) const UID: &str = "<x8 uid1>-<x4 uid2>-4<x3 uid3>-a<x3 uid4>-<x12 uid5>";

#[derive(Clone, Copy, Debug)]
enum Fill {
    Random(&'static [u8]),
    /// A permutation of the object numbers that fit in the slot.
    Unique,
    /// The low bytes of a varint.
    Time,
}

#[derive(Clone, Debug)]
struct Slot {
    range: Range<usize>,
    fill: Fill,
    seed: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Template {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
}

impl Template {
    /// Parses text with slots such as `<x8 uid>`: a type, a width and a name. The types are `x` (hexadecimal), `d`
    /// (decimal), `n` (name letters) and `u` (name letters, unique to the object).
    pub(super) fn parse(mut text: &str) -> Self {
        let mut template = Self::default();
        while let Some((literal, rest)) = text.split_once('<') {
            let (slot, rest) = rest.split_once('>').expect("a slot is closed");
            let (width, name) = slot[1..].split_once(' ').expect("a slot has a name");
            let fill = match &slot[..1] {
                "x" => Fill::Random(HEX),
                "d" => Fill::Random(b"0123456789"),
                "n" => Fill::Random(NAME_LETTERS),
                "u" => Fill::Unique,
                other => unreachable!("unknown slot type {other}"),
            };
            template.bytes.extend_from_slice(literal.as_bytes());
            let start = template.size();
            template.bytes.resize(start + width.parse::<usize>().expect("a slot has a width"), 0);
            let seed = name.bytes().map(u64::from).fold(0, splitmix);
            template.slots.push(Slot { range: start..template.size(), fill, seed });
            text = rest;
        }
        template.bytes.extend_from_slice(text.as_bytes());
        template
    }

    /// A message of strings, numbered from 1.
    pub(super) fn strings(texts: &[&str]) -> Self {
        (1..).zip(texts).fold(Self::default(), |message, (field, text)| message.text(field, text))
    }

    /// Wraps an object in Kubernetes' storage envelope. Its last eight bytes are reserved for the send time.
    pub(super) fn envelope(self, api_version: &str, kind: &str) -> Self {
        Self::parse("k8s\0").message(1, Self::strings(&[api_version, kind])).message(2, self).text(15, "00000000")
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn text(self, field: u32, text: &str) -> Self {
        self.message(field, Self::parse(text))
    }

    pub(super) fn number(mut self, field: u32, number: u64) -> Self {
        encode_key(field, WireType::Varint, &mut self.bytes);
        encode_varint(number, &mut self.bytes);
        self
    }

    /// Appends a timestamp that changes with each version of the object.
    pub(super) fn time(self, field: u32, seed: u64) -> Self {
        let mut time = Self::default().number(1, 1_790_000_000).number(2, 0);
        time.slots.push(Slot { range: 1..4, fill: Fill::Time, seed });
        self.message(field, time)
    }

    pub(super) fn message(mut self, field: u32, message: Self) -> Self {
        encode_key(field, WireType::LengthDelimited, &mut self.bytes);
        encode_varint(message.size() as u64, &mut self.bytes);
        let offset = self.size();
        let shift = |slot: Slot| Slot { range: slot.range.start + offset..slot.range.end + offset, ..slot };
        self.slots.extend(message.slots.into_iter().map(shift));
        self.bytes.extend(message.bytes);
        self
    }

    pub(super) fn repeated(self, field: u32, messages: impl IntoIterator<Item = Self>) -> Self {
        messages.into_iter().fold(self, |outer, message| outer.message(field, message))
    }

    pub(super) fn render(&self, object: u64, version: u64) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for slot in &self.slots {
            let target = &mut bytes[slot.range.clone()];
            let seed = splitmix(slot.seed, object);
            match slot.fill {
                Fill::Random(alphabet) => {
                    for (index, chunk) in (0..).zip(target.chunks_mut(12)) {
                        write_digits(chunk, splitmix(seed, index), alphabet);
                    }
                }
                // The factor is coprime with the alphabet's size.
                Fill::Unique => write_digits(target, object * 2_654_435_761, NAME_LETTERS),
                Fill::Time => target.copy_from_slice(&(splitmix(seed, version) | 0x80_8080).to_le_bytes()[..3]),
            }
        }
        bytes
    }
}

fn write_digits(target: &mut [u8], mut number: u64, alphabet: &[u8]) {
    for byte in target {
        *byte = alphabet[(number % alphabet.len() as u64) as usize];
        number /= alphabet.len() as u64;
    }
}
