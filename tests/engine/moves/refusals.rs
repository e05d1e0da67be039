//! The moves that are refused before anything stops, each with a remedy that leads on.

use super::{Site, available, commands_in};
use crate::harness::assert_contains;

const MOVE: &str = "swarmctl service move --yes app host2";

#[test]
fn obstacles_are_named_before_anything_stops() {
    if !available() {
        return;
    }
    let mut site = Site::start(1);
    let (source, target) = (site.on("host1"), site.on("host2"));
    source.sh("mkdir /srv/files");
    site.sh("docker node update --label-add db=yes host1");
    site.start_app(
        "--mount type=bind,src=/srv/files,dst=/files --constraint node.labels.db==yes \
                    --constraint node.hostname!=host2",
    );
    let container = source.sh("docker ps -q");

    // Returns the commands of the refusal.
    let refused = |command: &str, cause: &str| {
        let refusal = site.manager().try_sh(command).expect_err(cause);
        assert_contains(&refusal, cause);
        assert_contains(&source.sh("docker ps -q"), &container);
        Vec::from_iter(commands_in(&refusal).into_iter().map(str::to_owned))
    };

    site.sh(&refused(MOVE, "needs a node label that node host2 lacks")[0]);
    site.sh(&format!(
        "{} --quiet",
        refused(MOVE, "a constraint of service app excludes node host2")[0]
    ));
    site.sh("docker node update --availability pause host2");
    site.sh(&refused(MOVE, "node host2 is paused")[0]);

    refused(
        &format!("{MOVE} --target-engine ssh://guest@192.0.2.2"),
        "Permission denied",
    );
    refused(
        &format!("{MOVE} --source-engine ssh://192.0.2.1:2222"),
        "`--source-engine ssh://USER@HOST`",
    );
    refused(
        &format!("{MOVE} --target-engine ssh://192.0.2.3"),
        "Engine of host3, which is not node host2",
    );

    target.sh("mkdir /srv/files; touch /srv/files/theirs; docker run --net none -v data:/data $IMAGE touch /data/theirs");
    target.sh(&refused(MOVE, "node host2 has other data in directory /srv/files")[0]);
    target.sh(&refused(MOVE, "node host2 has other data in volume data")[0]);
    assert_eq!(target.sh("ls /srv/files.old"), "theirs");

    for (mount, data) in [
        ("data:/data", "volume data"),
        ("/srv:/all", "directory /srv/files"),
    ] {
        source.sh(&format!(
            "docker run -d --net none --stop-timeout 0 --name plain -v {mount} $IMAGE sleep 1000"
        ));
        source.sh(&refused(
            MOVE,
            &format!("container plain on node host1 can write to {data}"),
        )[0]);
        source.sh("docker rm plain");
    }

    target.sh("mount -o remount,size=1m /srv");
    refused(MOVE, "free on the disk of directory /srv/files");
    target.sh("mount -o remount,size=64m /srv");
    refused(
        "echo n | swarmctl service move app host2",
        "nothing was changed",
    );
    refused("swarmctl service move app host2 </dev/null", "pass --yes");

    // Only a label lets such a service be created, and only an update of its labels can take that away.
    site.sh("docker service create -d --no-resolve-image --name legacy --constraint node.hostname==host1 \
             --label swarmmanager.volume-affinity=prefer --mount dst=/var/lib/mysql $IMAGE sleep 1000
             docker service update -d --label-rm swarmmanager.volume-affinity legacy");
    refused(
        "swarmctl service move -y legacy host2",
        "in a volume without a name",
    );
    site.assert_nothing_is_left();

    // A reader that is no task, and an agent that binds the whole host, are no obstacle.
    source.sh("docker run -d --net none -v data:/data:ro -v /sys:/host $IMAGE sleep 1000");
    site.sh(&format!("{MOVE}; docker node update --label-rm db host1"));
    site.assert_app_is_whole_on("host2");

    // A pin starts the service without its data. A move back must not delete the only copy of that.
    site.sh("mkdir /srv/files; docker service update -q --constraint-rm node.labels.db==yes \
             --constraint-add node.hostname==host3 app; docker service update -q --constraint-rm node.hostname==host3 app");
    site.on("host2").sh("rm -r /srv/files");
    site.manager()
        .assert_fails(MOVE, "node host2 has volume data as a service left it");

    site.on("host2").sh("mkdir /srv/files");
    site.sh("docker service update -q --constraint-add node.hostname==host2 app; docker service update -q --constraint-rm node.hostname==host2 app");
    site.machines[1].power_off();
    site.manager()
        .wait_output("docker node inspect -f {{.Status.State}} host2", "down");
    site.manager().assert_fails(
        "swarmctl service move -y app host3",
        "its data is on node host2, which is down; start or reconnect node host2",
    );
}
