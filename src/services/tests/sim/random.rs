//! Random scripts, and the shrinking of those that fail.
//!
//! A seed first picks a few services and a few kinds of event. Rare combinations are then far more
//! likely than if every seed drew from everything.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::{Range, RangeInclusive};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::Violation;
use super::host::BAD_IMAGES;
use super::script::ScriptRunner;

/// The services, as templates: `{a|b}` is a random choice, `$node` a random node, and `$bad` an
/// image that cannot run.
const SERVICES: &[(&str, &str)] = &[
    (
        "db",
        "volume=data {||affinity=require} {|||host-port=5432} {|||||on=$node|zone=a}",
    ),
    (
        "db",
        "volume=data {|affinity=require|container-affinity=require|affinity=prefer}",
    ),
    (
        "files",
        "volume=assets {|||read=data} {||affinity=require|affinity=prefer}",
    ),
    (
        "shards",
        "volume=shard@ replicas={2|3} {||affinity=require}",
    ),
    ("web", "replicas={1|2|3} {|||volume=assets|bind=srv}"),
    ("agent", "mode=global"),
    ("dump", "mode=1/1 every=30 {read|volume}=data"),
    ("import", "mode=2/3 {|read=assets|volume=assets}"),
    ("agent", "mode=global arch=amd64"),
    (
        "report",
        "mode={1/1|global-job} every=20 run-deadline=15s {|attempts=1}",
    ),
];

/// The settings of every service.
const SETTINGS: &str = "{|stack=app} {||stop=4s|stop=20s} {|||cpus=1} {|||delay=0s}";

/// The settings of every service that is not a job.
const ROLLOUT_SETTINGS: &str = "monitor=5s {|||start=8s} {||order=start-first} \
    {|failure=rollback|failure=continue} {||parallelism=0|parallelism=2}";

/// The settings with which a good revision can fail, or a service stay below its scale.
const LIMITS: &str = "{|||update-deadline=15s} {||||attempts=1} {|||||pull-first=false}";

/// The kinds of event. Within one, `$service` and `$node` keep their values. Commands after `then`
/// run up to a few events later.
const EVENTS: &[&str] = &[
    "update $service image={v1|v2|v3}",
    "update $service image=$bad then {rollback $service|update $service image=v4}",
    "force $service",
    "update $service image={large1|large2}; wait {1s|7s}; {|fail-over 1s|drain $node|crash $service|rollback $service}",
    "no-registry {$node|$others}; {update $service image=v8|drain $node} then registry $node $others",
    "{force $service|crash $service|drain $node}; wait {200ms|1s|3s}; prune $node $others",
    "drain $node; wait {5ms|200ms|1s}; {activate $node|force $service|fail-over 1s}",
    "rollback $service",
    "update $service replicas={0|1|1|2|3}",
    "update $service replicas={1|2}; wait 25s; update $service replicas=0 then update $service replicas={1|2}",
    "update $service {volume=assets|volume=assets|read=assets|volume=logs|unmount=assets|unmount=data}",
    "update $service {on=$node|not-on=$node|zone=a} then {|update $service on=any}",
    "update $service on=$node image={v2|$bad|$bad}; wait {3s|12s|25s} then {|rollback $service}",
    "update $service {affinity=require|affinity=prefer|affinity=none|order=start-first|order=stop-first}",
    "remove $service then {restore $service|$deploy}",
    "remove-stack app then restore-stack app",
    "{restore $service|restore-stack app} ago={5s|30s|60s}",
    "{crash|crash|exit} $service {|slot=1|slot=2}",
    "remove-task web slot={1|2}",
    "{drain|force-drain|start-first-drain|docker-drain|pause} $node then {|activate $node|activate $node}",
    "zone $node {a|b}",
    "{power-off|shut-down} $node then boot $node",
    "{power-off|shut-down} $node; wait {5s|30s|60s}; boot $node",
    "unplug $node then plug-in $node",
    "unplug $node; wait {12s|25s|25s|150s} then plug-in $node",
    "{|unplug $node|power-off $node}; remove-node $node then {|restore-node $node}",
    "destroy $node; wait {1s|25s}; {|remove-node $node}; join $new {|hostname=$node} then {|replace-node $node $new}",
    "join $new",
    "release {data|assets|shard1|shard2} {|node=$node}",
    "unplug $node; wait 25s; release {data|assets|shard1} then plug-in $node",
    "take-port $node 5432",
    "drain $others; wait 25s; join $new; wait 3s; {rebalance|force-drain $node}",
    "resize $node {0|1|2}",
    "fail-over {0s|2s|2s|40s}",
    "force $service; wait {5ms|30ms|200ms|1s}; fail-over 1s",
    "power-cut 20s; boot $others; wait {1s|17s|60s} then boot $node",
    "{force $service|crash $service|drain $node}; wait {1ms|5ms|200ms|1s|5s}; interrupt {1|1|2|9} then activate $node",
    "interrupt {0|1|9} {force $service|rollback $service|update $service replicas=2|remove $service} then {|$deploy}",
    "$deploy",
    "update $service image=$bad; wait {5ms|2s|12s}; {force $service|renew $service|update $service|update $service replicas=2} then update $service image={$bad|v5}",
    "auto-update $service {||image=v6|image=$bad}",
    "renew $service",
    "update $service config={a|b|c} then {|rollback $service}",
    "update $service config={a|b}; wait 25s; update $service config=c; wait {1s|12s}; rollback $service; remove $service then restore {$service|$service ago=30s}",
    "update {dump|report} every={never|none} then update {dump|report} every=30",
    "{|join $new arch=armv7l}; update agent arch={amd64|arm|any} {|image=v7}",
    "{power-off|shut-down} $node; wait 2s; boot $node; wait 12s; {power-off|shut-down} $node; wait 2s; boot $node",
];

