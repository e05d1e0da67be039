//! The programs that keep files, and the directories in which they keep them.
//!
//! These are facts about the real programs, taken from their images' documentation. A container with
//! any other image keeps no files.

use std::path::{Path, PathBuf};

use super::host::SLOT_TEMPLATE;
use crate::api::types::{ContainerSpec, Mount};

/// Returns true if a mount holds the files of a server. Any image with a mount at PostgreSQL's
/// directory is taken to be built from PostgreSQL's.
pub(super) fn holds_database(container: &ContainerSpec, mount: &Mount) -> bool {
    let holds_files = match Program::of(container) {
        Some(program) => {
            program.is_server() && program.directory(container, 1).starts_with(&mount.target)
        }
        None => mount.target.starts_with("/var/lib/postgresql"),
    };
    holds_files && !mount.readonly
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Postgres,
    Redis,
    RabbitMq,
    /// A web application with uploads.
    Site,
    /// An application that keeps its data below `/etc`, as Pi-hole does.
    Panel,
    /// A proxy with certificates.
    Proxy,
    /// A job that archives all files below its directory, and writes none.
    Backup,
}

impl Program {
    const ALL: [Program; 7] = [
        Program::Postgres,
        Program::Redis,
        Program::RabbitMq,
        Program::Site,
        Program::Panel,
        Program::Proxy,
        Program::Backup,
    ];

    pub(super) fn named(name: &str) -> Option<Program> {
        let mut programs = Program::ALL.into_iter();
        programs.find(|program| format!("{program:?}").eq_ignore_ascii_case(name))
    }

    pub(super) fn of(container: &ContainerSpec) -> Option<Program> {
        let mut programs = Program::ALL.into_iter();
        programs.find(|program| program.images().contains(&container.image.as_str()))
    }

    /// Returns images that read each other's files: two releases, and a fork or another build.
    pub(super) fn images(self) -> [&'static str; 3] {
        match self {
            Program::Postgres => ["postgres:17.5", "postgres:17.6", "postgis/postgis:17-3.5"],
            Program::Redis => ["redis:7.0", "redis:7.2", "valkey/valkey:8"],
            Program::RabbitMq => ["rabbitmq:4.0", "rabbitmq:4.1", "example.com/rabbitmq:4.1"],
            Program::Site => ["site:1", "site:2", "example.com/shop:2"],
            Program::Panel => ["panel:1", "panel:2", "example.com/console:2"],
            Program::Proxy => ["proxy:1", "proxy:2", "example.com/gateway:2"],
            Program::Backup => ["backup:1", "backup:2", "example.com/archiver:2"],
        }
    }

    /// Returns true if two processes in one directory corrupt it.
    pub(super) fn is_server(self) -> bool {
        matches!(self, Program::Postgres | Program::Redis | Program::RabbitMq)
    }

    /// Returns the target that the image's documentation gives for its volume.
    pub(super) fn usual_target(self) -> &'static str {
        match self {
            Program::Postgres => "/var/lib/postgresql/data",
            Program::Redis => "/data",
            Program::RabbitMq => "/var/lib/rabbitmq",
            Program::Site => "/app/uploads",
            Program::Panel => "/etc/app/data",
            Program::Proxy => "/certs",
            Program::Backup => "/source",
        }
    }

    /// Makes the program keep in `path` what it would keep in its usual target.
    pub(super) fn redirect(self, container: &mut ContainerSpec, path: &str) {
        match self {
            Program::Postgres => container.env.push(format!("PGDATA={path}")),
            Program::Redis => container.args.extend(["--dir".to_owned(), path.to_owned()]),
            Program::RabbitMq => container
                .env
                .push(format!("RABBITMQ_MNESIA_BASE={path}/mnesia")),
            _ => container.env.push(format!("DATA_DIR={path}")),
        }
    }

    /// Returns the directory of a process's files, as its container sees it.
    pub(super) fn directory(self, container: &ContainerSpec, slot: u64) -> PathBuf {
        let variable = |name: &str| {
            let mut entries = container.env.iter();
            entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
        };
        let usual = self.usual_target();

        match self {
            Program::Postgres => variable("PGDATA").unwrap_or(usual).into(),
            Program::Redis => {
                let mut rest = container.args.iter().skip_while(|it| *it != "--dir");
                rest.nth(1).map_or(usual, String::as_str).into()
            }
            Program::RabbitMq => {
                let base = variable("RABBITMQ_MNESIA_BASE").unwrap_or("/var/lib/rabbitmq/mnesia");
                let hostname = container.hostname.replace(SLOT_TEMPLATE, &slot.to_string());
                Path::new(base).join(format!("rabbit@{hostname}"))
            }
            _ => variable("DATA_DIR").unwrap_or(usual).into(),
        }
    }
}
