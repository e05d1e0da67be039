//! Protobuf fields that a newer Docker Engine or `swarmd` wrote and this version does not know.
//!
//! The store keeps such fields until a `swarmd` leader updates the object, which drops them. The
//! update of a record carries them over, and the canonical encoding includes them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::encoding::{self, WireType, decode_key, decode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// Maximum number of distinct fields that are reported.
const FIELDS_MAX: usize = 100;
/// Maximum number of objects that are named for each field.
const OBJECTS_MAX: usize = 20;
/// The number of the `id` field in every stored object.
const ID_FIELD: u32 = 1;

/// The descriptors of all messages and services.
pub(crate) static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(super::FILE_DESCRIPTOR_SET)
        .expect("the build script wrote valid descriptors")
});

/// The unknown fields found so far. Zero and empty values are ignored, because Engines also encode
/// some fields that are not set.
#[derive(Default)]
pub struct UnknownFields {
    /// Keyed by message name and field number.
    fields: BTreeMap<(String, u32), AffectedObjects>,
}

/// The stored objects that have one unknown field.
#[derive(Default)]
struct AffectedObjects {
    /// The first [`OBJECTS_MAX`] objects, each as "kind ID".
    names: Vec<String>,
    is_truncated: bool,
}

/// The stored object that a message is part of.
#[derive(Clone, Copy)]
struct Object<'a> {
    kind: &'a str,
    id: &'a [u8],
}

impl UnknownFields {
    /// Scans an encoded message of `docker.swarmkit.v1`, such as a `Service` or a `Snapshot`, up to
    /// its first malformed field.
    pub fn scan(&mut self, message_name: &str, bytes: &[u8]) {
        let full_name = format!("docker.swarmkit.v1.{message_name}");
        if let Some(message) = DESCRIPTORS.get_message_by_name(&full_name) {
            self.scan_message(&message, bytes, None);
        }
    }

    /// Describes each unknown field, such as "field 99 of ContainerSpec in service abc, task def".
    pub fn report(self) -> Vec<String> {
        let mut report = Vec::new();
        for ((message, number), objects) in self.fields {
            let mut text = format!("field {number} of {message}");
            if !objects.names.is_empty() {
                text += &format!(" in {}", objects.names.join(", "));
            }
            if objects.is_truncated {
                text += " and others";
            }
            report.push(text);
        }
        report
    }

    /// Scans a message and its sub-messages. `object` is the stored object that contains it, once
    /// its ID is known. No message type contains itself, which bounds the recursion.
    fn scan_message<'a>(
        &mut self,
        message: &'a MessageDescriptor,
        mut bytes: &'a [u8],
        mut object: Option<Object<'a>>,
    ) {
        while let Some((number, value)) = next_field(&mut bytes) {
            match message.get_field(number).map(|field| field.kind()) {
                Some(Kind::Message(inner)) => self.scan_message(&inner, value, object),
                // A message with `meta` is a stored object. Objects can nest (a task embeds its
                // networks), and the outermost one is reported.
                Some(_)
                    if number == ID_FIELD
                        && object.is_none()
                        && message.get_field_by_name("meta").is_some() =>
                {
                    object = Some(Object {
                        kind: message.name(),
                        id: value,
                    });
                }
                None if value.iter().any(|byte| *byte != 0) => self.record(message, number, object),
                _ => {}
            }
        }
    }

    fn record(&mut self, message: &MessageDescriptor, number: u32, object: Option<Object<'_>>) {
        let key = (message.name().to_owned(), number);
        if self.fields.len() == FIELDS_MAX && !self.fields.contains_key(&key) {
            return;
        }

        let objects = self.fields.entry(key).or_default();
        let Some(Object { kind, id }) = object else {
            return;
        };
        let name = format!("{} {}", kind.to_lowercase(), String::from_utf8_lossy(id));
        if objects.names.last() != Some(&name) {
            objects.is_truncated = objects.names.len() == OBJECTS_MAX;
            if !objects.is_truncated {
                objects.names.push(name);
            }
        }
    }
}

