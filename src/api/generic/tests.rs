//! Tests of generic resource accounting and parsing.

use super::*;

fn named_set(kind: &str, values: &[&str]) -> Vec<GenericResource> {
    values.iter().map(|value| named(kind, *value)).collect()
}

/// Formats a list as `apple=3 orange=red`.
fn show(entries: &[GenericResource]) -> String {
    let show_one = |entry: &GenericResource| match &entry.resource {
        Some(Resource::DiscreteResourceSpec(d)) => format!("{}={}", d.kind, d.value),
        Some(Resource::NamedResourceSpec(n)) => format!("{}={}", n.kind, n.value),
        None => "?".to_owned(),
    };
    entries.iter().map(show_one).collect::<Vec<_>>().join(" ")
}

#[test]
fn task_resources_may_be_discrete_or_named() {
    assert_eq!(validate_task(&[]), Ok(()));
    assert_eq!(validate_task(&[discrete("gpu", 2)]), Ok(()));
    assert!(validate_task(&[discrete("gpu", 2), named("gpu", "gpu0")]).is_ok());
    assert!(validate_task(&[GenericResource::default()]).is_err());
}

#[test]
fn has_enough_compares_amounts() {
    let mut node = vec![discrete("apple", 3)];
    node.extend(named_set("orange", &["red", "green"]));
    for (kind, amount, expected) in [
        ("apple", 3, true),
        ("apple", 4, false),
        ("orange", 2, true),
        ("orange", 3, false),
        ("pear", 1, false),
    ] {
        let result = has_enough(&node, &discrete(kind, amount));
        assert_eq!(result, Ok(expected), "{kind}={amount}");
    }
    assert_eq!(
        has_enough(&node, &named("orange", "red")),
        Err(GenericError::NotDiscrete)
    );
}

#[test]
fn has_resource_matches_kind_and_value() {
    let mut node = vec![discrete("apple", 3)];
    node.extend(named_set("orange", &["red", "green"]));
    assert!(has_resource(&node, &discrete("apple", 3)));
    assert!(!has_resource(&node, &discrete("apple", 4)));
    assert!(!has_resource(&node, &named("apple", "red")));
    assert!(has_resource(&node, &named("orange", "green")));
    assert!(!has_resource(&node, &named("orange", "blue")));
    assert!(!has_resource(&node, &discrete("orange", 1)));
    assert!(!has_resource(&node, &discrete("pear", 1)));
}

#[test]
fn claim_moves_resources_to_task() {
    // Returns whether the claim succeeded, the node's remaining resources and the task's.
    let try_claim = |node: &[GenericResource], reservations: &[GenericResource]| {
        let (mut remaining, mut task) = (node.to_vec(), Vec::new());
        let result = claim(&mut remaining, &mut task, reservations);
        (result.is_ok(), show(&remaining), show(&task))
    };
    let success = |remaining: &str, task: &str| (true, remaining.to_owned(), task.to_owned());
    let apples = [discrete("apple", 3)];
    let oranges = named_set("orange", &["red", "orange", "blue", "green"]);
    let both = [&apples[..], &oranges[..]].concat();

    assert_eq!(
        try_claim(&apples, &[discrete("apple", 2)]),
        success("apple=1", "apple=2")
    );
    assert_eq!(
        try_claim(&apples, &[discrete("apple", 3)]),
        success("", "apple=3")
    );
    assert_eq!(
        try_claim(&apples, &[discrete("apple", 0)]),
        success("apple=3", "")
    );
    // An oversized reservation of a discrete kind succeeds and gets nothing.
    assert_eq!(
        try_claim(&apples, &[discrete("apple", 4)]),
        success("apple=3", "")
    );
    assert_eq!(
        try_claim(&oranges, &[discrete("orange", 2)]),
        success("orange=blue orange=green", "orange=red orange=orange")
    );
    // An oversized reservation of a named kind gets all its members.
    assert_eq!(
        try_claim(&oranges, &[discrete("orange", 9)]),
        success("", "orange=red orange=orange orange=blue orange=green")
    );
    assert_eq!(
        try_claim(&both, &[discrete("orange", 4), discrete("apple", 1)]),
        success(
            "apple=2",
            "orange=red orange=orange orange=blue orange=green apple=1"
        )
    );
    // Two reservations of one kind never get the same member.
    assert_eq!(
        try_claim(&oranges, &[discrete("orange", 1), discrete("orange", 1)]),
        success("orange=blue orange=green", "orange=red orange=orange")
    );
    // Errors leave everything in place.
    for bad in [discrete("pear", 1), named("orange", "red")] {
        let (ok, remaining, task) = try_claim(&both, &[discrete("apple", 1), bad]);
        assert_eq!((ok, remaining, task), (false, show(&both), String::new()));
    }
}

#[test]
fn environment_groups_values_by_kind() {
    let entries = [named("gpu", "g0"), discrete("ssd", 2), named("gpu", "g1")];
    assert_eq!(
        environment(&entries, "DOCKER_RESOURCE"),
        ["DOCKER_RESOURCE_GPU=g0,g1", "DOCKER_RESOURCE_SSD=2"]
    );
}
