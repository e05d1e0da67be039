//! The JSON form of secrets, configs and the messages that several kinds of objects share. See
//! [`super::json`] for the syntax of `model!` and `output!`.

use super::json::*;
use crate::api::types::*;
use crate::docker_api::error::Result;

output!(Version { "Index" => index });

output!(Meta {
    "Version" => version: OrDefault,
    "CreatedAt" => created_at: OrDefault,
    "UpdatedAt" => updated_at: OrDefault,
});

model!(Annotations { "Name" => name, "Labels" => labels: Always });
model!(Driver { "Name" => name, "Options" => options });
model!(Platform { "Architecture" => architecture, "OS" => os });

model!(Resources {
    "NanoCPUs" => nano_cpus,
    "MemoryBytes" => memory_bytes,
    "GenericResources" => generic,
});

model!(NamedGenericResource { "Kind" => kind, "Value" => value });
model!(DiscreteGenericResource { "Kind" => kind, "Value" => value });

model!(GenericResource {} write |this, w| {
    use generic_resource::Resource::*;
    match &this.resource {
        Some(NamedResourceSpec(spec)) => w.always("NamedResourceSpec", spec),
        Some(DiscreteResourceSpec(spec)) => w.always("DiscreteResourceSpec", spec),
        None => {}
    }
} read |this, input| {
    use generic_resource::Resource::*;
    let named = input.field("NamedResourceSpec").decode_variant(NamedResourceSpec)?;
    let discrete = input.field("DiscreteResourceSpec").decode_variant(DiscreteResourceSpec)?;
    this.resource = discrete.or(named);
});

output!(Secret { "ID" => id, "" => meta: Inline, "Spec" => spec: OrDefault });
output!(Config { "ID" => id, "" => meta: Inline, "Spec" => spec: OrDefault });

model!(SecretSpec {
    "" => annotations: Inline,
    "Driver" => driver,
    "Templating" => templating,
} read |this, input| {
    // Not in the field list above, so that the secret's data never appears in a response.
    this.data = input.field("Data").decode()?;
});

model!(ConfigSpec { "" => annotations: Inline, "Data" => data, "Templating" => templating });
