use super::*;
use crate::services::testutil::objects::{service, set_service_key};

/// Returns the spec of a service with these settings of the golden scripts.
fn spec(settings: &str) -> ServiceSpec {
    let mut service = service("db");
    for setting in settings.split_whitespace() {
        let (key, value) = setting.split_once('=').unwrap();
        set_service_key(&mut service, key, &value.replace('~', " ")).unwrap();
    }
    service.spec.unwrap()
}

fn place(settings: &str) -> Option<Place> {
    DataUse::of(&spec(settings))
        .mounts
        .first()
        .map(|it| it.place)
}

fn database(settings: &str, slot: u64) -> Option<Database> {
    let spec = spec(settings);
    let scope = Scope {
        service_id: "id",
        service: spec.annotations(),
        slot: Some(slot),
    };
    DataUse::of(&spec).database(scope)
}

/// Returns true if two databases would have the same files on one node.
fn collide(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(|it| database(it, 1).expect(it).files);
    a.is_some() && a == b
}

#[test]
fn what_is_not_recognized_is_local() {
    for settings in [
        "volume=data",
        "volume=data option=type=ext4 option=device=/dev/sdb1",
        "volume=data option=type=virtiofs option=device=tag",
        "volume=data option=size=10G",
        "bound-volume=srv",
        "bind=srv/app:/etc/app/data",
        "bind=etc/panel/db:/data",
        "bind=etc/pihole",
        "bind=etc/docker/containers/app",
        "image=mysql bind=run/media/disk:/var/lib/mysql",
        "bind=etc/hostsfile",
        "bind=srv/app.conf:/app/app.conf",
        "bind=tmpdata",
        "bind=tmp/../srv",
        "bind=var/lib/docker-data",
        "bind=var/lib/docker/volumes/data/_data/pg",
    ] {
        assert_eq!(place(settings), Some(Place::Local), "{settings}");
    }
}

#[test]
fn host_files_and_settings_are_no_data() {
    for settings in [
        "bind=:/host",
        "bind=srv/..:/host",
        "bind=etc",
        "bind=etc/localtime",
        "bind=etc/ssl/certs/ca.crt:/ca",
        "bind=var/log/nginx",
        "bind=var/lib/docker/volumes",
        "bind=srv/nginx.conf:/etc/nginx/nginx.conf",
        "bind=srv/sites:/etc/nginx/conf.d/",
        "bind=srv/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg",
    ] {
        assert_eq!(place(settings), Some(Place::NoData), "{settings}");
    }
    for settings in ["bind=srv/podman.sock", "volume=data option=type=tmpfs"] {
        assert_eq!(place(settings), None, "{settings}");
    }
}

#[test]
fn network_file_systems_are_shared_and_plugins_are_managed() {
    for kind in ["nfs", "nfs4", "cifs", "ceph", "fuse.sshfs", "ocfs2"] {
        let settings = format!("volume=data option=type={kind}");
        assert_eq!(place(&settings), Some(Place::Shared), "{kind}");
    }
    assert_eq!(place("mount=volume/rexray"), Some(Place::Managed));
}

#[test]
fn database_is_the_mount_with_the_data_directory() {
    let backups = "bind=backups";
    for (settings, expected) in [
        ("image=postgres:17 volume=v:/var/lib/postgresql/data/", true),
        ("image=postgres:18 volume=v:/var/lib/postgresql", true),
        (
            "image=postgres:18 volume=v:/var/lib/postgresql/18/docker",
            true,
        ),
        ("image=postgres volume=v:/pg set=PGDATA=/pg/data", true),
        (
            "image=postgres volume=v:/pg arg=-c arg=data_directory=/pg",
            true,
        ),
        (
            "image=registry:5000/bitnami/redis:7@sha256:0 volume=v:/bitnami",
            true,
        ),
        (
            "image=valkey volume=v:/d arg=sh arg=-c arg=valkey-server~--dir~/d",
            true,
        ),
        ("image=shop/db volume=v:/var/lib/mysql", true),
        (
            "image=shop/db volume=v:/var/lib/postgresql/data/pgdata",
            true,
        ),
        ("image=postgres volume=v:/var/lib/postgresql/archive", false),
        ("image=postgres reads=v:/var/lib/postgresql/data", false),
        (
            "image=postgres volume=v:/var/lib/postgresql/data set=PGDATA=/elsewhere",
            false,
        ),
        ("image=redis bind=srv/redis.conf:/data/redis.conf", false),
        ("image=postgres-exporter volume=v:/data", false),
        ("image=shop volume=v:/data", false),
        ("image=shop volume=v:/var/lib", false),
        ("image=shop volume=v:/data/dbdumps", false),
    ] {
        let found = database(&format!("{settings} {backups}"), 1).map(|it| it.volume);
        assert_eq!(found.as_deref(), expected.then_some("v"), "{settings}");
    }
}