/// The cluster volumes of [`DISK_SERVICES`].
const DISKS: &str = "volume create one {||driver=share} {|||zone=a}; \
    volume create local sharing=all; \
    volume create log scope=multi sharing=onewriter {|driver=share}; \
    volume create media scope=multi sharing=all; \
    volume create p1 group=pool; volume create p2 group=pool; volume create p3 group=pool";

/// The services that mount cluster volumes. Together, they fit into those.
const DISK_SERVICES: &[(&str, &str)] = &[
    ("db", "disk=one {|||disk=media|volume=data} {|||zone=a}"),
    ("db", "disk=one {|disk=local}"),
    ("shards", "disk=pool@ replicas={2|3}"),
    (
        "web",
        "replicas={1|2|3} {disk=local|disk=media|read-disk=log}",
    ),
    ("writer", "disk=log"),
    ("agent", "mode=global {disk=media|read-disk=log}"),
    ("import", "mode={1/2|2/3} {disk=local|disk=media}"),
];

/// The kinds of event for [`DISK_SERVICES`].
const DISK_EVENTS: &[&str] = &[
    "volume fault {create|attach|detach|delete} {fail|hang|lose|slow|late}",
    "volume fault attach {fail|hang|lose|slow|late}; {drain $node|force $service} then volume fault attach none",
    "volume fault detach {fail|hang|lose|slow|late}; {drain $node|remove $service} then volume fault detach none",
    "volume fault attach {slow|lose}; drain $node; wait {1s|3s|7s}; fail-over 1s then activate $node",
    "volume fault connect {fail|hang}; fail-over 1s then volume fault connect none",
    "volume fault create {fail|hang|lose|slow|late}; volume create spare; wait {5ms|1s|65s}; volume remove spare then volume fault create none",
    "volume {drain|pause} one then {|volume activate one}",
    "volume drain {media|log|local|p1} then volume activate media; volume activate log",
    "remove db; wait {200ms|3s|25s}; volume remove one then volume create one; restore db",
    "volume force-remove one then {|volume create one}",
    "no-plugins $node then plugins $node",
    "plugins $node {1|2}",
    "update $service image={v1|v2|v3}",
    "update $service image=$bad then {rollback $service|update $service image=v4}",
    "update $service replicas=0 then update $service replicas=1",
    "update $service {on=$node|not-on=$node|zone=a} then update $service on=any",
    "remove $service then {restore $service|$deploy}",
    "{crash|exit|remove-task} $service",
    "{drain|force-drain|start-first-drain|docker-drain|pause} $node then {|activate $node|activate $node}",
    "zone $node {a|b} then zone $node a",
    "{power-off|shut-down} $node; wait {2s|5s|30s|60s} then boot $node",
    "unplug $node; wait {1s|12s|25s|150s} then plug-in $node",
    "{|unplug $node|power-off $node}; remove-node $node then {|restore-node $node}",
    "destroy $node; wait {1s|25s}; {|remove-node $node}; join $new",
    "unplug $node; wait 25s; release {one|log|local|p1} node=$node then plug-in $node",
    "force $service; wait {5ms|200ms|1s|3s}; fail-over {0s|2s|40s}",
    "{force $service|drain $node}; wait {1ms|200ms|300ms|400ms|1s}; interrupt {1|2|9} then activate $node",
    "drain $node; wait {200ms|300ms|400ms|1s}; {fail-over 0s|unplug $node|power-off $node} then plug-in $node; boot $node; activate $node",
    "power-cut 20s; boot $others; wait {1s|17s|60s} then boot $node",
];

/// Small hosts and a small network, so that the services of [`SPEC_SERVICES`] compete for them.
const SMALL_CLUSTER: &str = "network front; network back; network small subnet=1; \
    {|resize n1 2|resize n1 3}; {|resize n2 1|resize n2 4}; wait 2s";

/// Services without data, which between them use the other settings of a spec.
const SPEC_SERVICES: &[(&str, &str)] = &[
    (
        "web",
        "stack=app replicas={2|3|4} network=front {|publish=80|publish=0} {|secret=a} {|update.delay=3s} {||update.ratio=0.5}",
    ),
    (
        "api",
        "stack=app replicas={2|3} network=small {|network=back} {|publish=0} secret=a variable=secret {|config=a} {|rollback.parallelism=1} {|rollback.order=stop-first}",
    ),
    (
        "proxy",
        "replicas=2 {host-port=443|max-replicas=1} {|network=front}",
    ),
    (
        "worker",
        "replicas={2|3|4} {cpus=1|gigabytes=1|gigabytes=2|gpus=1} {||zone=a}",
    ),
    (
        "cache",
        "replicas={3|4} {|spread=node.labels.zone} {|arch=amd64} {|update.delay=3s}",
    ),
    (
        "cron",
        "replicas={1|2} {condition=none|condition=on-failure|attempts=2|attempts=1 window=9s|delay=9s}",
    ),
    (
        "agent",
        "mode=global {|host-port=9100} {|gigabytes=1} {|network=back} {|secret=a variable=secret} {||zone=a}",
    ),
    (
        "batch",
        "stack=app mode={1/3|2/5} {|every=20} {|secret=a variable=secret} {|network=back} {|attempts=1}",
    ),
    ("sweep", "mode=global-job {|every=30} {|zone=a}"),
];

