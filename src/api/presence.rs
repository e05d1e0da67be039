//! The sub-messages that SwarmKit always sends, even if they are empty.
//!
//! SwarmKit declares them as not nullable, so an Engine may use them without a check. Here an absent
//! one means the same as an empty one, and the dispatcher fills them in for what it sends.

use super::types::assignment::Item;
use super::types::{AssignmentChange, Meta, NetworkAttachment, Node, Task};

pub(crate) fn fill_assignment(change: &mut AssignmentChange) {
    match change
        .assignment
        .as_mut()
        .and_then(|assignment| assignment.item.as_mut())
    {
        Some(Item::Task(task)) => fill_task(task),
        Some(Item::Secret(secret)) => {
            fill_meta(&mut secret.meta);
            fill(&mut fill(&mut secret.spec).annotations);
        }
        Some(Item::Config(config)) => {
            fill_meta(&mut config.meta);
            fill(&mut fill(&mut config.spec).annotations);
        }
        Some(Item::Volume(_)) | None => {}
    }
}

pub(crate) fn fill_task(task: &mut Task) {
    fill_meta(&mut task.meta);
    fill(&mut task.spec);
    fill(&mut task.annotations);
    fill(&mut task.service_annotations);
    fill(&mut task.status);
    task.networks.iter_mut().for_each(fill_attachment);
}

pub(crate) fn fill_node(node: &mut Node) {
    fill_meta(&mut node.meta);
    fill(&mut fill(&mut node.spec).annotations);
    fill(&mut node.status);
    fill(&mut fill(&mut node.certificate).status);
    let attachments = node.attachments.iter_mut().chain(&mut node.attachment);
    attachments.for_each(fill_attachment);
}

fn fill_attachment(attachment: &mut NetworkAttachment) {
    // Mutable access would copy a shared network.
    if let Some(network) = &mut attachment.network
        && (network.meta().version.is_none() || network.spec().annotations.is_none())
    {
        fill_meta(&mut network.meta);
        fill(&mut fill(&mut network.spec).annotations);
    }
}

fn fill_meta(meta: &mut Option<Meta>) {
    fill(&mut fill(meta).version);
}

fn fill<T: Default>(field: &mut Option<T>) -> &mut T {
    field.get_or_insert_default()
}

#[cfg(test)]
mod tests {
    use prost_reflect::{
        DynamicMessage, FieldDescriptor, MessageDescriptor, ReflectMessage as _, Value,
    };

    use super::*;
    use crate::api::unknown::DESCRIPTORS;

    fn is_always_sent(field: &FieldDescriptor) -> bool {
        let mut names = include_str!("../../tests/data/always-sent-fields.txt").lines();
        names.any(|name| field.full_name().strip_prefix("docker.swarmkit.v1.") == Some(name))
    }

    /// Returns one message for each path to a sub-message, in which only that path is present.
    fn sparse_messages(kind: &MessageDescriptor) -> Vec<DynamicMessage> {
        let mut messages = vec![DynamicMessage::new(kind.clone())];
        for field in kind.fields().filter(|field| !field.is_map()) {
            for inner in field
                .kind()
                .as_message()
                .into_iter()
                .flat_map(sparse_messages)
            {
                let mut value = Value::Message(inner);
                if field.is_list() {
                    value = Value::List(vec![value]);
                }
                let mut message = DynamicMessage::new(kind.clone());
                message.set_field(&field, value);
                messages.push(message);
            }
        }
        messages
    }

    fn assert_complete(value: &Value) {
        match value {
            Value::List(values) => values.iter().for_each(assert_complete),
            Value::Message(message) => {
                for field in message.descriptor().fields().filter(is_always_sent) {
                    assert!(message.has_field(&field), "{}", field.full_name());
                }
                message
                    .fields()
                    .for_each(|(_, value)| assert_complete(value));
            }
            _ => {}
        }
    }

    fn check<T: prost::Name + Default>(fill: fn(&mut T)) {
        for mut message in
            sparse_messages(&DESCRIPTORS.get_message_by_name(&T::full_name()).unwrap())
        {
            let mut typed: T = message.transcode_to().unwrap();
            fill(&mut typed);
            message =
                DynamicMessage::decode(message.descriptor(), &typed.encode_to_vec()[..]).unwrap();
            assert_complete(&Value::Message(message));
        }
    }

    #[test]
    fn agents_get_every_field_that_swarmkit_always_sends() {
        check(fill_assignment);
        check(fill_node);
    }
}
