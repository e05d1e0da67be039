//! The configuration file: a flat TOML table whose keys are the names of the long flags.
//!
//! Settings are converted to command-line arguments, so they get the same defaults and checks.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _};
use toml::de::{DeTable, DeValue};

use crate::args::Cli;
use swarm_manager::storage::backup::PACKAGED_BACKUP_DIR;
use swarm_manager::storage::dir::remedy::PACKAGED_DIR;
use swarm_manager::storage::external::text;

const DEFAULT_PATH: &str = "/etc/swarmd/swarmd.toml";
/// A variable that the package's unit always sets, if only to nothing.
const UNIT_VARIABLE: &str = "SWARMD_PAIRING";
const COMMAND_LINE_ONLY: [&str; 6] = [
    "check-config",
    "config",
    "dry-run",
    "force-new-cluster",
    "help",
    "version",
];

/// One key of the file and the equivalent arguments.
struct Setting {
    /// The flag's name in clap, which is its field name, such as `state_dir`.
    id: clap::Id,
    args: Vec<String>,
}

/// Appends to `args` the file's settings that neither a flag nor an environment variable overrides.
/// `leave` takes only `state-dir` from the file, and other subcommands take nothing.
pub fn extend_args(args: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    let launcher = match std::env::var_os(UNIT_VARIABLE) {
        Some(_) => Launcher::Unit,
        None => Launcher::Other,
    };
    extend_args_for(launcher, Path::new(DEFAULT_PATH), args)
}

/// The origin of the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Launcher {
    /// The package's systemd unit, perhaps with a drop-in.
    Unit,
    Other,
}

/// Like [`extend_args`]. `host_file` is the configuration file of the host's own manager.
fn extend_args_for(
    launcher: Launcher,
    host_file: &Path,
    mut args: Vec<OsString>,
) -> anyhow::Result<Vec<OsString>> {
    // This first parse only finds out which flags were given. It ignores errors, because a flag may
    // require a setting from the file. The caller parses the extended arguments strictly.
    let Ok(matches) = Cli::command()
        .ignore_errors(true)
        .try_get_matches_from(&args)
    else {
        return Ok(args);
    };
    let (flags, is_leave) = match matches.subcommand() {
        None => (&matches, false),
        Some(("leave", flags)) => (flags, true),
        Some(_) => return Ok(args),
    };

    for setting in load(flags.get_one::<PathBuf>("config").map(PathBuf::as_path))? {
        if is_leave && setting.id != "state_dir" {
            continue;
        }
        // The package passes its own listeners as flags, so those of the file are added to them.
        let source = flags.value_source(setting.id.as_str());
        if matches!(source, None | Some(ValueSource::DefaultValue))
            || setting.id == "listen_docker_api"
        {
            args.extend(setting.args.into_iter().map(OsString::from));
        }
    }

    // The default is not in the package's file, because an upgrade keeps the file that a host has.
    let all = Cli::command()
        .ignore_errors(true)
        .try_get_matches_from(&args);
    if !is_leave
        && let Ok(all) = all
        && all.get_one::<PathBuf>("backup_dir").is_none()
        && (launcher == Launcher::Unit || has_state_of_host(host_file, flags, &all))
    {
        args.push(format!("--backup-dir={PACKAGED_BACKUP_DIR}").into());
    }
    Ok(args)
}

/// Returns whether the state directory is the packaged one, or comes from `host_file`. `flags` are
/// those of the command line, and `all` include the file's.
///
/// Any other manager may be one of several, or run without root, and must not leave its keys in the
/// host's backup directory.
fn has_state_of_host(host_file: &Path, flags: &ArgMatches, all: &ArgMatches) -> bool {
    let is_default = |matches: &ArgMatches, id: &str, default: &Path| {
        let path = matches.get_one::<PathBuf>(id);
        path.is_none_or(|path| path == default)
    };
    let packaged = Path::new(PACKAGED_DIR);
    is_default(all, "state_dir", packaged)
        || (is_default(flags, "state_dir", packaged) && is_default(flags, "config", host_file))
}

