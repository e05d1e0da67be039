//! JSON encoding with the conventions of Go's `encoding/json`, which Docker clients rely on.
//!
//! On input, keys match case-insensitively, unknown keys are ignored and `null` means absent. On
//! output, empty values are omitted. Durations are nanoseconds, times RFC 3339, bytes base64.
//! Only a request for a newer API version than ours must have no unknown keys: see [`read_body`].
//!
//! `output!(Type { rows })` defines how a type is written in responses, and `model!` also how it is
//! read from requests. A row has the form `"Key" => field: CODEC [since N]`. The [`Codec`] defaults
//! to [`OmitEmpty`]. With `[since N]`, the key is ignored in requests older than API 1.N.
//!
//! JSON members that no row can describe are handled by optional closures, run after the rows:
//! `write |this, w| { .. }` gets the value and a [`Writer`], and `read |this, input| { .. }` gets
//! the value decoded so far and its [`Input`].

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv6Addr};

use data_encoding::BASE64;
use ipnet::IpNet;
use parking_lot::Mutex;
use prost_types::{Duration, Timestamp};
use serde_json::Value;

use crate::api::time;
use crate::api::types::Shared;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::request::{ApiVersion, Call};

/// A value that can appear in a response.
pub trait ToJson {
    /// Appends the value to `out`.
    fn write_json(&self, out: &mut Vec<u8>);

    /// Returns whether Go's `omitempty` would omit the value.
    fn is_zero(&self) -> bool {
        false
    }

    /// Returns the value as a JSON document.
    fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(&mut out);
        out
    }
}

/// A value that is written as a JSON object.
pub(crate) trait Fields {
    /// Writes the members of the object.
    fn write_fields(&self, w: &mut Writer);
}

/// A value that can appear in a request.
pub(crate) trait FromJson: Sized {
    /// Converts `input`, which may be `null`. Invalid input yields status 400.
    fn from_json(input: Input) -> Result<Self>;
}

/// A writer for the members of one object. Keys must not need escaping.
pub(crate) struct Writer<'a>(&'a mut Vec<u8>);

impl Writer<'_> {
    /// Writes a member even if it is empty.
    pub(crate) fn always(&mut self, key: &str, value: &dyn ToJson) {
        self.key(key);
        value.write_json(self.0);
    }

    /// Writes a member unless it is empty.
    pub(crate) fn optional(&mut self, key: &str, value: &dyn ToJson) {
        if !value.is_zero() {
            self.always(key, value);
        }
    }

    /// Writes a member, as `null` if it is empty.
    pub(crate) fn nullable(&mut self, key: &str, value: &dyn ToJson) {
        self.always(key, if value.is_zero() { &Value::Null } else { value });
    }

    /// Writes a nested object.
    pub(crate) fn object(&mut self, key: &str, fields: impl FnOnce(&mut Writer)) {
        self.key(key);
        self.0.push(b'{');
        fields(self);
        self.0.push(b'}');
    }

    fn key(&mut self, key: &str) {
        if self.0.last() != Some(&b'{') {
            self.0.push(b',');
        }
        self.0.push(b'"');
        self.0.extend_from_slice(key.as_bytes());
        self.0.extend_from_slice(b"\":");
    }
}

/// Decodes the body of a request as a `T`; see [`read_body`].
pub(crate) fn decode_body<T: FromJson>(call: &Call) -> Result<T> {
    read_body(call, |input| input.decode())
}

/// Decodes the body of a request with `decode`. If the request is for a newer API version than
/// [`ApiVersion::MAX`], a non-empty member that `decode` did not read is an error: it may be a new
/// setting, which would be lost silently.
pub(crate) fn read_body<T>(call: &Call, decode: impl FnOnce(Input) -> Result<T>) -> Result<T> {
    read_value(&call.json()?, call.version, decode)
}

pub(super) fn read_value<T>(
    body: &Value,
    version: ApiVersion,
    decode: impl FnOnce(Input) -> Result<T>,
) -> Result<T> {
    if version <= ApiVersion::MAX {
        return decode(Input::new(body, version));
    }

    let visited = Visited::default();
    let decoded = decode(Input {
        visited: Some(&visited),
        ..Input::new(body, version)
    })?;
    match visited.find_unread(body) {
        None => Ok(decoded),
        Some(key) => Err(Error::invalid(format!(
            "invalid JSON: unknown field {key:?} of API {version}; this manager knows API {}, so \
             remove the field or upgrade swarmd",
            ApiVersion::MAX
        ))),
    }
}

