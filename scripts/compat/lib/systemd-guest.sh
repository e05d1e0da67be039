# shellcheck shell=bash
# The scenarios of scripts/compat/systemd. Each modifies the system, and runs on a new host.
set -Eeuo pipefail
[ "$(systemd-detect-virt --container)" = systemd-nspawn ]
trap 'echo "failed at $BASH_SOURCE:$LINENO: $BASH_COMMAND" >&2' ERR
source scripts/lib/assert.sh
source scripts/lib/recipes.sh

retry_seconds=180
config=/etc/swarmd/swarmd.toml
typo='backup-dri = "/x"'
mount_socket=(--mount 'type=bind,src=/run/docker.sock,dst=/run/docker.sock')

# Docker's unit allows only three starts a minute, so each step resets the count.
step() { echo "== $*" && systemctl reset-failed; }
property() { systemctl show --value -p "$2" "$1"; }
install() { dpkg -i --force-confold /dist/*.deb >/dev/null; }
upgrade() { dpkg -i --force-confold /dist/*.deb; }
start_plain() {
    docker run -d --name plain --network none --stop-timeout 0 busybox sleep 9999 >/dev/null
}

# follows TEXT COMMAND...: runs a command, and then the one that its line with the text advises.
follows() {
    local command
    command=$("${@:2}" 2>&1 </dev/null | advised "$1")
    sh -c "$command" >/dev/null
}

# create NAME FLAG...: creates a service and waits for its task.
create() {
    docker service create -d --no-resolve-image --stop-grace-period 0s --restart-delay 0s \
        --name "$@" busybox sleep 9999 >/dev/null
    wait_output --partial "$1.1" docker ps
}

# Prints the Docker socket that the task of a service mounts.
socket_of() {
    echo "unix:///proc/$(docker inspect -f '{{.State.Pid}}' "$(docker ps -qf "name=^$1")")/root/run/docker.sock"
}

# Restarts the Engine with additional flags.
engine_flags() {
    echo "DOCKER_OPTS='$*'" >/etc/default/docker
    systemctl reset-failed
    systemctl restart docker
}

installation() {
    start_plain
    step "installation leaves Docker alone"
    engine=$(property docker MainPID)
    install
    [ "$(property docker MainPID)" = "$engine" ]
    [ "$(property swarmd ActiveState) $(property swarmd UnitFileState)" = "inactive disabled" ]
    fails systemctl start swarmd.socket 2>/dev/null
    systemd-analyze verify --man=no swarmd.service swarmd-proxy.service swarmd.socket 2>&1 |
        fails grep .

    step "containers are killed before the manager if memory runs out"
    assert_output -500 property swarmd OOMScoreAdjust

    step "an unpaired manager keeps its services across a restart"
    systemctl start swarmd
    swarmctl service create -d --name idle --replicas 0 busybox >/dev/null
    systemctl restart swarmd
    wait_output --partial idle swarmctl service ls
    swarmd leave --force >/dev/null
    wait_output --partial inactive property swarmd ActiveState

    step "a failed pairing is undone"
    echo "$typo" >$config
    assert_output --partial 'did you mean "backup-dir"' fails swarmd-pair enable
    : >$config
    echo SWARM_ROOT_CA_PASSPHRASE_FILE=/missing >/etc/default/swarmd
    assert_output --partial /missing fails swarmd-pair enable
    rm /etc/default/swarmd
    echo 'state-dir = "/proc/swarmd"' >$config
    assert_output --partial "was undone" fails swarmd-pair enable
    assert_output --partial "not paired" fails swarmd-pair status
    assert_output --partial plain docker ps

    step "pairing"
    echo 'listen-metrics = "127.0.0.1:9325"' >$config
    follows "To create" swarmd-pair enable
    assert_output --partial "Already paired" swarmd-pair enable
    systemd-analyze verify --man=no swarmd.service swarmd.socket docker.socket
    wait_output --partial manager property swarmd StatusText
    wait_output --partial "swarm_manager_leader 1" curl -fsS 127.0.0.1:9325/metrics
    wait_output --partial backup- ls /var/backups/swarmd
    create web "${mount_socket[@]}"

    step "the view socket survives a restart, beside a listener from the file"
    create viewer --mount type=bind,src=/run/swarmd-view,dst=/view,ro
    view=$(socket_of viewer)
    view=${view%/run/docker.sock}/view/docker.sock
    echo 'listen-docker-api = ["/run/swarmd-ci/docker.sock,role=deploy,stack=shop"]' >>$config
    systemctl restart swarmd
    wait_output --partial viewer docker -H "$view" service ls
    assert_output --partial "role view may not" fails docker -H "$view" service rm viewer
    assert_output --partial "role deploy may not" fails docker -H unix:///run/swarmd-ci/docker.sock service rm viewer
    docker service rm viewer >/dev/null

    step "unpairing is reversible, and neither step restarts the Engine"
    assert_output --partial "demote --wait $(docker node ls -q)" fails swarmd-pair disable
    assert_output --partial web.1 swarmd-pair disable --force
    wait_output --partial false docker info -f '{{.Swarm.ControlAvailable}}'
    swarmd-pair enable >/dev/null
    wait_output --partial web docker service ls
    [ "$(property docker MainPID)" = "$engine" ]

    step "the moved socket survives a restart of the Engine"
    systemctl restart docker
    wait_output --partial web.1 docker ps

    step "a stopped Engine stays stopped until a client needs it"
    systemctl --quiet stop docker
    systemctl restart swarmd
    wait_output --partial "it is stopped" fails swarmctl doctor
    [ "$(property docker ActiveState)" = inactive ]
    wait_output --partial web.1 docker ps

    step "removal restores Docker and keeps the state"
    assert_output --partial "no quorum without it" fails dpkg --remove swarmd
    assert_output --partial web docker service ls
    follows "To go on" fails dpkg --remove swarmd
    dpkg --purge swarmd >/dev/null
    systemctl restart docker
    assert_output --partial plain docker ps -a
    [ -z "$(find /etc -name 'swarmd*' ! -path /etc/swarmd)" ]
    [ -d /var/lib/swarmd/raft ]

    compgen -G '/dist/*.tar.gz' >/dev/null || return 0
    step "the tarball serves the same state"
    tar -xzf /dist/*.tar.gz -C /usr/local --strip-components=1 --keep-directory-symlink \
        --no-overwrite-dir
    hash -r
    swarm-db verify /var/lib/swarmd >/dev/null
    swarmd-pair enable
    wait_output --partial web docker service ls

    step "the release is complete and self-contained"
    dpkg-deb -x /dist/*.deb /tmp/deb
    ls /tmp/deb/usr/share/{man/man1/swarm{d,ctl-service-create,-db}.1.gz,swarmd/monitoring/*} \
        /tmp/deb/usr/share/bash-completion/completions/swarmctl >/dev/null
    for directory in /tmp/deb/usr /usr/local; do
        grep -q '^librocksdb-sys' $directory/share/doc/swarmd/DEPENDENCIES.tsv
        grep -q 'rocksdb/LICENSE.leveldb' $directory/share/doc/swarmd/THIRD-PARTY-NOTICES
    done
    [[ $(ldd /usr/local/bin/swarmd) != *rocksdb* ]]
}

# Starts an exec, a logs -f and a build that each run until finish_streams, and polls docker ps.
start_streams() {
    mkdir -p /tmp/www
    busybox httpd -p 127.0.0.1:8080 -h /tmp/www
    local script='echo first; until wget -q 127.0.0.1:8080/end 2>/dev/null; do sleep 1; done; echo last'
    local run=(docker run -d --network host --stop-timeout 0 --name)
    "${run[@]}" idle busybox sleep 9999 >/dev/null
    "${run[@]}" logger busybox sh -c "$script" >/dev/null
    record() { "${@:2}" >"/tmp/$1" 2>&1 && echo "exit 0" >>"/tmp/$1" || echo "exit $?" >>"/tmp/$1"; }
    record exec docker exec idle sh -c "$script; exit 7" &
    record logs docker logs -f logger &
    printf 'FROM busybox\nRUN %s\n' "$script" |
        record build env DOCKER_BUILDKIT=0 docker build --network host - &
    until [ -e /tmp/www/end ]; do
        timeout 20 docker ps | grep idle >/dev/null || echo failed
        sleep 0.5
    done >/tmp/ps 2>&1 &
    for stream in exec logs build; do wait_output --partial first grep -x first /tmp/$stream; done
}

finish_streams() {
    touch /tmp/www/end
    wait
    assert_output --partial "first last exit 7" xargs -a /tmp/exec
    assert_output --partial "first last exit 0" xargs -a /tmp/logs
    assert_output --partial "first last exit 0" xargs -a <(grep -xE 'first|last|exit.*' /tmp/build)
    fails grep . /tmp/ps
}

outages() {
    install
    swarmd-pair enable >/dev/null
    docker swarm init >/dev/null
    create web "${mount_socket[@]}"
    mounted=$(socket_of web)
    start_streams

    # restarts COMMAND...: asserts that a command leads to a new manager, which the task reaches.
    restarts() {
        local manager
        manager=$(property swarmd MainPID)
        "$@"
        retry fails kill -0 "$manager"
        wait_output --partial 1/1 docker -H "$mounted" service ls
    }
    # keeps COMMAND...: asserts that a command leaves the manager running.
    keeps() {
        local manager
        manager=$(property swarmd MainPID)
        "$@"
        [ "$(property swarmd MainPID)" = "$manager" ]
        assert_output --partial 1/1 docker service ls
    }
    # shellcheck disable=SC2317 # Called through restarts.
    freeze() {
        systemctl kill --kill-whom=main --signal=STOP swarmd
        assert_output --partial "did not respond" fails timeout 25 swarmctl doctor
    }

    # The restart races with the command that asked for it, so one reload would prove little.
    step "a reload is no failure of the unit"
    for _ in 1 2 3 4 5; do restarts systemctl reload swarmd; done
    [[ $(journalctl --unit swarmd) != *"Failed with result"* ]]

    step "a restart, a crash and a freeze of the manager"
    restarts systemctl restart swarmd
    restarts systemctl kill --kill-whom=main --signal=KILL swarmd
    restarts freeze

    step "bad settings stop a reload and an upgrade"
    echo SWARM_ROOT_CA_PASSPHRASE_FILE=/missing >/etc/default/swarmd
    keeps fails systemctl reload swarmd 2>/dev/null
    rm /etc/default/swarmd
    echo "$typo" >$config
    keeps fails systemctl reload swarmd 2>/dev/null
    wait_output --partial 'did you mean "backup-dir"' systemctl status --full swarmd
    keeps upgrade >/tmp/upgrade 2>&1
    : >$config
    restarts follows "was not upgraded" cat /tmp/upgrade

    step "a restart with bad settings, and an upgrade"
    echo "$typo" >$config
    fails systemctl restart swarmd 2>/dev/null
    [ "$(property swarmd ActiveState)" = failed ]
    assert_output --partial "systemctl status swarmd" fails docker service ls
    : >$config
    systemctl start swarmd
    restarts install

    step "a restart of the proxy"
    proxy=$(pgrep --parent "$(property swarmd-proxy MainPID)")
    follows "The proxy" cat /tmp/upgrade
    assert_output --partial 1/1 docker -H "$mounted" service ls

    step "exec, logs -f, build and ps were not affected"
    finish_streams
    retry fails kill -0 "$proxy"

    step "a task with a dead socket is replaced if its policy allows, and otherwise reported"
    create once --restart-condition none "${mount_socket[@]}"
    web=$(docker ps -qf name=^web)
    systemctl stop swarmd.socket swarmd-proxy.service
    systemctl restart swarmd.socket swarmd.service
    wait_output --partial "container once.1" fails swarmctl doctor
    retry fails docker top "$web"
    wait_output --partial web.1 docker ps
    assert_output --partial once.1 docker ps
    wait_output --partial 1/1 docker -H "$(socket_of web)" service ls
}

autolock() {
    install
    swarmd-pair enable >/dev/null
    docker swarm init --autolock >/dev/null
    create web
    container=$(docker ps -q)

    step "a restart, a crash and an upgrade need no unlock, also after a rotation"
    for command in "systemctl restart swarmd" "systemctl kill --signal=KILL swarmd" install; do
        key=$(docker swarm unlock-key -q --rotate)
        manager=$(property swarmd MainPID)
        $command
        retry fails kill -0 "$manager"
        wait_output --partial 1/1 docker service ls
    done
    [ "$(docker ps -q)" = "$container" ]
    fails grep -rsF -D skip "$key" /run/{systemd,swarmd} /var/{log,lib/swarmd} /etc /tmp \
        "/proc/$(property swarmd MainPID)"/{environ,cmdline} | fails grep .

    step "a plan works in the unit, and does not start a stopped Engine"
    echo '{version: "3", services: {db: {image: busybox}}}' >/root/shop.yml
    # After the upgrade above, the plan finds no node until the Engine has reconnected.
    wait_output --partial shop_db swarmctl plan stack deploy --resolve-image never -c /root/shop.yml shop
    fails docker service inspect shop_db &>/dev/null
    systemctl --quiet stop docker
    assert_output --partial "it is stopped" fails swarmctl plan stack deploy --resolve-image never -c /root/shop.yml shop
    assert_output --partial inactive property docker ActiveState
    systemctl start docker

    step "a stop locks, and an upgrade then says so"
    systemctl stop swarmd
    systemctl start swarmd
    assert_output --partial Locked property swarmd StatusText
    assert_output --partial "swarmctl unlock" fails swarmd-pair disable
    follows "swarmd is locked" upgrade <<<"$key"
    wait_output --partial 1/1 docker service ls

    step "an unlock does not wait for an Engine that waits for the manager"
    systemctl --quiet stop docker swarmd
    systemctl start swarmd
    systemctl start --no-block docker
    timeout 10 docker swarm unlock <<<"$key"
    wait_output --partial 1/1 docker service ls
}

advice() {
    install
    step "a metrics port that is taken is a finding, and does not stop init"
    engine_flags --metrics-addr 127.0.0.1:9323 --experimental
    echo 'listen-metrics = "127.0.0.1:9323"' >$config
    swarmd-pair enable >/dev/null
    wait_output --partial "now a manager" docker swarm init
    wait_output --partial "change listen-metrics" fails swarmctl doctor
    sed -i s/9323/9325/ $config
    systemctl reload swarmd
    wait_output --partial Leader docker node ls

    step "doctor does not suggest the logs of a task that never ran"
    docker service create -d --no-resolve-image --restart-delay 0s --name typo \
        127.0.0.1:1/missing >/dev/null
    wait_output --partial "swarmctl service explain typo" fails swarmctl doctor

    step "a user without access is told how to get it"
    assert_output --partial "sudo env" fails setpriv --reuid nobody --regid nogroup --clear-groups swarmctl doctor

    step "a corrupt database is named, with the remedy"
    systemctl stop swarmd
    find /var/lib/swarmd/raft -name CURRENT -exec sh -c 'echo junk >"$1"' sh {} \;
    systemctl start swarmd
    wait_output --partial "swarm-db" fails swarmctl doctor
}

migration() {
    install
    docker swarm init >/dev/null
    step "a TCP listener stops the plan and the pairing"
    engine_flags -H tcp://127.0.0.1:2375 --tls=false
    wait_output --partial tcp://127.0.0.1:2375 fails swarmctl migrate plan
    assert_output --partial "TCP listener" fails swarmd-pair enable

    step "so does an authorization plugin"
    mkdir -p /run/docker/plugins
    systemd-socket-activate --accept --inetd -l /run/docker/plugins/allow.sock bash -c '
        while read -r name value && [ "$value" ]; do
            [ "$name" != Content-Length: ] || length=${value%?}
        done
        head -c "${length:-0}" >/dev/null
        printf "HTTP/1.0 200 OK\r\n\r\n{\"Implements\": [\"authz\"], \"Allow\": true}"' 2>/dev/null &
    engine_flags --authorization-plugin allow
    wait_output --partial "authorization plugins" fails swarmctl migrate plan
    assert_output --partial "authorization plugins (allow)" fails swarmd-pair enable
    assert_output --partial "not paired" fails swarmd-pair status

    step "during a migration, the advice fits an Engine manager"
    token=$(docker swarm join-token -q manager)
    echo 'allow-engine-managers = true' >$config
    assert_output --partial "swarmctl migrate" swarmd-pair enable --force
    docker swarm join --token "$token" --listen-addr 0.0.0.0:2378 192.0.2.1 >/dev/null
    wait_output --partial "2 of 2 reachable" swarmctl cluster status
    wait_output --partial "plugins of its Engine: allow" fails swarmctl doctor
    [ "$(fails swarmctl doctor | grep -cE 'WARNING|CRITICAL')" = 1 ]
}

other_dockers() {
    install
    step "a snap is named, although the plan finds no manager"
    printf '[Service]\nExecStart=true\n[Install]\nWantedBy=default.target\n' \
        >/etc/systemd/system/snap.docker.dockerd.service
    systemctl --quiet enable snap.docker.dockerd
    assert_output --partial "installed as a snap" fails swarmctl migrate plan
    assert_output --partial "installed as a snap" fails swarmd-pair enable
    systemctl --quiet disable snap.docker.dockerd

    step "bad settings block the plan"
    docker swarm init >/dev/null
    echo "$typo" >$config
    assert_output --partial 'did you mean "backup-dir"' fails swarmctl migrate plan
    : >$config

    step "so does a socket in daemon.json"
    mkdir -p /etc/docker /etc/systemd/system/docker.service.d
    printf '[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd\n' >/etc/systemd/system/docker.service.d/hosts.conf
    printf '{"tls": false, "hosts": [\n"tcp://127.0.0.1:2375",\n"unix:///var/run/docker.sock"\n]}\n' \
        >/etc/docker/daemon.json
    systemctl daemon-reload
    systemctl restart docker
    wait_output --partial "Blocker: the pairing would fail" fails swarmctl migrate plan
    fails swarmctl migrate --yes --force &>/tmp/plan

    step "the advice works, and a TCP listener in that file is still noticed"
    sed -i 's|unix:///var/run/docker.sock|fd://|' /etc/docker/daemon.json
    follows 'in "hosts" of /etc/docker/daemon.json' cat /tmp/plan
    assert_output --partial "TCP listener" fails swarmd-pair enable
    swarmctl migrate --yes --force >/dev/null
    systemctl restart docker
    create web
}

"$1"