/// Reads and validates a file. Only the default file may be missing.
fn load(explicit_path: Option<&Path>) -> anyhow::Result<Vec<Setting>> {
    let path = explicit_path.unwrap_or(Path::new(DEFAULT_PATH));
    let text = match text::read(path) {
        Err(error) if explicit_path.is_none() && error.kind() == io::ErrorKind::NotFound => {
            return Ok(Vec::new());
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => bail!(
            "cannot read {}: {error}; run swarmd as root, or without these settings: add \
             `--config /dev/null`",
            path.display()
        ),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };

    let location = |offset: usize| {
        let newlines = text.bytes().take(offset).filter(|byte| *byte == b'\n');
        format!("{}:{}", path.display(), newlines.count() + 1)
    };
    // Print only the message: the parser's full error quotes the line, which may hold a secret.
    let table = DeTable::parse(&text).map_err(|error| {
        let offset = error.span().unwrap_or_default().start;
        anyhow!("{}: {}", location(offset), error.message())
    })?;

    let mut command = Cli::command();
    command.build();
    let settings = table.get_ref().iter().map(|(key, value)| {
        parse_setting(&command, key.get_ref(), value.get_ref())
            .with_context(|| location(key.span().start))
    });
    settings.collect()
}

/// Converts a key of the file into command-line arguments.
fn parse_setting(command: &Command, key: &str, value: &DeValue) -> anyhow::Result<Setting> {
    ensure!(
        !COMMAND_LINE_ONLY.contains(&key),
        "{key} can only be given as a flag"
    );

    // Let clap judge each key and value by itself, so that the file gets the same checks and
    // suggestions as the flags.
    let clap_error_for = |arg: &str| command.clone().try_get_matches_from(["swarmd", arg]).err();
    let Some(flag) = command.get_arguments().find(|flag| has_name(flag, key)) else {
        let error = clap_error_for(&format!("--{key}"));
        match error.and_then(|error| Some(error.get(ContextKind::SuggestedArg)?.to_string())) {
            Some(flag) => bail!(
                "unknown key {key:?}; did you mean {:?}?",
                flag.trim_matches('-')
            ),
            None => bail!("unknown key {key:?}; keys are the flags that `swarmd --help` lists"),
        }
    };

    // Only errors about the value count here. Others, such as a missing related flag, depend on the
    // remaining settings.
    let to_argument = |value: &DeValue| {
        let arg = match value {
            DeValue::String(text) => format!("--{key}={text}"),
            DeValue::Integer(number) => format!("--{key}={number}"),
            _ => bail!("{key} must be a string or an integer"),
        };
        if let Some(error) = clap_error_for(&arg)
            && matches!(
                error.kind(),
                ErrorKind::InvalidValue | ErrorKind::ValueValidation
            )
        {
            let message = error.to_string();
            let summary = message.split("\n\n").next().unwrap_or_default();
            bail!("{}", summary.trim_start_matches("error: "));
        }
        Ok(arg)
    };

    let args = match (flag.get_action(), value) {
        (ArgAction::SetTrue, DeValue::Boolean(true)) => vec![format!("--{key}")],
        (ArgAction::SetTrue, DeValue::Boolean(false)) => Vec::new(),
        (ArgAction::SetTrue, _) => bail!("{key} must be true or false"),
        (ArgAction::Append, DeValue::Array(items)) => {
            let args = items.iter().map(|item| to_argument(item.get_ref()));
            args.collect::<anyhow::Result<_>>()?
        }
        _ => vec![to_argument(value)?],
    };
    Ok(Setting {
        id: flag.get_id().clone(),
        args,
    })
}

fn has_name(flag: &Arg, name: &str) -> bool {
    flag.get_long() == Some(name) || flag.get_all_aliases().unwrap_or_default().contains(&name)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args;
    use crate::reference::{self, page};

    /// Parses `flags` with the host's own file, which holds `text`.
    fn parse(flags: &str, text: impl AsRef<[u8]>) -> anyhow::Result<Cli> {
        parse_for(Launcher::Other, "swarmd.toml", flags, text)
    }

    /// Like [`parse`], with the file `name` in the directory of the host's.
    fn parse_for(
        launcher: Launcher,
        name: &str,
        flags: &str,
        text: impl AsRef<[u8]>,
    ) -> anyhow::Result<Cli> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join(name);
        std::fs::write(&path, text)?;
        let line = format!("swarmd {flags} --config");
        let args = line
            .split_whitespace()
            .map(OsString::from)
            .chain([path.into()]);
        let host_file = dir.path().join("swarmd.toml");
        let args = extend_args_for(launcher, &host_file, args.collect())?;
        Ok(Cli::try_parse_from(args)?)
    }

    #[test]
    fn flags_override_the_file() {
        let text = "state-dir = '/file'\nelection-tick = 20\nlog-json = true\n\
                    autolock = false\ndefault-addr-pool = ['10.1.0.0/16', '10.2.0.0/16']";
        let pools = |node: &args::NodeFlags| {
            format!("{:?}", node.network.config().unwrap().default_address_pool)
        };
        let node = parse("", text).unwrap().node;
        assert_eq!(node.state_dir, Path::new("/file"));
        assert_eq!(pools(&node), "[10.1.0.0/16, 10.2.0.0/16]");
        assert!(node.log_json);

        let node = parse("-d /flag --default-addr-pool 10.3.0.0/16 --log-json", text)
            .unwrap()
            .node;
        assert_eq!(node.state_dir, Path::new("/flag"));
        assert_eq!(pools(&node), "[10.3.0.0/16]");
        assert_eq!(node.election_tick, 20);
    }

    #[test]
    fn listeners_of_the_file_follow_those_of_the_flags() {
        let text = "listen-docker-api = ['/b,role=view', '/c']";
        let node = parse("--listen-docker-api /a", text).unwrap().node;
        let listeners = node.listen_docker_api.iter();
        let addresses = Vec::from_iter(listeners.map(|listener| listener.address.to_string()));
        assert_eq!(addresses, ["/a", "/b", "/c"]);
    }

    #[test]
    fn required_flag_may_come_from_the_file_or_the_command_line() {
        // `--backup-keep` requires `--backup-dir`.
        assert!(parse("--backup-keep 3", "backup-dir = '/b'").is_ok());
        assert!(parse("--backup-dir /b", "backup-keep = 3").is_ok());
        assert!(parse("-d /other", "backup-keep = 3").is_err());
    }

    #[test]
    fn manager_of_the_host_has_a_backup_directory_wherever_its_state_is() {
        use Launcher::{Other, Unit};
        const DEFAULT: Option<&str> = Some("/var/backups/swarmd");
        const HOST: &str = "swarmd.toml";
        const OWN: &str = "scratch.toml";

        for (launcher, file, flags, text, expected) in [
            (Other, HOST, "", "", DEFAULT),
            (Other, HOST, "", "backup-command = 'true'", DEFAULT),
            (Other, HOST, "", "state-dir = '/other'", DEFAULT),
            (Other, HOST, "-d /var/lib/swarmd/", "", DEFAULT),
            (Other, OWN, "", "", DEFAULT),
            (Unit, OWN, "", "state-dir = '/other'", DEFAULT),
            (Unit, HOST, "-d /other", "", DEFAULT),
            (Unit, HOST, "", "backup-dir = '/b'", Some("/b")),
            (Other, HOST, "-d /other", "", None),
            (Other, OWN, "", "state-dir = '/other'", None),
        ] {
            let cli = parse_for(launcher, file, flags, text).unwrap();
            let expected = expected.map(PathBuf::from);
            assert_eq!(cli.backups.backup_dir, expected, "{file} {flags} {text}");
        }

        let unit = include_str!("../../../packaging/systemd/swarmd.service");
        assert!(unit.contains(&format!("\nEnvironment={UNIT_VARIABLE}=")));
    }

    #[test]
    fn leave_uses_the_configured_state_directory() {
        let cli = parse("leave", "state-dir = '/file'\nlog-json = true").unwrap();
        let Some(args::Command::Leave { state_dir, .. }) = cli.command else {
            panic!("wrong subcommand");
        };
        assert_eq!(state_dir, Path::new("/file"));
    }

    #[test]
    fn errors_name_the_line() {
        for (line, expected) in [
            (
                "state_dir = '/x'",
                r#"unknown key "state_dir"; did you mean "state-dir"?"#,
            ),
            ("[xyz]", r#"unknown key "xyz""#),
            ("log-json = 'yes'", "log-json must be true or false"),
            (
                "hostname = ['a']",
                "hostname must be a string or an integer",
            ),
            ("raft-tick = 'soon'", "invalid value 'soon'"),
            ("executor = 'vm'", "invalid value 'vm'"),
            ("dry-run = true", "dry-run can only be given as a flag"),
            ("join-token = SECRET", "string values must be quoted"),
        ] {
            let error = parse("", format!("# Comment\n\n{line}\n"))
                .err()
                .expect(line);
            let error = format!("{error:#}");
            assert!(
                error.contains(&format!("swarmd.toml:3: {expected}")),
                "{error}"
            );
            assert!(!error.contains("SECRET"), "{error}");
        }
    }

    #[test]
    fn file_from_windows_gives_the_same_command() {
        let text = "\u{feff}backup-command = '''\r\ncp -r $BACKUP /mnt\r\nsync\r\n'''\r\n";
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [text.as_bytes().to_vec(), utf16] {
            let command = parse("", content).unwrap().backups.backup_command;
            assert_eq!(command.unwrap(), "cp -r $BACKUP /mnt\nsync\n");
        }
    }

    #[test]
    fn explicit_file_must_exist() {
        assert!(load(Some(Path::new("/nonexistent/swarmd.toml"))).is_err());
    }

    #[test]
    fn reference_is_current() {
        let mut command = Cli::command();
        command.build();
        let is_key = |flag: &Arg| !COMMAND_LINE_ONLY.contains(&flag.get_long().unwrap());
        let mut text = String::new();
        for (heading, flags) in reference::by_heading(&command, is_key) {
            let rows = flags.into_iter().map(|flag| {
                let key = format!("`{}`", flag.get_long().unwrap());
                let value = || page::code_list(flag.get_value_names().unwrap());
                let (value, default) = match flag.get_action() {
                    ArgAction::SetTrue => ("boolean".to_owned(), "`false`".to_owned()),
                    ArgAction::Append => {
                        (format!("array of {}", value()), reference::default(flag))
                    }
                    _ => (value(), reference::default(flag)),
                };
                [key, value, default, reference::meaning(flag)]
            });
            text += &format!("## {}\n\n", heading.unwrap_or("General"));
            text += &page::table(["Key", "Value", "Default", "Meaning"], rows);
        }
        page::check("settings", &text);

        // The page of commands repeats a setting only to give its short flag.
        reference::check(|flag| flag.get_short().is_none() && is_key(flag));
    }

    #[test]
    fn packaged_examples_are_valid() {
        let lines = include_str!("../../../packaging/swarmd.toml").lines();
        let examples = lines.filter(|line| line.contains(" = "));
        let examples: Vec<_> = examples.map(|line| line.trim_start_matches('#')).collect();
        let cli = parse("", examples.join("\n")).unwrap();
        assert!(cli.backups.backup_dir.is_some());
    }
}