/// The addresses of the object members that have been read.
#[derive(Default)]
struct Visited(Mutex<HashSet<usize>>);

impl Visited {
    /// Returns the key of a member within `value` that is not empty and has not been read.
    fn find_unread<'a>(&self, value: &'a Value) -> Option<&'a str> {
        if let Value::Array(items) = value {
            return items.iter().find_map(|item| self.find_unread(item));
        }
        value.as_object()?.iter().find_map(|(key, member)| {
            if self.0.lock().contains(&std::ptr::from_ref(member).addr()) {
                self.find_unread(member)
            } else {
                (!is_empty(member)).then_some(key.as_str())
            }
        })
    }
}

/// Returns true if Go would encode a zero value like this.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Object(members) => members.values().all(is_empty),
        Value::Array(items) => items.is_empty(),
        _ => value.is_null() || *value == false || *value == 0 || *value == "",
    }
}

/// A JSON value in a request body, with its key and the API version of the request.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    value: &'a Value,
    key: &'static str,
    version: ApiVersion,
    visited: Option<&'a Visited>,
}

impl<'a> Input<'a> {
    /// Returns the root of a body that was sent with the given API version.
    pub(crate) fn new(value: &'a Value, version: ApiVersion) -> Input<'a> {
        Input {
            value,
            key: "request body",
            version,
            visited: None,
        }
    }

    /// Returns a member of this object, or `null` if there is none.
    pub(crate) fn field(self, key: &'static str) -> Input<'a> {
        let value = self.value.get(key).or_else(|| {
            let mut members = self.value.as_object()?.iter();
            Some(members.find(|(name, _)| name.eq_ignore_ascii_case(key))?.1)
        });
        Input { key, ..self }.visit(value.unwrap_or(&Value::Null))
    }

    /// Descends to the member `value`, and records that it has been read.
    fn visit(self, value: &'a Value) -> Input<'a> {
        if let Some(visited) = self.visited {
            visited.0.lock().insert(std::ptr::from_ref(value).addr());
        }
        Input { value, ..self }
    }

    /// Returns `null` instead of this value if the request is older than API `1.minor`.
    pub(crate) fn since(self, minor: u32) -> Input<'a> {
        if self.version.at_least(minor) {
            self
        } else {
            Input {
                value: &Value::Null,
                ..self
            }
        }
    }

    /// Returns whether the value is not `null`.
    pub(crate) fn is_set(self) -> bool {
        !self.value.is_null()
    }

    /// Checks that the value is an object or `null`.
    pub(crate) fn object(self) -> Result<Input<'a>> {
        match self.value {
            Value::Null | Value::Object(_) => Ok(self),
            _ => Err(self.type_error("an object")),
        }
    }

    pub(crate) fn decode<T: FromJson>(self) -> Result<T> {
        T::from_json(self)
    }

    /// Decodes one alternative of a protobuf `oneof`. Returns `None` if the value is `null`.
    pub(crate) fn decode_variant<T: FromJson, V>(self, variant: fn(T) -> V) -> Result<Option<V>> {
        Ok(self.decode::<Option<T>>()?.map(variant))
    }

    /// Returns a type error. It names the key but not the value, which may be a secret.
    fn type_error(self, expected: &str) -> Error {
        Error::invalid(format!("invalid JSON: {} must be {expected}", self.key))
    }
}

/// Implements [`Fields`] from a table. The optional closure writes any further members.
macro_rules! output {
    ($type:ty { $($key:literal => $field:ident $(: $codec:ident)?),* $(,)? }
     $(write |$this:ident, $w:ident| $write:block)?) => {
        impl Fields for $type {
            fn write_fields(&self, _w: &mut Writer) {
                $(codec!($($codec)?).write(_w, $key, &self.$field);)*
                $(let ($this, $w) = (self, _w); $write)?
            }
        }
    };
}

/// Implements [`Fields`] and [`FromJson`] from a table.
macro_rules! model {
    ($type:ty {
        $($key:literal => $field:ident $(: $codec:ident)? $([since $minor:literal])?),* $(,)?
     }
     $(write |$source:ident, $w:ident| $write:block)?
     $(read |$target:ident, $input:ident| $read:block)?) => {
        output!($type { $($key => $field $(: $codec)?),* } $(write |$source, $w| $write)?);

        impl FromJson for $type {
            #[allow(clippy::needless_update)]
            fn from_json(input: Input) -> Result<Self> {
                input.object()?;
                let this = Self {
                    $($field: codec!($($codec)?).read(input $(.since($minor))?, $key)?,)*
                    ..Default::default()
                };
                $(let this = { let (mut $target, $input) = (this, input); $read $target };)?
                Ok(this)
            }
        }
    };
}

/// Expands to a row's codec, or to the default one.
macro_rules! codec {
    () => {
        OmitEmpty
    };
    ($codec:ident) => {
        $codec
    };
}

pub(super) use {codec, model, output};

/// The representation of a field of type `T` as a member of an object.
pub(crate) trait Codec<T> {
    /// Writes `value` under `key`.
    fn write(&self, w: &mut Writer, key: &str, value: &T);