/// The kinds of event for [`SPEC_SERVICES`].
const SPEC_EVENTS: &[&str] = &[
    "wait 12s; update $service {image=v1|image=v2|env=a|env=b|gigabytes=1}; wait {3s|25s} then {|rollback $service}",
    "wait 12s; update $service image=$bad; wait {12s|40s} then {rollback $service|update $service image=v3}",
    "wait 12s; update $service image={v4|v5|$bad}; wait {1s|3s|5s|7s}; {fail-over 1s|interrupt 1|crash $service slot=1}; wait 25s",
    "update $service replicas={0|1|2|4}",
    "update $service {secret|config}={a|b|c|none} then {|rollback $service}",
    "update $service {network=front|network=back|network=none} then {|rollback $service}",
    "update $service {publish=80|publish=80|publish=0|port=none} then {|rollback $service}",
    "update $service {secret=none|config=none|network=none} {|image=$bad}; discard {password|$service_config|front|back} then {|rollback $service}",
    "discard {password|$service_config|front|back} then network front; network back",
    "remove $service then {restore $service|$deploy}",
    "remove-stack app; {|discard password}; {|discard front}; {|discard small} then {||interrupt 1 restore-stack app}; restore-stack app",
    "{restore $service|restore-stack app|restore-stack app prune} ago={5s|15s|30s} {||||dry-run}",
    "update $service {replicas=1|env=c|secret=d}; wait 12s; {update $service replicas=3|update $service secret=e|remove $service}; wait 3s; {restore $service|restore-stack app} ago=7s",
    "{crash|exit} $service {|slot=1}",
    "crash $service slot=1; wait 12s; {|fail-over 1s}; crash $service slot=1; wait {1s|12s}; {|fail-over 1s}; crash $service slot=1",
    "{force|overwrite|misuse|renew|remove-task} $service",
    "forge $node $service",
    "join $new; wait 12s; rebalance; wait {5ms|1s|3s}; {|fail-over 1s|force $service|drain $new}",
    "drain $others; wait 25s; join $new; wait 3s; {rebalance|force-drain $node}",
    "wait 12s; no-registry $node; update $service image=v8 then registry $node",
    "wait 12s; update $service image=missing; wait {1s|12s}; {crash $service|drain $node}",
    "crash $service; wait 1s; renew $service",
    "{drain|pause} $node then activate $node",
    "zone $node {a|b}",
    "resize $node {0|1|2|4}",
    "join $new {|arch=armv7l}",
    "{unplug|power-off|shut-down} $node; wait {3s|8s|25s|45s} then plug-in $node; boot $node",
    "{|unplug $node}; remove-node $node then restore-node $node",
    "fail-over {0s|2s|40s}",
    "{force $service|$deploy}; wait {1ms|5ms|200ms}; interrupt {0|1|2|9}",
];

/// A stack whose services have dependencies and release commands.
const STACK_SERVICES: &[(&str, &str)] = &[
    ("db", "stack=app volume=data {||affinity=require}"),
    (
        "web",
        "stack=app after=db release-command={migrate|migrate|slow} {replicas=2|replicas=3|order=start-first volume=assets} {|network=front} {||publish=80} {|secret=a variable=secret} {||run-deadline=40s}",
    ),
    (
        "worker",
        "stack=app {replicas=1|replicas=2 volume=shard@|mode=global} {|after=db|after=web|after='db,web'}",
    ),
    (
        "agent",
        "stack=app {mode=global|host-port=9100} {|after=db} {|release-command=migrate|release-command=slow}",
    ),
    (
        "dump",
        "stack=app {mode=1/1 every=30 read=data|mode=global-job every=30|mode=2/3} {|after=db|after=db}",
    ),
];

