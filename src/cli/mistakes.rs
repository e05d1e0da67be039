//! Tips for a subcommand that a program does not have.
//!
//! clap suggests a subcommand with a similar spelling, such as `create` for `restore`. But such a
//! mistake is rarely a typo: the command usually belongs to another group or another program.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::layout::Stream;

/// Commands that a program lacks, such as `backup restore`, and what to do instead.
pub type Redirect = (&'static [&'static str], &'static str);

/// Replaces clap's tip for an unknown subcommand in `args`, if one of the `redirects` has it or another
/// group of the `program` does.
pub fn redirect(
    mut error: clap::Error,
    program: &Command,
    args: &[OsString],
    redirects: &[Redirect],
) -> clap::Error {
    let (ErrorKind::InvalidSubcommand, Some(unknown)) =
        (error.kind(), error.get(ContextKind::InvalidSubcommand))
    else {
        return error;
    };
    let unknown = unknown.to_string();

    let mut path = Vec::new();
    let mut group = program;
    for word in args.iter().take_while(|word| **word != *unknown) {
        if let Some(subcommand) = group.find_subcommand(word) {
            path.push(subcommand.get_name());
            group = subcommand;
        }
    }

    // Within a group, a namesake is about other objects: `network ps` is no `service ps`.
    let mut namesakes = Vec::new();
    if path.is_empty() {
        namesakes = find_all(program, program.get_name(), &unknown);
    }

    path.push(&unknown);
    let path = path.join(" ");
    let known = redirects.iter().find(|(paths, _)| paths.contains(&&*path));
    let tip = match known {
        Some((_, tip)) => (*tip).to_owned(),
        None if namesakes.is_empty() => return error,
        None => format!("try {}", namesakes.join(" or ")),
    };
    error.remove(ContextKind::SuggestedSubcommand);
    with_tip(error, &tip)
}

/// Gives a usage error a tip, in place of any that it has.
pub fn with_tip(mut error: clap::Error, tip: &str) -> clap::Error {
    // clap prints this label, and does not break the line.
    const LABEL: &str = "  tip: ";
    let fitted = Stream::Stderr.fit(&format!("{LABEL}{tip}"));
    let tip = fitted.strip_prefix(LABEL).unwrap_or(tip).to_owned();

    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(vec![tip.into()]),
    );
    error
}

/// Returns the commands named `name` below `group`, whose own full name is `prefix`, in backticks.
fn find_all(group: &Command, prefix: &str, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    for command in group.get_subcommands().filter(|it| !it.is_hide_set()) {
        let full_name = format!("{prefix} {}", command.get_name());
        if command.get_name() == name {
            found.push(format!("`{full_name}`"));
        }
        found.extend(find_all(command, &full_name, name));
    }
    found
}