    /// Reads the member `key` of `parent`.
    fn read(&self, parent: Input, key: &'static str) -> Result<T>
    where
        T: FromJson,
    {
        parent.field(key).decode()
    }
}

/// A member that is omitted when empty.
pub(crate) struct OmitEmpty;

impl<T: ToJson> Codec<T> for OmitEmpty {
    fn write(&self, w: &mut Writer, key: &str, value: &T) {
        w.optional(key, value);
    }
}

/// A member that is always present.
pub(crate) struct Always;

impl<T: ToJson> Codec<T> for Always {
    fn write(&self, w: &mut Writer, key: &str, value: &T) {
        w.always(key, value);
    }
}

/// A member that is `null` when empty.
pub(crate) struct Nullable;

impl<T: ToJson> Codec<T> for Nullable {
    fn write(&self, w: &mut Writer, key: &str, value: &T) {
        w.nullable(key, value);
    }
}

/// A protobuf message that is written with default values when absent.
pub(crate) struct OrDefault;

impl<T: ToJson + Default> Codec<Option<T>> for OrDefault {
    fn write(&self, w: &mut Writer, key: &str, value: &Option<T>) {
        match value {
            Some(value) => w.always(key, value),
            None => w.always(key, &T::default()),
        }
    }
}

/// A protobuf message whose members appear in the enclosing object. The key is unused.
pub(crate) struct Inline;

impl<T: Fields + Default> Codec<Option<T>> for Inline {
    fn write(&self, w: &mut Writer, _: &str, value: &Option<T>) {
        match value {
            Some(value) => value.write_fields(w),
            None => T::default().write_fields(w),
        }
    }

    fn read(&self, parent: Input, _: &'static str) -> Result<Option<T>>
    where
        Option<T>: FromJson,
    {
        parent.decode()
    }
}

/// A duration for which zero means unset.
pub(crate) struct NonZero;

impl Codec<Option<Duration>> for NonZero {
    fn write(&self, w: &mut Writer, key: &str, value: &Option<Duration>) {
        w.optional(
            key,
            &value.filter(|duration| *duration != Duration::default()),
        );
    }

    fn read(&self, parent: Input, key: &'static str) -> Result<Option<Duration>> {
        let duration: Duration = parent.field(key).decode()?;
        Ok((duration != Duration::default()).then_some(duration))
    }
}

/// Bytes that hold PEM text and are written as a plain string.
pub(crate) struct Pem;

impl Codec<Vec<u8>> for Pem {
    fn write(&self, w: &mut Writer, key: &str, value: &Vec<u8>) {
        w.optional(key, &&*String::from_utf8_lossy(value));
    }

    fn read(&self, parent: Input, key: &'static str) -> Result<Vec<u8>> {
        parent.field(key).decode().map(String::into_bytes)
    }
}

/// Text that Go clients parse as a `netip` type. One malformed value would make them fail on a whole
/// list of objects, so it is rejected in requests and is empty in responses. Empty text is valid.
#[derive(Clone, Copy)]
pub(crate) enum Ip {
    Address,
    Prefix,
}

pub(crate) use Ip::{Address, Prefix};

impl Ip {
    fn is_valid(self, text: &str) -> bool {
        match (self, text.split_once(['/', '%'])) {
            (Address, None) => text.is_empty() || text.parse::<IpAddr>().is_ok(),
            (Address, Some((address, zone))) => {
                !text.contains('/') && !zone.is_empty() && address.parse::<Ipv6Addr>().is_ok()
            }
            (Prefix, None) => text.is_empty(),
            // Unlike Go, `IpNet` accepts leading zeros.
            (Prefix, Some((address, length))) => {
                let is_canonical = |net: IpNet| net.prefix_len().to_string() == length;
                address.parse::<IpAddr>().is_ok() && text.parse().is_ok_and(is_canonical)
            }
        }
    }

