//! The reference page of the program that includes this module, from the definition of its `Cli`.

#[path = "page.rs"]
pub mod page;

use std::collections::{BTreeMap, HashMap};

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

use page::{code_list, table};

/// The name, default and meaning of an argument.
type Row = [String; 3];

/// For each flag that the page has described so far, the full name of the command that did so.
type Described = HashMap<Row, String>;

/// Asserts that the program's page is current. The page omits those flags of the program itself
/// for which `is_elsewhere` holds, because another page describes them.
pub fn check(is_elsewhere: impl Fn(&Arg) -> bool) {
    let mut program = crate::Cli::command();
    program.build();
    let text = sections(&program, &is_elsewhere, &mut Described::new());
    page::check(program.get_name(), &text);
}

/// Describes a command, and then its subcommands.
fn sections(
    command: &Command,
    is_elsewhere: &dyn Fn(&Arg) -> bool,
    described: &mut Described,
) -> String {
    let mut text = String::new();
    let name = full_name(command);
    let depth = name.split(' ').count();
    if depth > 1 {
        text += &format!("{} {name}\n\n", "#".repeat(depth));
    }
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        for paragraph in markdown(about).split("\n\n") {
            text += &format!("{}.\n\n", paragraph.trim_end_matches('.'));
        }
    }
    let aliases = code_list(command.get_visible_aliases());
    if !aliases.is_empty() {
        text += &format!("Also: {aliases}.\n\n");
    }
    text += &format!("```text\n{}\n```\n\n", command.clone().render_usage());
    text += &subcommand_index(command);
    text += &argument_tables(command, is_elsewhere, described);
    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("```text\n{notes}\n```\n\n");
    }

    // Global flags are described only for the command that defines them.
    let is_inherited = |arg: &Arg| {
        let mut above = command.get_arguments();
        above.any(|other| other.is_global_set() && other.get_id() == arg.get_id())
    };
    for subcommand in subcommands(command) {
        text += &sections(subcommand, &is_inherited, described);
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

/// Links to the subcommands. Those of a group follow at once, so their purposes are not repeated.
fn subcommand_index(command: &Command) -> String {
    let rows = Vec::from_iter(subcommands(command).map(|command| {
        let anchor = full_name(command).replace(' ', "-");
        let link = format!("[`{}`](#{anchor})", command.get_name());
        [link, command.get_about().map(markdown).unwrap_or_default()]
    }));
    if rows.is_empty() {
        return String::new();
    }

    if full_name(command).contains(' ') {
        let links = Vec::from_iter(rows.into_iter().map(|[link, _]| link));
        return format!("Commands: {}.\n\n", links.join(", "));
    }
    table(["Command", "Purpose"], rows)
}

/// Lists the arguments. Flags that an earlier command shares are only named, with a link to it.
fn argument_tables(
    command: &Command,
    is_elsewhere: &dyn Fn(&Arg) -> bool,
    described: &mut Described,
) -> String {
    // The usage line already says all about a positional argument without help or default.
    let is_bare =
        |arg: &Arg| arg.is_positional() && meaning(arg).is_empty() && default(arg).is_empty();
    let is_wanted = |arg: &Arg| !is_elsewhere(arg) && !is_bare(arg);

    // A single shared flag is easier to read again than to look up.
    let mut shared: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for arg in command
        .get_arguments()
        .filter(|arg| is_wanted(arg) && !arg.is_hide_set())
    {
        if let (Some(flag), Some(earlier)) = (arg.get_long(), described.get(&row(arg))) {
            shared.entry(earlier.clone()).or_default().push(flag);
        }
    }
    shared.retain(|_, flags| flags.len() > 1);
    let is_shared = |arg: &Arg| {
        shared
            .values()
            .flatten()
            .any(|flag| arg.get_long() == Some(*flag))
    };

    let mut text = String::new();
    let is_subcommand = full_name(command).contains(' ');
    for (heading, args) in by_heading(command, |arg| is_wanted(arg) && !is_shared(arg)) {
        let rows = Vec::from_iter(args.into_iter().map(row));
        // Only subcommands have a heading to link to.
        if is_subcommand {
            let name = full_name(command);
            described.extend(rows.iter().map(|row| (row.clone(), name.to_owned())));
        }
        text += &table([heading.unwrap_or("Argument"), "Default", "Meaning"], rows);
    }
    for (earlier, flags) in &shared {
        let anchor = earlier.replace(' ', "-");
        let flags = code_list(flags.iter().map(|flag| format!("--{flag}")));
        text += &format!("Flags shared with [`{earlier}`](#{anchor}): {flags}.\n\n");
    }
    text
}

fn row(arg: &Arg) -> Row {
    let short = arg.get_short().map(|letter| format!("-{letter}"));
    let names = code_list(short.into_iter().chain([arg.to_string()]));
    [names, default(arg), meaning(arg)]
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