/// The kinds of event for [`STACK_SERVICES`]. `$stack` deploys all services in random order.
const STACK_EVENTS: &[&str] = &[
    "$stack",
    "$stack; wait {200ms|3s|7s}; {fail-over 1s|interrupt 1|stop-stack app|drain $node} then $stack",
    "update {web|agent} image={v3|large1}; wait {5ms|1s|3s|5s}; {rollback web|force web|update web replicas=1|crash web|crash db|remove web|fail-over 0s}",
    "force web; force agent; wait {1s|2s|3s|4s}; interrupt {0|1|2|9}",
    "force web; wait {1s|2s|3s}; {unplug|power-off|shut-down|drain} $node; wait {2s|12s|45s} then plug-in $node; boot $node; activate $node",
    "force web; wait {2s|3s|7s}; crash web.release",
    "update {web|agent} env={a|b} release-command={crashes|crashes|hangs}; wait {3s|45s} then {|rollback web|update web|$stack}",
    "update web release-command=crashes {image=v4|secret=b|network=none|port=none|on=$node}; wait {3s|45s}; {crash web|drain $node|stop-stack app|update web replicas=4} then start-stack app",
    "update {web|agent} release-command={none|migrate|slow}",
    "update $service after={none|db|web|worker|dump|absent}",
    "update $service image=$bad then {rollback $service|update $service image=v5}",
    "{update db replicas=0|update db stopped=true|remove db}; wait {1s|12s}; {force|crash|rollback} $service; wait {3s|25s|150s} then {$stack|restore db}; update db replicas=1",
    "stop-stack app; wait {5ms|12s|70s}; {|fail-over 1s}; start-stack app",
    "stop-stack app then {start-stack app|$stack}",
    "stop-stack app; {force $service|rollback $service|update $service replicas=2|update db on=$node|drain $node} then start-stack app",
    "unplug $node; wait {1s|25s}; stop-stack app then plug-in $node; start-stack app",
    "update $service stopped=true; wait {1ms|200ms|3s}; {|interrupt 1}; update $service stopped=false",
    "{force|rollback|renew|crash} $service",
    "update {web|worker} replicas={0|1|2|3}",
    "remove $service then {restore $service|$deploy}",
    "remove-stack app then {restore-stack app|$stack}",
    "restore-stack app {|prune} ago={5s|30s}",
    "{drain|force-drain|start-first-drain|docker-drain|pause} $node then activate $node",
    "{unplug|power-off|shut-down} $node; wait {3s|25s|150s} then plug-in $node; boot $node",
    "{|unplug $node}; remove-node $node then {|restore-node $node}",
    "destroy $node; wait {1s|25s}; {|remove-node $node}; join $new",
    "prune $node $others",
    "fail-over {0s|2s|40s}",
    "power-cut 20s; boot $others; wait {1s|17s|60s} then boot $node",
];

/// The templates from which a seed draws.
struct Theme {
    /// The command that takes a service's name and template.
    command: &'static str,
    prelude: &'static str,
    services: &'static [(&'static str, &'static str)],
    /// The number of those services that a seed deploys.
    service_count: RangeInclusive<usize>,
    events: &'static [&'static str],
    ending: &'static str,
}

const GENERAL: Theme = Theme {
    command: "deploy",
    prelude: "",
    services: SERVICES,
    service_count: 1..=3,
    events: EVENTS,
    ending: "check",
};

const CLUSTER_VOLUMES: Theme = Theme {
    command: "deploy",
    prelude: DISKS,
    services: DISK_SERVICES,
    service_count: 1..=3,
    events: DISK_EVENTS,
    ending: "check; volume clean-up",
};

const SPECS: Theme = Theme {
    command: "deploy",
    prelude: SMALL_CLUSTER,
    services: SPEC_SERVICES,
    service_count: 1..=3,
    events: SPEC_EVENTS,
    ending: "check",
};

const STACK: Theme = Theme {
    command: "deploy",
    prelude: "network front",
    services: STACK_SERVICES,
    service_count: 3..=5,
    events: STACK_EVENTS,
    ending: "check",
};

/// Services with a disruption budget. An update rightly waits for a drained member, so all nodes are
/// activated at the end.
const BUDGETS: Theme = Theme {
    command: "deploy",
    prelude: "",
    services: &[
        ("etcd", "max-unavailable=1 replicas=3 volume=member@"),
        (
            "redis",
            "max-unavailable={1|2} replicas={2|3|4} {||volume=data affinity=require}",
        ),
        (
            "consul",
            "max-unavailable={1|1|2} mode=global {|host-port=8500}",
        ),
    ],
    service_count: 1..=2,
    events: &[
        "update $service image={v1|v2|large}",
        "wait 12s; update $service image=$bad then {rollback $service|update $service image=v3}",
        "force $service; wait {5ms|1s|7s}; {fail-over 1s|interrupt 1|drain $node|crash $service slot=3}",
        "{drain|docker-drain|pause} $node; {|force $service} then activate $node",
        "wait 12s; drain $others; wait {1s|25s|130s} then activate $others",
        "drain $node; wait 25s; activate $node; wait 3s; rebalance",
        "update $service on=$node then update $service on=any",
        "update {etcd|redis} replicas={1|3|4}",
        "crash $service {|slot=1|slot=2}",
        "{unplug|power-off|shut-down} $node; wait {1s|25s}; {|force $service} then plug-in $node; boot $node",
    ],
    ending: "activate $node $others; check",
};

/// A stack that is mostly start-first, on hosts with little room to spare.
const TURNS: Theme = Theme {
    command: "deploy",
    prelude: "resize n1 {2|3|4}; resize n2 {1|2}; resize n3 1; resize n4 1; wait 2s",
    services: &[
        ("api", "stack=app cpus=1 order=start-first"),
        (
            "web",
            "stack=app cpus=1 order=start-first replicas={1|2} {|after=api}",
        ),
        (
            "worker",
            "stack=app cpus=1 order={start-first|stop-first} {|||volume=data}",
        ),
        (
            "agent",
            "stack=app cpus=1 order=start-first mode=global on=n1",
        ),
    ],
    service_count: 2..=4,
    events: &[
        "wait 12s; $stack",
        "wait 12s; force api; force web; force worker; force agent",
        "$stack; wait {200ms|3s|7s}; {fail-over 1s|interrupt 1|crash $service|rollback $service}",
        "update $service image={large1|$bad}; force api; force agent then {rollback $service|$stack}",
        "update web image=v3; wait {4s|12s}; crash web slot=1; wait 30s; update web image=$bad then rollback web",
        "update $service cpus=2 then update $service cpus=1",
        "$stack; {drain|docker-drain|pause} $node then activate $node",
        "$stack; {unplug|power-off} $node; wait {3s|25s} then plug-in $node; boot $node",
        "$stack; remove $service then $deploy",
    ],
    ending: "check",
};