/// Returns the encoded message `new` with the unknown fields of `old`, at any depth. An item of a
/// list gets those of the old item that agrees with it in all known fields up to `key_fields`.
pub(crate) fn carry_over(
    message: &MessageDescriptor,
    key_fields: u32,
    old: &[u8],
    new: &[u8],
) -> Vec<u8> {
    let mut merged = Vec::new();
    for (number, value, encoded) in fields(new) {
        let shape = message
            .get_field(number)
            .map(|field| (field.kind(), field.is_list()));
        let Some((Kind::Message(inner), is_list)) = shape else {
            merged.extend(encoded);
            continue;
        };

        // Merge a sub-message with its old counterpart, which in a list is the item with the same
        // key.
        let is_key = |number| is_list && number <= key_fields && inner.get_field(number).is_some();
        let key = |item| fields(item).filter(|(number, ..)| is_key(*number));
        let former = fields(old).find(|(n, item, _)| *n == number && key(*item).eq(key(value)));
        let value = carry_over(&inner, key_fields, former.unwrap_or_default().1, value);
        encoding::bytes::encode(number, &value, &mut merged);
    }

    let unknown = fields(old).filter(|(number, ..)| message.get_field(*number).is_none());
    merged.extend(unknown.flat_map(|(.., encoded)| encoded));
    merged
}

/// Returns the encoding that all equivalent encodings of a message have in common.
///
/// Docker writes the entries of a map in a random order, and also writes some fields that are not
/// set. The result has the fields in the order of their numbers, sorted maps, and no zero or empty
/// values outside lists and oneofs. It keeps unknown fields, so that it does not change when a later
/// version learns of a new number or string. Malformed bytes at the end are kept as they are.
pub(crate) fn canonical_encoding(message: &MessageDescriptor, bytes: &[u8]) -> Vec<u8> {
    let mut by_number = BTreeMap::<u32, Vec<Vec<u8>>>::new();
    let mut parsed_bytes = 0;
    for (number, value, encoded) in fields(bytes) {
        parsed_bytes += encoded.len();
        let field = message.get_field(number);

        // No stored message type contains itself, which bounds the recursion.
        let mut item = Vec::new();
        if let Some(Kind::Message(inner)) = field.as_ref().map(|field| field.kind()) {
            encoding::bytes::encode(number, &canonical_encoding(&inner, value), &mut item);
        } else {
            item.extend(encoded);
        }

        // In a list or a oneof, an empty value has a meaning, such as "this service is global".
        let presence_matters = field.is_some_and(|field| {
            field.is_list() || field.is_map() || field.containing_oneof().is_some()
        });
        let mut after_key = item.iter().skip(encoding::key_len(number));
        if presence_matters || after_key.any(|byte| *byte != 0) {
            by_number.entry(number).or_default().push(item);
        }
    }

    let mut canonical = Vec::with_capacity(bytes.len());
    for (number, mut items) in by_number {
        if message
            .get_field(number)
            .is_some_and(|field| field.is_map())
        {
            items.sort();
        }
        for item in items {
            canonical.extend(item);
        }
    }
    canonical.extend(&bytes[parsed_bytes..]);
    canonical
}

/// Iterates over the number, the value and the whole encoding of each field of a message.
fn fields(mut bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8], &[u8])> {
    std::iter::from_fn(move || {
        let start = bytes;
        let (number, value) = next_field(&mut bytes)?;
        Some((number, value, &start[..start.len() - bytes.len()]))
    })
}

/// Consumes one field and returns its number and encoded value.
pub(crate) fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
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
        // The field keys are 0x0a (`id`), 0x1a (`spec`) and 0x98 0x06 (99); 1 and 3 are lengths.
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
            ["field 99 of ServiceSpec in service b, service c"]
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
