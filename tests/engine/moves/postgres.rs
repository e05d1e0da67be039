//! The move of a PostgreSQL while a client writes to it.

use super::{Site, available};
use crate::harness::postgres::{self, Client, Writer};
use crate::harness::terminal::run_on_terminal;
use crate::harness::{assert_contains, cleanup};

/// The database has two volumes. The backup container reads one, and writes to a directory of its own.
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: postgres-test:1
    user: postgres
    command:
      - sh
      - -ec
      - |
        if [ ! -e /var/lib/postgresql/data/PG_VERSION ]; then
            initdb --no-sync --auth trust --data-checksums -X /data/wal /var/lib/postgresql/data
            echo 'host all all all trust' >>/var/lib/postgresql/data/pg_hba.conf
        fi
        exec postgres -D /var/lib/postgresql/data -k /data -h 0.0.0.0
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data", "wal:/data"]
    networks: [host]
    deploy: {restart_policy: {delay: 0s}, update_config: {monitor: 1ms}}
  backup:
    image: postgres-test:1
    command: [sh, -c, "date >>/dumps/starts; exec sleep 100000"]
    stop_grace_period: 0s
    volumes: ["data:/source:ro", "/srv/dumps:/dumps"]
    deploy: {restart_policy: {delay: 0s}}
networks:
  host: {external: true}
volumes:
  data:
  wal:
"#;

#[test]
fn database_moves_with_its_reader_and_stays_there() {
    if !available() || !postgres::available() {
        return;
    }
    let site = Site::start(2);
    let build = cleanup::directory_on_disk();
    let tar = postgres::write_tar(build.path());
    site.on("host1").sh(&format!(
        "docker import {} postgres-test:1; mkdir /srv/dumps
         chown 999:999 $(docker volume inspect -f {{{{.Mountpoint}}}} $(docker volume create shop_data))",
        tar.display()
    ));
    std::fs::write(site.shared("stack.yml"), STACK).unwrap();
    let deploy = format!(
        "docker stack deploy --resolve-image never -c {} shop",
        site.shared("stack.yml").display()
    );
    let running = "until [ $(docker service ls | grep -c 1/1) = 2 ]; do sleep 0.2; done";
    site.with_only_host1(&format!("{deploy}; {running}"));

    let client = Client {
        host: site.lan.add_host(),
        servers: "192.0.2.1,192.0.2.2".into(),
    };
    let writer = Writer::start(client.clone());
    writer.assert_no_row_is_lost();

    // An image that was built on its host would be missing.
    let command = "swarmctl service move --yes shop_db host2";
    site.manager()
        .assert_fails(command, "image postgres-test:1 is only on node host1");
    site.on("host1")
        .sh("docker save postgres-test:1 | ssh 192.0.2.2 docker load");

    let screen = run_on_terminal(site.manager().command(command), &[]);
    for expected in [
        "shop_db.1 moves from host1 to host2.\nThese share its data, and move too: shop_backup.1.\n",
        "  volume shop_data  ",
        " MiB\n",
        "copying",
        "B/s",
        "Moved shop_db.1, shop_backup.1 to host2.\n",
    ] {
        assert_contains(&screen, expected);
    }
    let assert_on = |hostname: &str| {
        site.wait_until_on("shop_db", hostname);
        site.wait_until_on("shop_backup", hostname);
        writer.assert_no_row_is_lost();
    };
    assert_on("host2");
    client.assert_no_corruption();
    site.on("host2")
        .wait_output("wc -l </srv/dumps/starts", "2");
    assert_contains(
        &site.sh("swarmctl history shop_db"),
        "moved from host1 to host2",
    );
    assert!(
        !site
            .sh("swarmctl doctor --quiet || true")
            .contains("volume")
    );
    site.assert_nothing_is_left();

    site.sh(&format!(
        "{deploy}; swarmctl node drain --wait host1; swarmctl node activate host1"
    ));
    site.change_leader();
    site.sh("docker service update -q --force shop_db");
    assert_on("host2");

    // The way back replaces the old volumes, but the operator must clear the directory.
    let back = "swarmctl service move --yes shop_db host1 2>&1";
    let refusal = site.manager().try_sh(back).unwrap_err();
    assert_contains(
        &refusal,
        "node host1 has an earlier copy of directory /srv/dumps",
    );
    site.on("host1").sh(super::commands_in(&refusal)[0]);
    let output = site.sh(back);
    assert_contains(&output, "DELETES the earlier copy on host1");
    assert_on("host1");
    client.assert_no_corruption();

    // The printed commands free the old copy.
    let (_, freeing) = output.split_once("run here:\n").unwrap();
    let (here, there) = freeing.split_once("and then on host2:\n").unwrap();
    site.sh(here);
    site.on("host2").sh(there);
    assert_eq!(site.on("host2").sh("docker volume ls -q; ls /srv"), "");
    assert!(!site.sh("swarmctl volume ls").contains("host2"));
    assert_on("host1");
}
