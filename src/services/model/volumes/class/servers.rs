//! The well-known database servers, and the directories in which they keep their data.
//!
//! Two servers on one data directory corrupt it. A lock file does not stop the second one, since
//! each container has its own process IDs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use super::names::EACH_TASK;
use super::paths::{clean, is_settings};
use crate::api::types::{ContainerSpec, Mount};

/// A family of servers. Each field is a list of words.
struct Server {
    /// The names of its images, without the registry, the vendor and the tag.
    images: &'static str,
    /// The directories that show it even in an unknown image, such as one built from its own.
    roots: &'static str,
    /// Its default data directories. `*` stands for a version.
    defaults: &'static str,
    /// The variables and options that name another data directory.
    settings: &'static str,
}

const fn server([images, roots, defaults, settings]: [&'static str; 4]) -> Server {
    Server {
        images,
        roots,
        defaults,
        settings,
    }
}

#[rustfmt::skip]
const SERVERS: &[Server] = &[
    server([
        "paradedb pgvecto-rs pgvector postgis postgres postgresql timescaledb timescaledb-ha",
        "/bitnami/postgresql /home/postgres/pgdata /var/lib/pgsql /var/lib/postgresql",
        "/var/lib/postgresql/data /var/lib/postgresql/*/docker /var/lib/postgresql/*/main \
         /var/lib/pgsql/data /var/lib/pgsql/*/data /bitnami/postgresql/data \
         /home/postgres/pgdata/data",
        "data_directory -D PGDATA POSTGRESQL_DATA_DIR",
    ]),
    server([
        "mariadb mysql mysql-server percona percona-server",
        "/bitnami/mariadb /bitnami/mysql /var/lib/mysql",
        "/var/lib/mysql /bitnami/mariadb/data /bitnami/mysql/data /config/databases",
        "--datadir",
    ]),
    server([
        "mongo mongodb mongodb-community-server percona-server-mongodb",
        "/bitnami/mongodb /data/db /var/lib/mongo /var/lib/mongodb",
        "/data/db /bitnami/mongodb/data /var/lib/mongo /var/lib/mongodb",
        "--dbpath",
    ]),
    server([
        "dragonfly keydb redis redis-stack redis-stack-server valkey",
        "/bitnami/redis /bitnami/valkey /var/lib/redis /var/lib/valkey",
        "/data /bitnami/redis/data /bitnami/valkey/data /var/lib/redis /var/lib/valkey",
        "--dir REDIS_DATA_DIR VALKEY_DATA_DIR",
    ]),
    server([
        RABBITMQ, "/bitnami/rabbitmq /var/lib/rabbitmq",
        "/var/lib/rabbitmq/mnesia /bitnami/rabbitmq/mnesia", "RABBITMQ_MNESIA_BASE",
    ]),
    server([
        "elasticsearch opensearch", "/usr/share/elasticsearch/data /usr/share/opensearch/data",
        "/usr/share/elasticsearch/data /usr/share/opensearch/data /bitnami/elasticsearch/data",
        "path.data",
    ]),
    server([
        "cassandra scylla", "/var/lib/cassandra /var/lib/scylla",
        "/var/lib/cassandra /var/lib/scylla /bitnami/cassandra/data", "--workdir",
    ]),
    server([
        "influxdb", "/var/lib/influxdb /var/lib/influxdb2",
        "/var/lib/influxdb2/engine /var/lib/influxdb/data",
        "--data-dir --engine-path INFLUXD_ENGINE_PATH INFLUXDB_DATA_DIR",
    ]),
    server(["clickhouse clickhouse-server", "/var/lib/clickhouse", "/var/lib/clickhouse", "--path"]),
    server(["cockroach", "/cockroach/cockroach-data", "/cockroach/cockroach-data", "--store"]),
    server(["couchdb", "/opt/couchdb/data", "/opt/couchdb/data /bitnami/couchdb/data", ""]),
    server(["etcd", "", "/bitnami/etcd/data /var/lib/etcd", "--data-dir ETCD_DATA_DIR"]),
    server(["neo4j", "", "/data", "NEO4J_server_directories_data"]),
    server(["mssql-server-linux", "/var/opt/mssql", "/var/opt/mssql/data", "MSSQL_DATA_DIR"]),
];

const RABBITMQ: &str = "rabbitmq";

/// The data directory of a server.
pub(super) struct DataDirectory<'a> {
    /// The mount that holds the directory.
    pub mount: &'a Mount,
    /// The directory's path within that mount. It may have templates.
    pub rest: PathBuf,
    /// The anonymous volume that the image itself declares, if that hides the mount from the server.
    pub hidden_by: Option<&'static str>,
    /// The name of the image, unless it is a server's own.
    pub unknown_image: Option<&'a str>,
}

/// Returns `postgres` for the image `example.com/library/postgres:17`.
pub(crate) fn image_name(container: &ContainerSpec) -> &str {
    name_and_tag(container).0
}

fn name_and_tag(container: &ContainerSpec) -> (&str, &str) {
    let image = container.image.split('@').next().unwrap_or_default();
    let name = image.rsplit('/').next().unwrap_or_default();
    name.split_once(':').unwrap_or((name, ""))
}

/// Returns true if the container has the image of a server, whatever its command.
pub(super) fn has_server_image(container: &ContainerSpec) -> bool {
    by_image(container).is_some()
}

fn by_image(container: &ContainerSpec) -> Option<&'static Server> {
    let image = image_name(container);
    let mut servers = SERVERS.iter();
    servers.find(|server| server.images.split(' ').any(|known| known == image))
}

