//! A check that each test which `make test` ignores belongs to another tier.
//!
//! The profiles in `.config/nextest.toml` select tests by the modules in their path, while
//! `cargo test` knows only `#[ignore]`. A test must therefore be ignored if, and only if, it is in
//! the module of another tier.

use std::fs;
use std::path::Path;

/// The modules that `make test` leaves out.
const OTHER_TIERS: [&str; 4] = ["integration", "slow", "bench", "current_cli"];

/// Describes each test in a source file whose tier and attributes disagree. Relies on the layout
/// that rustfmt gives to modules.
fn mismatches(path: &str, code: &str) -> Vec<String> {
    let file_has_tier = path
        .split(['/', '.'])
        .any(|name| OTHER_TIERS.contains(&name));

    // The line that closes the module of a tier, while we are within that module.
    let mut tier_end = None;
    let mut is_test = false;
    let mut is_ignored = false;
    let mut found = Vec::new();

    for (number, line) in (1..).zip(code.lines()) {
        let text = line.trim_start();
        let module = text
            .strip_prefix("mod ")
            .and_then(|rest| rest.strip_suffix(" {"));

        if module.is_some_and(|name| OTHER_TIERS.contains(&name)) {
            tier_end.get_or_insert(line.replace(text, "}"));
        } else if tier_end.as_deref() == Some(line) {
            tier_end = None;
        } else if text == "#[test]" || text.starts_with("#[tokio::test") {
            is_test = true;
        } else if text.starts_with("#[ignore") {
            is_ignored = true;
        } else if is_test && (text.starts_with("fn ") || text.starts_with("async fn ")) {
            let has_tier = file_has_tier || tier_end.is_some();
            if has_tier && !is_ignored {
                found.push(format!(
                    "{path}:{number}: add #[ignore = \"REASON: make TARGET\"]"
                ));
            } else if is_ignored && !has_tier {
                found.push(format!(
                    "{path}:{number}: move it to a tier, or remove #[ignore]"
                ));
            }
            is_test = false;
            is_ignored = false;
        }
    }
    found
}

fn mismatches_under(path: &Path) -> Vec<String> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| mismatches_under(&entry.unwrap().path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    mismatches(&path.to_string_lossy(), &fs::read_to_string(path).unwrap())
}

#[test]
fn exactly_the_tests_of_other_tiers_are_ignored() {
    let profiles = fs::read_to_string(".config/nextest.toml").unwrap();
    for tier in OTHER_TIERS {
        let filter = format!(r"test(/\b{tier}::/)");
        assert!(profiles.contains(&filter), "no profile selects {filter}");
    }

    let found = ["src", "tests"]
        .map(|dir| mismatches_under(Path::new(dir)))
        .concat();
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn missing_and_stray_attributes_are_found() {
    let code = "mod slow {\n    #[test]\n    fn a() {\n    }\n}\n#[test]\n#[ignore]\nfn b() {}";
    let found = mismatches("x.rs", code);
    assert!(found[0].starts_with("x.rs:3: add"), "{found:?}");
    assert!(found[1].starts_with("x.rs:8: move"), "{found:?}");
    assert_eq!(mismatches("bench.rs", code).len(), 1);
}
