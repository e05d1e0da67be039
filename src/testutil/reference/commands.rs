//! The reference page of the program that includes this module, from the definition of its `Cli`.

#[path = "page.rs"]
pub mod page;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

use page::{code_list, table};

#[test]
fn reference_is_current() {
    let mut program = crate::Cli::command();
    program.build();
    page::check(program.get_name(), &sections(&program, None));
}

/// Describes a command, and then its subcommands.
fn sections(command: &Command, parent: Option<&Command>) -> String {
    let mut text = String::new();
    if parent.is_some() {
        let name = full_name(command);
        let level = "#".repeat(name.split(' ').count());
        text += &format!("{level} {name}\n\n");
    }
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        text += &format!("{}.\n\n", markdown(about).trim_end_matches('.'));
    }
    let aliases = code_list(command.get_visible_aliases());
    if !aliases.is_empty() {
        text += &format!("Also: {aliases}.\n\n");
    }
    text += &format!("```text\n{}\n```\n\n", command.clone().render_usage());
    text += &subcommand_table(command);
    text += &argument_tables(command, parent);
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("```text\n{notes}\n```\n\n");
    }
    for subcommand in subcommands(command) {
        text += &sections(subcommand, Some(command));
    }
    text
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn subcommand_table(command: &Command) -> String {
    let rows = Vec::from_iter(subcommands(command).map(|command| {
        let anchor = full_name(command).replace(' ', "-");
        let link = format!("[`{}`](#{anchor})", command.get_name());
        [link, command.get_about().map(markdown).unwrap_or_default()]
    }));
    if rows.is_empty() {
        return String::new();
    }
    table(["Command", "Purpose"], rows)
}

/// Lists the arguments, except the global ones that `parent` has too.
fn argument_tables(command: &Command, parent: Option<&Command>) -> String {
    let is_inherited = |arg: &Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        above.any(|other| other.is_global_set() && other.get_id() == arg.get_id())
    };
    let mut text = String::new();
    for (heading, args) in by_heading(command, |arg| !is_inherited(arg)) {
        let rows = args.into_iter().map(|arg| {
            let short = arg.get_short().map(|letter| format!("-{letter}"));
            let names = code_list(short.into_iter().chain([arg.to_string()]));
            [names, default(arg), meaning(arg)]
        });
        text += &table([heading.unwrap_or("Argument"), "Default", "Meaning"], rows);
    }
    text
}

/// Returns the visible arguments that are `wanted`, grouped as in `--help`.
pub fn by_heading(
    command: &Command,
    wanted: impl Fn(&Arg) -> bool,
) -> Vec<(Option<&str>, Vec<&Arg>)> {
    let mut groups = vec![(None, Vec::new())];
    for arg in command.get_arguments() {
        if arg.is_hide_set() || matches!(arg.get_action(), ArgAction::Help) || !wanted(arg) {
            continue;
        }
        let heading = arg.get_help_heading();
        match groups.iter_mut().find(|(other, _)| *other == heading) {
            Some((_, args)) => args.push(arg),
            None => groups.push((heading, vec![arg])),
        }
    }
    groups.retain(|(_, args)| !args.is_empty());
    groups
}

/// Returns the default value. A switch has none.
pub fn default(arg: &Arg) -> String {
    if !arg.get_action().takes_values() || arg.is_hide_default_value_set() {
        return String::new();
    }
    let values = arg.get_default_values().iter();
    let values = values.filter(|value| !value.is_empty());
    code_list(values.map(|value| value.to_string_lossy()))
}

/// Returns the help text, followed by the choices, aliases and environment variable.
pub fn meaning(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let mut sentences = Vec::from_iter(help.map(markdown));
    let choices = arg.get_possible_values().into_iter();
    let choices = choices.filter(|choice| !choice.is_hide_set());
    let choices = Vec::from_iter(choices.map(|choice| match choice.get_help() {
        Some(help) => format!("`{}` ({})", choice.get_name(), markdown(help)),
        None => format!("`{}`", choice.get_name()),
    }));
    if !choices.is_empty() {
        sentences.push(format!("One of {}", choices.join(", ")));
    }
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        sentences.push(format!("Also `--{alias}`"));
    }
    if let Some(variable) = arg.get_env() {
        sentences.push(format!("Environment: `{}`", variable.to_string_lossy()));
    }
    Vec::from_iter(sentences.iter().map(|text| text.trim_end_matches('.'))).join(". ")
}

/// Escapes what Markdown would take for HTML, emphasis or a formula, except between backticks.
fn markdown(help: &StyledStr) -> String {
    let (mut text, mut is_code) = (String::new(), false);
    for character in help.to_string().chars() {
        is_code ^= character == '`';
        if !is_code && "<*$\\".contains(character) {
            text.push('\\');
        }
        text.push(character);
    }
    text
}
