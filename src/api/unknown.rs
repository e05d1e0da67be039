//! Detection of fields that a newer Docker Engine wrote and this release does not know.
//!
//! The store keeps such fields until a `swarmd` leader updates the object.

use std::collections::BTreeMap;

use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// The most distinct fields that are reported.
const FIELDS_MAX: usize = 100;

/// The unknown fields found so far. Zero and empty values carry no information and are ignored.
pub struct UnknownFields {
    pool: DescriptorPool,
    /// The first object and the number of occurrences, by message name and field number.
    found: BTreeMap<(String, u32), (String, u64)>,
}

impl Default for UnknownFields {
    fn default() -> UnknownFields {
        UnknownFields {
            pool: DescriptorPool::decode(super::FILE_DESCRIPTOR_SET)
                .expect("the build script wrote valid descriptors"),
            found: BTreeMap::new(),
        }
    }
}

impl UnknownFields {
    /// Scans an encoded message of `docker.swarmkit.v1`, such as a `Service` or a `Snapshot`, up to
    /// its first malformed field.
    pub fn scan(&mut self, message: &str, bytes: &[u8]) {
        if let Some(message) = self
            .pool
            .get_message_by_name(&format!("docker.swarmkit.v1.{message}"))
        {
            self.walk(&message, bytes, message.name(), &[]);
        }
    }

    /// Describes each unknown field.
    pub fn report(self) -> Vec<String> {
        let found = self.found.into_iter();
        found
            .map(|((message, number), (object, count))| match count - 1 {
                0 => format!("field {number} of {message} in {object}"),
                more => format!("field {number} of {message} in {object} and {more} more"),
            })
            .collect()
    }

    /// Scans a part of the object `id`. No message contains itself, which bounds the recursion.
    fn walk<'a>(
        &mut self,
        message: &MessageDescriptor,
        mut bytes: &'a [u8],
        kind: &str,
        mut id: &'a [u8],
    ) {
        let is_object = message.get_field_by_name("meta").is_some();
        let kind = if is_object { message.name() } else { kind };
        while let Some((number, value)) = next_field(&mut bytes) {
            match message.get_field(number).map(|field| field.kind()) {
                Some(Kind::Message(inner)) => self.walk(&inner, value, kind, id),
                Some(_) if is_object && number == 1 => id = value,
                None if value.iter().any(|byte| *byte != 0) && self.found.len() < FIELDS_MAX => {
                    let object = format!("{} {}", kind.to_lowercase(), String::from_utf8_lossy(id));
                    let key = (message.name().to_owned(), number);
                    self.found.entry(key).or_insert((object, 0)).1 += 1;
                }
                _ => {}
            }
        }
    }
}

/// Consumes one field and returns its number and encoded value.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    if bytes.is_empty() {
        return None;
    }
    let (number, wire_type) = decode_key(bytes).ok()?;
    let length = match wire_type {
        WireType::Varint => bytes.iter().position(|byte| *byte < 0x80)? + 1,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(bytes).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    let (value, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some((number, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a service whose spec has `value` in field 99.
    fn service(id: u8, value: u8) -> [u8; 8] {
        [0x0a, 1, id, 0x1a, 3, 0x98, 0x06, value]
    }

    #[test]
    fn nested_fields_are_reported_unless_zero() {
        let mut unknown = UnknownFields::default();
        for (id, value) in [(b'a', 0), (b'b', 7), (b'c', 1)] {
            unknown.scan("Service", &service(id, value));
        }
        assert_eq!(
            unknown.report(),
            ["field 99 of ServiceSpec in service b and 1 more"]
        );
    }

    #[test]
    fn truncated_fields_are_ignored() {
        let (mut unknown, bytes) = (UnknownFields::default(), service(b'a', 1));
        for length in 0..bytes.len() {
            unknown.scan("Service", &bytes[..length]);
        }
        assert!(unknown.report().is_empty());
    }
}