#[test]
fn files_are_the_same_however_they_are_spelled() {
    let redis = "image=redis volume=v:/data";
    for other in [
        "image=valkey/valkey:8 volume=v:/data/ arg=--appendonly arg=yes",
        "image=redis volume=v:/d arg=--dir=/d/.",
        "image=redis bind=var/lib/docker/volumes/v/_data:/data",
    ] {
        assert!(collide(redis, other), "{other}");
    }
    assert!(collide(
        "image=postgres bind=srv/pg:/var/lib/postgresql",
        "image=postgis bind=srv//pg/data/:/var/lib/postgresql/data"
    ));
    assert!(collide(
        "image=redis volume=v:/data subpath=a",
        "image=redis volume=v:/data arg=--dir arg=/data/a"
    ));

    for other in [
        "image=redis volume=w:/data",
        "image=redis volume=v:/data subpath=a",
        "image=redis volume=v:/data arg=--dir arg=/data/$HOSTNAME",
    ] {
        assert!(!collide(redis, other), "{other}");
    }
}

#[test]
fn default_directory_of_postgres_18_may_be_spelled_out() {
    let default = "image=postgres:18 volume=v:/var/lib/postgresql";
    assert!(collide(
        default,
        &format!("{default} set=PGDATA=/var/lib/postgresql/18/docker")
    ));
}

#[test]
fn volume_that_the_image_declares_hides_a_mount_above_it() {
    for (settings, expected) in [
        (
            "image=postgres:17-alpine volume=v:/var/lib/postgresql",
            Some("/var/lib/postgresql/data"),
        ),
        ("image=mongo bind=srv/mongo:/data", Some("/data/db")),
        ("image=postgres:17 volume=v:/var/lib/postgresql/data", None),
        (
            "image=postgres:17 volume=v:/var/lib/postgresql set=PGDATA=/var/lib/postgresql/pg",
            None,
        ),
        ("image=postgres:18 volume=v:/var/lib/postgresql", None),
        ("image=shop/postgres:1.4 volume=v:/var/lib/postgresql", None),
        (
            "image=pgvector/pgvector:pg18 volume=v:/var/lib/postgresql",
            None,
        ),
        (
            "image=mirror:5000/library/postgres:17 volume=v:/var/lib/postgresql",
            Some("/var/lib/postgresql/data"),
        ),
        (
            "image=timescale/timescaledb:2.17.2-pg17 volume=v:/var/lib/postgresql",
            Some("/var/lib/postgresql/data"),
        ),
    ] {
        assert_eq!(
            DataUse::of(&spec(settings)).anonymous_database(),
            expected,
            "{settings}"
        );
    }
}

#[test]
fn unknown_image_has_its_files_in_common_only_with_itself() {
    let with = |image: &str| format!("image={image} volume=v:/var/lib/mysql");
    assert!(collide(&with("shop/db:1"), &with("shop/db:2")));
    assert!(!collide(&with("xtrabackup"), &with("mysql")));
}

#[test]
fn directory_of_rabbitmq_includes_its_node_name() {
    let files = |settings: &str, slot| {
        let settings = format!("image=rabbitmq volume=v:/var/lib/rabbitmq {settings}");
        database(&settings, slot).unwrap().files
    };
    assert_eq!(files("", 1), None);
    assert_eq!(files("hostname=mq", 1), files("hostname=mq", 2));
    assert!(files("hostname=mq", 1).is_some());
    let by_slot = "hostname=mq{{.Task.Slot}}";
    assert_ne!(files(by_slot, 1), files(by_slot, 2));
    assert_eq!(
        files(by_slot, 1),
        files("set=RABBITMQ_NODENAME=rabbit@mq1", 2)
    );
}

#[test]
fn share_is_known_by_its_export_and_not_by_the_name_of_its_volume() {
    let shared = |settings: &str| {
        let settings = format!("image=redis {settings}");
        database(&settings, 1).unwrap().shared_files
    };
    let old = shared("nfs=old:/data option=device=:/export");
    assert!(old.is_some());
    assert_eq!(
        old,
        shared("nfs=new:/data option=device=nas:/export/ option=o=rw")
    );
    assert_ne!(
        old,
        shared("nfs=old:/data option=device=:/export option=o=addr=other")
    );
    assert_eq!(shared("bind=nas/{{.Node.Hostname}}:/data"), None);
}

#[test]
fn server_stops_first_unless_its_label_is_none() {
    for (settings, expected) in [
        ("image=redis volume=v:/data", Writers::OneServer),
        ("image=redis volume=v:/data replicas=3", Writers::OneServer),
        (
            "image=redis volume=v:/data affinity=prefer",
            Writers::OneServer,
        ),
        (
            "image=redis volume=v:/named-in-redis.conf",
            Writers::OneServer,
        ),
        ("image=redis volume=v:/data affinity=none", Writers::Many),
        (
            "image=redis bind=srv/redis.conf:/etc/redis.conf",
            Writers::Many,
        ),
        ("image=shop volume=uploads", Writers::Many),
        (
            "image=shop volume=uploads affinity=require",
            Writers::OneByLabel,
        ),
    ] {
        assert_eq!(
            DataUse::of(&spec(settings)).writers(),
            expected,
            "{settings}"
        );
    }
}