/// Data in host directories, databases that ask for start-first, and constraints on roles.
const HOST_DATA: Theme = Theme {
    command: "deploy",
    prelude: "role n1 manager",
    services: &[
        ("db", "bind=var/lib/postgresql order=start-first"),
        (
            "db",
            "volume='data:/var/lib/postgresql/data' order=start-first {|role=worker}",
        ),
        ("files", "bind=srv {||affinity=require|affinity=prefer}"),
        ("shop", "bind=media {|volume=assets} {|role=manager}"),
        ("web", "replicas={2|3} bind=uploads"),
        ("dump", "mode=1/1 every=30 bind=srv {||role=manager}"),
    ],
    service_count: 1..=3,
    events: &[
        "update $service {image=v1|image=v2|env=a|env=b}",
        "update $service image=$bad then {rollback $service|update $service image=v3}",
        "force $service; wait {5ms|200ms|1s}; {fail-over 1s|interrupt 1|crash $service|drain $node}",
        "update $service role={manager|worker} then {|update $service on=any|rollback $service}",
        "update $service on=$node then {|update $service on=any|update $service role=manager}",
        "role $node manager then role $node worker",
        "update $service replicas={0|2} then update $service replicas=1",
        "remove $service then {restore $service|$deploy|$deploy role=manager}",
        "{crash|exit} $service",
        "{drain|force-drain|start-first-drain|docker-drain|pause} $node then activate $node",
        "{unplug|power-off|shut-down} $node; wait {3s|25s|150s} then plug-in $node; boot $node",
        "destroy $node; wait 25s; {|remove-node $node}; join $new then {|replace-node $node $new}",
        "join $new; wait 3s; rebalance",
        "release '/srv' {|node=$node}",
        "fail-over {0s|2s|40s}",
    ],
    ending: "check",
};

/// A stack file that is edited as people do, and judged by the files on the hosts.
const STACK_FILES: Theme = Theme {
    command: "file add",
    prelude: "",
    services: &[
        (
            "db",
            "program=postgres in={volume|external|srv|etc|nfs|share} {||spelling=subpath}; file up",
        ),
        (
            "cache",
            "program=redis in={volume|volume|srv|etc|share|anonymous} {|||affinity=prefer}; file up",
        ),
        (
            "queue",
            "program=rabbitmq in={volume|srv} replicas={1|2|3} {||hostname=queue@|data=queue@}; file up",
        ),
        (
            "site",
            "program={site|panel} in={volume|external|srv|etc|nfs} {||affinity=require}; file up",
        ),
        (
            "wiki",
            "program=site in=srv reads=proxy; file add proxy affinity=prefer; file up",
        ),
        (
            "shop",
            "program={postgres|site} in={volume|srv|srv}; \
                file add backup mode=1/1 every=30 reads=shop {|spelling=parent}; file up",
        ),
    ],
    service_count: 1..=2,
    events: &[
        "file edit $service {env=a|env=b|option=verbose|version=0|version=1|version=2}; file up",
        "file edit $service name=$service{|2|3} {||version=2|option=quiet|spelling=parent}; file up prune",
        "file edit $service name=$service{2|3} {|version=2|option=quiet|env=c|spelling=slash}; file up then file up prune",
        "file down; {|wait 3s|wait 25s}; file rename {app|blog}; file up",
        "file rename staging; file up then {|remove-stack app|file down; file rename app}; file up",
        "file edit $service data=$service{|2|3}; {|file copy $service|file copy $service}; file up",
        "file edit $service spelling={plain|slash|parent|subpath|link}; {|file copy $service}; file up",
        "file edit $service in={volume|external|srv|etc|nfs|share|anonymous}; {|file copy $service}; file up",
        "file edit $service server={nfs1|nfs2}; file copy $service; file up",
        "file edit $service replicas={0|2|3}; file up then file edit $service replicas=1; file up",
        "file edit $service affinity={require|prefer|prefer|none|unset} {|order=start-first}; file up",
        "file edit $service order=start-first env={d|e}; file up; wait {5ms|1s|3s}; {|fail-over 1s|interrupt 1}",
        "file edit $service on=$node; file up then file edit $service on=any; file up",
        "file down then file up",
        "{force|crash|rollback} app_$service",
        "{drain|force-drain|start-first-drain|docker-drain|pause} $node then activate $node",
        "drain $others; wait 25s then activate $others; rebalance",
        "unplug $node; wait {3s|25s|40s|150s}; {||drain $node|force app_$service} then plug-in $node; activate $node",
        "unplug $others; wait 40s then plug-in $others",
        "{power-off|shut-down} $node; wait {3s|25s} then boot $node",
        "destroy $node; wait 25s; {|remove-node $node}; join $new then {|replace-node $node $new}",
        "fail-over {0s|2s|40s}",
    ],
    ending: "plug-in $node $others; boot $node $others; wait 25s; \
        file edit $service env=last; file up; wait 45s",
};