/// Returns the data directory of the container's server, if one of its mounts holds that.
pub(super) fn data_directory(container: &ContainerSpec) -> Option<DataDirectory<'_>> {
    let mounts = container.mounts.iter();
    let mut targets: Vec<(PathBuf, &Mount)> = mounts.map(|it| (clean(&it.target), it)).collect();

    // An unknown image shows a server only in a mount that is meant for it. Its mount of `/var/lib`
    // or `/data` says nothing.
    let known = by_image(container);
    let is_in_root = |server: &Server, target: &Path| {
        let mut roots = server.roots.split_whitespace();
        roots.any(|root| target.starts_with(root))
    };
    let server = known.or_else(|| {
        let mut servers = SERVERS.iter();
        servers.find(|server| targets.iter().any(|(it, _)| is_in_root(server, it)))
    })?;

    let directories = match named_directory(server, container) {
        Some(named) => vec![named],
        None => {
            targets.retain(|(target, _)| known.is_some() || is_in_root(server, target));
            server.defaults.split(' ').map(PathBuf::from).collect()
        }
    };

    // The innermost mount above a directory holds it. Failing that, a mount below it does, since the
    // image itself may have moved the data there. A file such as `/data/redis.conf` does not.
    let above = directories.iter().flat_map(|directory| {
        let holders = targets.iter();
        holders.filter_map(move |(target, mount)| Some((rest_of(directory, target)?, *mount)))
    });
    let (mut rest, mount) = above
        .min_by_key(|(rest, _)| rest.iter().count())
        .or_else(|| {
            let is_below = |target: &Path| {
                directories.iter().any(|it| target.starts_with(it)) && !is_settings(target)
            };
            let (_, mount) = targets
                .iter()
                .find(|(it, mount)| is_below(it) && !mount.readonly)?;
            Some((PathBuf::new(), *mount))
        })?;

    let target = clean(&mount.target);
    let hidden_by = declared_volume(container).filter(|volume| {
        let is_between = target.join(&rest).starts_with(volume) && !target.starts_with(volume);
        is_between && !mount.readonly
    });

    if server.images == RABBITMQ {
        rest.push(rabbitmq_node_name(container));
    }
    Some(DataDirectory {
        mount,
        rest,
        hidden_by,
        unknown_image: known.is_none().then(|| image_name(container)),
    })
}

/// Returns the directory that an image declares as a volume, where users often mount its parent. An image
/// of the same name from any registry counts, since it is likely a mirror or built from the official one.
fn declared_volume(container: &ContainerSpec) -> Option<&'static str> {
    let (name, tag) = name_and_tag(container);
    let mut words = tag.split(['.', '-']);
    let major = match name {
        "mongo" => return Some("/data/db"),
        "postgis" | "postgres" => words.next()?,
        "paradedb" | "pgvecto-rs" | "pgvector" | "timescaledb" => {
            words.find_map(|it| it.strip_prefix("pg"))?
        }
        _ => return None,
    };
    // A lower number is the version of a private image itself.
    let is_declared = (9..18).contains(&major.parse::<u32>().ok()?);
    is_declared.then_some("/var/lib/postgresql/data")
}

/// Returns one path for the default data directories of PostgreSQL 18 and of earlier versions, since
/// a mount above them does not show which one a server uses.
pub(super) fn without_version(path: PathBuf) -> PathBuf {
    let mut parts = path.iter().rev();
    let is_versioned =
        parts.next().is_some_and(|it| it == "docker") && parts.next().is_some_and(is_version);
    match path.ancestors().nth(2) {
        Some(parent) if is_versioned => parent.join("data"),
        _ => path,
    }
}

fn is_version(part: &OsStr) -> bool {
    part.as_encoded_bytes()
        .first()
        .is_some_and(u8::is_ascii_digit)
}

/// Returns what follows `target` in `directory`, if `target` is at or above it.
fn rest_of(directory: &Path, target: &Path) -> Option<PathBuf> {
    let mut rest = directory.iter();
    for part in target {
        let wanted = rest.next()?;
        if wanted != part && !(wanted == "*" && is_version(part)) {
            return None;
        }
    }
    Some(rest.collect())
}

/// Returns the directory that an option names, or else a variable. The command may be a script.
fn named_directory(server: &Server, container: &ContainerSpec) -> Option<PathBuf> {
    let command = container.command.iter().chain(&container.args);
    let words = command.flat_map(|it| it.split([' ', '\t', '\n', '=', '"', '\'', ';']));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let settings = || server.settings.split_whitespace();

    let mut pairs = words.array_windows().rev();
    let option = pairs.find(|[name, _]| settings().any(|it| it == *name));
    // A shell's variable, such as `$HOSTNAME`, may differ in each container.
    let option = option.map(|[_, value]| value.replace('$', EACH_TASK));
    let named = option.or_else(|| settings().find_map(|it| Some(variable(container, it)?.into())));
    named.filter(|path| path.starts_with('/')).map(clean)
}

/// Returns the name of a RabbitMQ node's own directory. By default that includes the hostname, which
/// by default is the container's ID.
fn rabbitmq_node_name(container: &ContainerSpec) -> String {
    let name = variable(container, "RABBITMQ_NODENAME");
    let name = name.or_else(|| variable(container, "RABBITMQ_NODE_NAME"));
    match (name.unwrap_or("rabbit"), container.hostname.as_str()) {
        (name, _) if name.contains('@') => name.to_owned(),
        (name, "") => format!("{name}@{EACH_TASK}"),
        (name, hostname) => format!("{name}@{hostname}"),
    }
}

fn variable<'a>(container: &'a ContainerSpec, name: &str) -> Option<&'a str> {
    let mut entries = container.env.iter().rev();
    entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
}