    /// Returns `text`, or an empty string if it is malformed.
    pub(crate) fn or_empty(self, text: &str) -> String {
        String::from(if self.is_valid(text) { text } else { "" })
    }

    /// Returns `text`, or the error of Engine 29 if it is malformed.
    pub(crate) fn check(self, text: String) -> Result<String> {
        let (parser, expected) = match self {
            _ if self.is_valid(&text) => return Ok(text),
            Address => ("ParseAddr", "an IP address"),
            Prefix => ("netip.ParsePrefix", "a subnet in CIDR notation"),
        };
        Err(Error::invalid(format!(
            "invalid JSON: {parser}({text:?}): must be {expected}"
        )))
    }
}

impl Codec<String> for Ip {
    fn write(&self, w: &mut Writer, key: &str, value: &String) {
        w.optional(key, &self.or_empty(value));
    }

    fn read(&self, parent: Input, key: &'static str) -> Result<String> {
        self.check(parent.field(key).decode()?)
    }
}

impl Codec<Vec<String>> for Ip {
    fn write(&self, w: &mut Writer, key: &str, values: &Vec<String>) {
        let values = values.iter().map(|value| self.or_empty(value));
        w.optional(key, &values.collect::<Vec<_>>());
    }

    /// Drops empty values, which a client sends back in place of malformed ones.
    fn read(&self, parent: Input, key: &'static str) -> Result<Vec<String>> {
        let values: Vec<String> = parent.field(key).decode()?;
        let values = values.into_iter().filter(|value| !value.is_empty());
        values.map(|value| self.check(value)).collect()
    }
}

/// The names of a protobuf enum's values.
pub(crate) struct Enum {
    /// Indexed by enum number. A value with an empty name is omitted from responses.
    names: &'static [&'static str],
    /// The value that an empty name in a request stands for. With `None`, an empty name is treated
    /// like an unknown one.
    default: Option<i32>,
    /// The error for an unknown name, with `{}` standing for the name. With `None`, unknown names
    /// are read as value 0, as in Docker.
    error: Option<&'static str>,
}

impl Enum {
    /// Creates an enum that reads empty and unknown names as value 0.
    pub(crate) const fn new(names: &'static [&'static str]) -> Enum {
        Enum {
            names,
            default: Some(0),
            error: None,
        }
    }

    /// Rejects unknown names with the given message.
    pub(crate) const fn or_error(self, message: &'static str) -> Enum {
        Enum {
            error: Some(message),
            ..self
        }
    }

    /// Sets the value that an empty name stands for. With `None`, the name is treated as unknown.
    pub(crate) const fn if_empty(self, default: Option<i32>) -> Enum {
        Enum { default, ..self }
    }

    /// Returns the name of a value, or an empty string if it is unknown.
    pub(crate) fn name(&self, value: i32) -> &'static str {
        let name = usize::try_from(value)
            .ok()
            .and_then(|index| self.names.get(index));
        name.copied().unwrap_or_default()
    }

    /// Returns the value of a name, ignoring case.
    pub(crate) fn value(&self, name: &str) -> Option<i32> {
        let index = self
            .names
            .iter()
            .position(|known| known.eq_ignore_ascii_case(name))?;
        index.try_into().ok()
    }

    /// Returns the value of a name in a request, applying the rules for empty and unknown names.
    pub(crate) fn decode(&self, input: Input) -> Result<i32> {
        let name: String = input.decode()?;
        let value = if name.is_empty() {
            self.default
        } else {
            self.value(&name)
        };
        match (value, self.error) {
            (None, Some(message)) => Err(Error::invalid(message.replace("{}", &name))),
            _ => Ok(value.unwrap_or_default()),
        }
    }
}

impl Codec<i32> for Enum {
    fn write(&self, w: &mut Writer, key: &str, value: &i32) {
        w.optional(key, &self.name(*value));
    }