/// The last backup is taken at any moment, also in the middle of a deploy.
const BACKUPS: Theme = Theme {
    command: "deploy",
    prelude: "backup create",
    services: SERVICES,
    service_count: 1..=3,
    events: &[
        "backup create",
        "update $service image={v2|v3}; wait {0ms|5ms|50ms|1s|3s}; backup create",
        "update $service image={v2|v3|large|$bad}",
        "update $service image={v4|v5} {|on=$node|release-command=migrate}",
        "update {web|shards} replicas={0|1|4}",
        "crash $service",
        "remove $service then $deploy",
        "drain $node then activate $node",
        "{power-off|shut-down} $node then boot $node",
        "unplug $node then plug-in $node",
    ],
    ending: "{||unplug $node|power-off $node|shut-down $node|backup replace-host $node|\
        backup replace-host $node}; {||backup copy data|backup copy}; backup restore; {|boot $node}; \
        wait {0s|5s|15s|40s}; {||fail-over 1s|crash $service|unplug $others|backup restore}; \
        {|backup pair|backup pair; backup copy; backup pair}; \
        {|backup redeploy|backup redeploy}; {||update $service image=$bad}; wait {0s|20s|200s}; \
        backup resume; wait {5ms|1s|8s|60s}; {||fail-over 1s|interrupt 1|power-cut 5s}; \
        {|wait 150s}; {|backup accept|backup copy; backup accept}; check",
};

/// The leader's clock is stepped both ways, mostly after a pause, so that all rules stay in force.
/// The steps are longer than a run, so the clock never catches up with a stored time.
const CLOCKS: Theme = Theme {
    command: "deploy",
    prelude: "clock {|ahead=4h|ahead=4h|behind=4h}",
    services: &[
        ("db", "volume=data {|affinity=require}"),
        ("web", "replicas={1|2|3} {|release-command=migrate}"),
        ("etcd", "max-unavailable=1 replicas=3 volume=member@"),
        (
            "cron",
            "replicas={1|2} {condition=none|condition=on-failure|attempts=2}",
        ),
        ("agent", "mode=global"),
        ("batch", "mode={1/1|2/3} {|every=30}"),
    ],
    service_count: 1..=3,
    events: &[
        "wait 45s; clock {||ahead=4h|behind=4h}; {force|crash|exit} $service",
        "wait 45s; clock {|behind=4h}; update $service image={v2|v3|$bad} then {|rollback $service}",
        "wait 45s; clock ahead={4h|8h}; force $service then wait 45s; clock; force $service",
        "wait 45s; clock {|ahead=4h|behind=4h}; {fail-over 1s|power-cut 20s}; boot $node $others",
        "{force|crash} $service; wait {5ms|1s|3s|7s}; clock {|ahead=4h|behind=4h}",
        "update $service image={v4|v5}; wait {1s|7s}; {|fail-over 1s}",
        "{crash|exit} $service {|slot=1}",
        "{drain|docker-drain} $node then activate $node",
        "{power-off|shut-down} $node; wait {5s|30s}; boot $node",
    ],
    ending: "activate $node $others; wait 45s; clock; check",
};

/// The time between two events. The values fall within a pass, and on both sides of the restart
/// delay, the monitor period and the heartbeat deadline.
const PAUSE: &str = "{|wait 5ms|wait 200ms|wait 1s|wait 3s|wait 7s|wait 12s|wait 25s}";

const EVENTS_MAX: usize = 12;

struct Generator {
    rng: StdRng,
    hosts: usize,
    /// The name of each service, and the command that deploys it.
    services: Vec<(&'static str, String)>,
    script: Vec<String>,
}

impl Generator {
    fn generate(theme: &Theme, seed: u64) -> Vec<String> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut generator = Generator {
            hosts: rng.random_range(2..=4),
            rng,
            services: Vec::new(),
            script: Vec::new(),
        };
        generator.set_up(theme);
        generator.add_events(theme);
        generator.add("{||neglect}");
        generator.spoil_specs();
        generator.add(theme.ending);
        generator.script
    }

    fn set_up(&mut self, theme: &Theme) {
        let settings = "{|history=0|history=1|history=2} {||commit=20ms|commit=100ms} \
            {|||||drain=0s|drain=10s}";
        self.add(&format!("cluster hosts={} {settings}", self.hosts));
        self.add("zone $node a");
        self.add(theme.prelude);
        let count = self.rng.random_range(theme.service_count.clone());
        for &(name, template) in theme.services.sample(&mut self.rng, count) {
            let is_job = template.contains('/') || template.contains("global-job");
            let rollout = if is_job {
                String::new()
            } else {
                format!("{ROLLOUT_SETTINGS} {LIMITS}")
            };
            let command = theme.command;
            let deploy = self.expand(&format!("{command} {name} {SETTINGS} {rollout} {template}"));
            self.add(&deploy);
            self.add(PAUSE);
            self.services.push((name, deploy));
        }
    }

    fn add_events(&mut self, theme: &Theme) {
        let count = self.rng.random_range(2..=8);
        let kinds: Vec<&str> = theme.events.sample(&mut self.rng, count).copied().collect();
        let mut postponed = Vec::new();
        // Vary the length: in a long run, later events can hide that a leader loop missed one.
        for _ in 0..self.rng.random_range(1..=EVENTS_MAX) {
            let kind = *kinds.choose(&mut self.rng).unwrap();
            let event = self.expand(kind);
            let mut parts = event.split(" then ");
            self.add(parts.next().unwrap());
            self.add(PAUSE);
            postponed.extend(parts.map(str::to_owned));
            while !postponed.is_empty() && self.rng.random_bool(0.6) {
                self.add(&postponed.remove(0));
                self.add(PAUSE);
            }
        }
        self.add(&postponed.join(";"));
    }

