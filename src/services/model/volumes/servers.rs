//! The recognition of well-known database servers, of which only one may use a data directory.
//!
//! A stack often shares `order: start-first` among all its services through a YAML anchor. That is
//! right for a web server with an uploads folder. But a second PostgreSQL on the same files corrupts
//! them: the lock file does not stop it, since each container has its own process IDs.

use std::path::Path;

use super::directories::{host_path, is_data_directory};
use crate::api::task;
use crate::api::types::{ContainerSpec, Mount};

/// The names of the servers' images, without the registry, the vendor and the tag.
const IMAGES: &str = "cassandra clickhouse-server cockroach couchdb dragonfly elasticsearch etcd \
    influxdb keydb mariadb mongo mongodb mongodb-community-server mysql mysql-server neo4j \
    opensearch paradedb percona percona-server percona-server-mongodb pgvecto-rs pgvector postgis \
    postgres postgresql rabbitmq redis redis-stack redis-stack-server scylla timescaledb \
    timescaledb-ha valkey";

/// The servers' data directories. They show a server in an image that was built from its own.
const DATA_DIRS: &str = "/bitnami/mariadb /bitnami/mongodb /bitnami/mysql /bitnami/postgresql \
    /bitnami/redis /bitnami/valkey /data/db /home/postgres/pgdata /var/lib/cassandra \
    /var/lib/clickhouse /var/lib/mongo /var/lib/mongodb /var/lib/mysql /var/lib/pgsql \
    /var/lib/postgresql /var/lib/redis /var/lib/valkey /var/opt/mssql";

/// Returns true if a container's image or one of its mounts shows a database server, and the
/// container writes to data that outlives it.
pub(super) fn is_server(container: &ContainerSpec) -> bool {
    let image = image_name(container);
    let has_server_image = IMAGES.split(' ').any(|known| known == image);
    let mut mounts = container.mounts.iter().filter(|mount| keeps_data(mount));
    mounts.any(|mount| {
        let target = Path::new(&mount.target);
        has_server_image || DATA_DIRS.split(' ').any(|dir| target.starts_with(dir))
    })
}

/// Returns true for a writable volume of any driver, or a writable host path with user data.
pub(crate) fn keeps_data(mount: &Mount) -> bool {
    task::holds_data(mount) && (host_path(mount).is_none() || is_data_directory(mount))
}

/// Returns `postgres` for the image `example.com/library/postgres:17`.
pub(crate) fn image_name(container: &ContainerSpec) -> &str {
    let name = container.image.rsplit('/').next().unwrap_or_default();
    name.split([':', '@']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::mount;

    fn container(image: &str, source: &str, target: &str) -> ContainerSpec {
        let kind = if source.starts_with('/') {
            mount::Type::Bind
        } else {
            mount::Type::Volume
        };
        ContainerSpec {
            image: image.to_owned(),
            mounts: vec![Mount {
                r#type: kind as i32,
                source: source.to_owned(),
                target: target.to_owned(),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        }
    }

    #[test]
    fn server_shows_in_the_image_or_the_data_directory() {
        for (image, source, target, expected) in [
            ("postgres", "data", "/data", true),
            ("registry:5000/bitnami/redis:7@sha256:0", "/srv", "/d", true),
            ("shop/db:1", "data", "/var/lib/postgresql/data/", true),
            ("postgres-exporter", "data", "/data", false),
            ("postgres/web", "uploads", "/uploads", false),
            ("shop", "data", "/data/dbdumps", false),
            ("postgres", "/run/postgresql", "/run/postgresql", false),
            ("postgres", "", "/var/lib/postgresql/data", false),
        ] {
            let found = is_server(&container(image, source, target));
            assert_eq!(found, expected, "{image} with {source}:{target}");
        }
    }
}