    fn read(&self, parent: Input, key: &'static str) -> Result<i32> {
        self.decode(parent.field(key))
    }
}

/// Implements `ToJson` and `FromJson` through serde.
macro_rules! primitives {
    ($($type:ty => $expected:literal,)*) => {$(
        impl ToJson for $type {
            fn write_json(&self, out: &mut Vec<u8>) {
                serialize(out, self);
            }

            fn is_zero(&self) -> bool {
                *self == <$type>::default()
            }
        }

        impl FromJson for $type {
            fn from_json(input: Input) -> Result<Self> {
                let value: Option<Self> = serde::Deserialize::deserialize(input.value)
                    .map_err(|_| input.type_error($expected))?;
                Ok(value.unwrap_or_default())
            }
        }
    )*};
}

primitives! {
    bool => "a boolean",
    i32 => "a 32-bit integer",
    i64 => "a 64-bit integer",
    u32 => "an unsigned 32-bit integer",
    u64 => "an unsigned 64-bit integer",
    f32 => "a number",
    String => "a string",
}

fn serialize(out: &mut Vec<u8>, value: &impl serde::Serialize) {
    // Cannot fail: the target is memory and all map keys are strings.
    let _ = serde_json::to_writer(out, value);
}

impl<T: Fields> ToJson for T {
    fn write_json(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        self.write_fields(&mut Writer(out));
        out.push(b'}');
    }
}

impl ToJson for Value {
    fn write_json(&self, out: &mut Vec<u8>) {
        serialize(out, self);
    }
}

impl ToJson for &str {
    fn write_json(&self, out: &mut Vec<u8>) {
        serialize(out, self);
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl ToJson for Timestamp {
    fn write_json(&self, out: &mut Vec<u8>) {
        time::rfc3339_nano(self).write_json(out);
    }
}

impl ToJson for Duration {
    fn write_json(&self, out: &mut Vec<u8>) {
        let nanos = self.seconds.saturating_mul(1_000_000_000);
        nanos.saturating_add(self.nanos.into()).write_json(out);
    }
}

impl FromJson for Duration {
    fn from_json(input: Input) -> Result<Self> {
        Ok(time::duration_from_nanos(input.decode::<i64>()?.into()))
    }
}

impl ToJson for Vec<u8> {
    fn write_json(&self, out: &mut Vec<u8>) {
        BASE64.encode(self).write_json(out);
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl FromJson for Vec<u8> {
    fn from_json(input: Input) -> Result<Self> {
        // Go skips line breaks, which base64(1) inserts.
        let text = input.decode::<String>()?.replace(['\r', '\n'], "");
        BASE64
            .decode(text.as_bytes())
            .map_err(|_| input.type_error("base64"))
    }
}

impl<T: ToJson> ToJson for Option<T> {
    fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Some(value) => value.write_json(out),
            None => out.extend_from_slice(b"null"),
        }
    }

    fn is_zero(&self) -> bool {
        self.is_none()
    }
}

impl<T: FromJson> FromJson for Option<T> {
    fn from_json(input: Input) -> Result<Self> {
        input.is_set().then(|| input.decode()).transpose()
    }
}

impl<T: Fields> Fields for Shared<T> {
    fn write_fields(&self, w: &mut Writer) {
        T::write_fields(self, w);
    }
}

impl<T: ToJson> ToJson for Vec<T> {
    fn write_json(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for item in self {
            if out.last() != Some(&b'[') {
                out.push(b',');
            }
            item.write_json(out);
        }
        out.push(b']');
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl<T: FromJson> FromJson for Vec<T> {
    fn from_json(input: Input) -> Result<Self> {
        let decode = |value| Input { value, ..input }.decode();
        match input.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) => items.iter().map(decode).collect(),
            _ => Err(input.type_error("an array")),
        }
    }
}

impl ToJson for BTreeMap<String, String> {
    fn write_json(&self, out: &mut Vec<u8>) {
        serialize(out, self);
    }

    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl FromJson for BTreeMap<String, String> {
    fn from_json(input: Input) -> Result<Self> {
        let members = input.object()?.value.as_object().into_iter().flatten();
        members
            .map(|(key, value)| Ok((key.clone(), input.visit(value).decode()?)))
            .collect()
    }
}