    /// Gives a bad image to a few of the commands that send a spec, whatever else they change.
    fn spoil_specs(&mut self) {
        for command in &mut self.script {
            let sends_spec = command.contains("deploy ") || command.contains("update ");
            if sends_spec && !command.contains("image=") && self.rng.random_bool(0.08) {
                write!(
                    command,
                    " image={}",
                    BAD_IMAGES.choose(&mut self.rng).unwrap()
                )
                .unwrap();
            }
        }
    }

    /// Returns the requests of a `docker stack deploy`, which come in random order.
    fn stack_deploy(&mut self) -> String {
        self.services.shuffle(&mut self.rng);
        let suffix = "stopped=false {|image=v1|image=v2}; {||wait 20ms|wait 1s};";
        let commands = self
            .services
            .iter()
            .map(|(_, deploy)| format!("{deploy} {suffix}"));
        commands.collect()
    }

    fn add(&mut self, template: &str) {
        for command in self.expand(template).split(';') {
            let words: Vec<&str> = command.split_whitespace().collect();
            if !words.is_empty() {
                self.script.push(words.join(" "));
            }
        }
    }

    fn expand(&mut self, template: &str) -> String {
        let bad_image = BAD_IMAGES.choose(&mut self.rng).unwrap();
        let mut text = choose(template.replace("$bad", bad_image), &mut self.rng);
        if !text.contains('$') {
            return text;
        }
        while text.contains("$stack") {
            text = text.replacen("$stack", &self.stack_deploy(), 1);
        }
        if let Some((name, deploy)) = self.services.choose(&mut self.rng) {
            text = text.replace("$service", name).replace("$deploy", deploy);
        }
        let mut nodes: Vec<String> = (1..=self.hosts)
            .map(|number| format!("n{number}"))
            .collect();
        let node = nodes.remove(self.rng.random_range(0..self.hosts));
        if text.contains("$new") {
            self.hosts += 1;
            text = text.replace("$new", &format!("n{}", self.hosts));
        }
        text.replace("$node", &node)
            .replace("$others", &nodes.join(" "))
    }
}

/// Replaces each `{a|b}` with one of its choices.
pub(super) fn choose(mut text: String, rng: &mut StdRng) -> String {
    while let Some((before, rest)) = text.split_once('{') {
        let (choices, after) = rest.split_once('}').expect("a closing brace");
        let choices: Vec<&str> = choices.split('|').collect();
        text = [before, choices.choose(rng).unwrap(), after].concat();
    }
    text
}

fn run(script: &[String]) -> Result<(), Violation> {
    ScriptRunner::tolerant().execute(&script.join("\n"))
}

/// Removes the commands and settings without which a script still fails.
pub(super) fn shrink(mut script: Vec<String>, fails: impl Fn(&[String]) -> bool) -> Vec<String> {
    for length in [8, 3, 1, 1] {
        // The first command creates the hosts.
        let mut end = script.len();
        while end > length {
            let candidate = [&script[..end - length], &script[end..]].concat();
            if fails(&candidate) {
                script = candidate;
            }
            end -= length;
        }
    }
    for (line, command) in script.clone().iter().enumerate() {
        for setting in command.split(' ').filter(|word| word.contains('=')) {
            let mut candidate = script.clone();
            let words: Vec<&str> = script[line]
                .split(' ')
                .filter(|word| *word != setting)
                .collect();
            candidate[line] = words.join(" ");
            if fails(&candidate) {
                script = candidate;
            }
        }
    }
    script
}

/// Returns the seeds in `SWARM_TEST_SEED`, if it is set.
pub(super) fn selected_seeds() -> Option<Range<u64>> {
    Some(parse_seeds(&std::env::var("SWARM_TEST_SEED").ok()?))
}

pub(super) fn parse_seeds(text: &str) -> Range<u64> {
    let parse = |text: &str| {
        text.parse::<u64>()
            .expect("SWARM_TEST_SEED is N or FROM..TO")
    };
    match text.split_once("..") {
        Some((from, to)) => parse(from)..parse(to),
        None => parse(text)..parse(text) + 1,
    }
}

/// Runs seeds, and fails with a short script for each rule that was broken.
fn run_seeds(theme: &Theme, seeds: impl Iterator<Item = u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        let script = Generator::generate(theme, seed);
        if std::env::var_os("SWARM_TEST_PRINT").is_some() {
            println!("seed {seed}: {}", script.join("; "));
        } else if let Err(violation) = run(&script) {
            println!("seed {seed}: {violation}");
            failures.push((seed, violation.rule));
        }
    }
    if failures.is_empty() {
        return;
    }
    println!("{} seeds failed", failures.len());
    assert!(std::env::var_os("SWARM_TEST_NO_SHRINK").is_none());
    let mut rules = BTreeSet::new();
    let mut report = String::new();
    for (seed, rule) in failures {
        if rules.insert(rule) {
            let fails = |script: &[String]| run(script).is_err_and(|it| it.rule == rule);
            let script = shrink(Generator::generate(theme, seed), fails).join("\n");
            writeln!(report, "# Seed {seed} breaks {rule:?}.\n{script}\n").unwrap();
        }
    }
    panic!("save a script and replay it with SWARM_TEST_SCRIPT=FILE:\n\n{report}");
}

mod counted {
    use std::time::Duration;

    use super::super::host::Phase;
    use super::super::live_containers;
    use super::super::operator::Operator;
    use super::*;
    use crate::api::types::update_status::UpdateState;
    use crate::testutil::scale::{scaled, seed_count};

    /// The number of seeds that each test runs in `make soak`. All must fit into one of its parts.
    const SOAK_SEEDS: u64 = 2_000;

    fn seeds() -> Range<u64> {
        selected_seeds().unwrap_or(0..seed_count(100, 2 * SOAK_SEEDS))
    }

    #[test]
    fn rules_hold_for_even_seeds() {
        run_seeds(&GENERAL, seeds().filter(|seed| seed.is_multiple_of(2)));
    }

    #[test]
    fn rules_hold_for_odd_seeds() {
        run_seeds(&GENERAL, seeds().filter(|seed| !seed.is_multiple_of(2)));
    }

    #[test]
    fn rules_hold_for_cluster_volumes() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(30, SOAK_SEEDS));
        run_seeds(&CLUSTER_VOLUMES, seeds);
    }

    #[test]
    fn rules_hold_for_specs() {
        run_seeds(
            &SPECS,
            selected_seeds().unwrap_or(0..seed_count(50, SOAK_SEEDS)),
        );
    }

    #[test]
    fn rules_hold_for_stacks() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS));
        run_seeds(&STACK, seeds);
    }

    #[test]
    fn rules_hold_for_budgets() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 2));
        run_seeds(&BUDGETS, seeds);
    }

    #[test]
    fn rules_hold_for_turns() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 4));
        run_seeds(&TURNS, seeds);
    }

    #[test]
    fn rules_hold_for_host_data() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 2));
        run_seeds(&HOST_DATA, seeds);
    }

    #[test]
    fn rules_hold_for_stack_files() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 2));
        run_seeds(&STACK_FILES, seeds);
    }

    #[test]
    fn rules_hold_for_backups() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 2));
        run_seeds(&BACKUPS, seeds);
    }

    #[test]
    fn rules_hold_for_clock_steps() {
        let seeds = selected_seeds().unwrap_or(0..seed_count(20, SOAK_SEEDS / 2));
        run_seeds(&CLOCKS, seeds);
    }

    /// Tasks that have outlasted the monitor period, and their replacements, fail at random while
    /// leaders change. The revision is good, so it completes.
    #[test]
    fn late_failures_never_fail_an_update() {
        // The monitor period is raised to one second more than the delay.
        const PASSED_AFTER: Duration = Duration::from_secs(23);
        for seed in 0..scaled(100) as u64 {
            let mut generator = Generator {
                rng: StdRng::seed_from_u64(seed),
                hosts: 3,
                services: Vec::new(),
                script: Vec::new(),
            };
            let mut execute = |runner: &mut ScriptRunner, template: &str| {
                generator.add(template);
                let verdict = runner.execute(&std::mem::take(&mut generator.script).join("\n"));
                verdict.unwrap_or_else(|violation| panic!("{}{violation}", runner.trace()));
            };
            let runner = &mut ScriptRunner::tolerant();
            execute(runner, "cluster history={0|1|3}");
            execute(
                runner,
                &format!("deploy web replicas=4 update.delay=20s {ROLLOUT_SETTINGS}"),
            );
            execute(runner, "wait 15s; update web image=v2");
            let mut passed_slots = BTreeSet::new();
            for _ in 0..30 {
                let now = runner.now();
                for container in live_containers(&runner.sim.model.lock().hosts) {
                    if container.task.spec().container().image == "v2"
                        && container.phase == Phase::Running
                        && now - container.since > PASSED_AFTER
                    {
                        passed_slots.insert(container.task.slot);
                    }
                }
                for slot in &passed_slots {
                    execute(
                        runner,
                        &format!("{{||crash web slot={slot}}}; wait {{1ms|5ms|100ms}}"),
                    );
                }
                execute(runner, "{|||||||||fail-over 0s}; wait 3s");
            }
            execute(runner, "wait 150s");
            let service = Operator(&runner.sim).service("web").unwrap();
            assert_eq!(
                service.update_status().state(),
                UpdateState::Completed,
                "{}",
                runner.trace()
            );
        }
    }

    mod integration {
        use super::*;

        #[test]
        #[ignore = "heavy: make test-integration"]
        fn seed_gives_the_same_trace_twice() {
            for seed in selected_seeds().unwrap_or(0..seed_count(4, 100)) {
                for theme in [&GENERAL, &CLUSTER_VOLUMES, &SPECS, &STACK, &BACKUPS] {
                    let script = Generator::generate(theme, seed).join("\n");
                    let [first, second] = [(); 2].map(|()| {
                        let mut runner = ScriptRunner::tolerant();
                        let verdict = runner.execute(&script);
                        format!("{}{verdict:?}", runner.trace())
                    });
                    let mut lines = first.lines().zip(second.lines());
                    let difference = lines.find(|(first, second)| first != second);
                    assert_eq!(difference, None, "seed {seed}:\n{script}");
                }
            }
        }
    }
}
