# shellcheck shell=bash
# The checks of scripts/test-dist. They modify the system, so they run only in its container.
set -euo pipefail
[ "$(systemd-detect-virt --container)" = systemd-nspawn ]
trap 'echo "failed at line $LINENO: $BASH_COMMAND"; journalctl -n 25 -o cat | cut -c -250' ERR

config=/etc/swarmd/swarmd.toml
# Docker's unit allows only three starts a minute, so each step resets the count.
step() { echo "== $*" && systemctl reset-failed; }
property() { systemctl show --value -p "$2" "$1"; }
fails() { ! "$@"; }

# prints TEXT COMMAND...: repeats a command until its output contains the text.
prints() {
    local deadline=$((SECONDS + 120)) output
    until output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]]; do
        ((SECONDS < deadline)) || { echo "${*:2}: expected '$1', got '$output'"; return 1; }
        sleep 0.5
    done
}

systemctl is-system-running --wait >/dev/null || true
busybox ip link add eth0 type bridge
busybox ip link set eth0 up
busybox ip addr add 192.0.2.1/24 dev eth0
tar -C /usr -c bin/busybox | docker import - busybox >/dev/null
docker run -d --name plain --network none --stop-timeout 0 busybox busybox sleep 9999 >/dev/null

step "installation leaves Docker alone"
engine=$(property docker MainPID)
dpkg -i /dist/*.deb
[ "$(property docker MainPID)" = "$engine" ]
[ "$(property swarmd ActiveState) $(property swarmd UnitFileState)" = "inactive disabled" ]
fails systemctl start swarmd.socket 2>/dev/null
systemd-analyze verify --man=no swarmd.service swarmd-proxy.service swarmd.socket 2>&1 | fails grep .
ls /usr/share/man/man1/swarm{d,ctl-service-create,-db}.1.gz \
    /usr/share/bash-completion/completions/swarmctl /usr/share/swarmd/monitoring/* >/dev/null

step "an unpaired manager keeps its services across a restart"
systemctl start swarmd
swarmctl service create -d --name idle --replicas 0 busybox
systemctl restart swarmd
prints idle swarmctl service ls
swarmd leave --force
prints inactive property swarmd ActiveState

step "a failed pairing is undone"
echo 'backup-dri = "/x"' >$config
fails swarmd-pair enable
echo 'state-dir = "/proc/swarmd"' >$config
fails swarmd-pair enable
fails swarmd-pair status
prints plain docker ps -a

step "a TCP listener stops the pairing"
: >$config
echo 'DOCKER_OPTS="-H 127.0.0.1:2375 --tls=false"' >>/etc/default/docker
systemctl restart docker
prints "TCP listener" fails swarmd-pair enable
sed -i '$d' /etc/default/docker
systemctl restart docker
docker start plain >/dev/null
engine=$(property docker MainPID)

step "pairing"
printf '%s\n' 'listen-metrics = "127.0.0.1:9325"' 'backup-dir = "/var/backups/swarmd"' >$config
swarmd-pair enable
swarmd-pair enable
systemd-analyze verify --man=no swarmd.service swarmd.socket docker.socket
docker swarm init --advertise-addr 192.0.2.1 >/dev/null
prints manager property swarmd StatusText
prints "swarm_manager_leader 1" curl -fsS 127.0.0.1:9325/metrics
swarmctl backup create
docker service create -d --name web --no-resolve-image --stop-grace-period 0s \
    --mount type=bind,src=/run/docker.sock,dst=/run/docker.sock busybox busybox sleep 9999
prints 1/1 docker service ls

step "streams and mounts survive a crash, a freeze, a typo and an upgrade of the manager"
mounted=unix:///proc/$(docker inspect -f '{{.State.Pid}}' "$(docker ps -qf name=web)")/root/run/docker.sock
docker exec plain busybox sh -c 'echo first; until [ -e /end ]; do busybox sleep 1; done
    echo last; exit 7' >/tmp/dump &
dump=$!
prints first cat /tmp/dump
for signal in KILL STOP; do
    kill -$signal "$(property swarmd MainPID)"
    docker ps | grep plain >/dev/null
    prints 1/1 docker -H "$mounted" service ls
done
manager=$(property swarmd MainPID)
echo 'backup-dri = "/x"' >>$config
dpkg -i /dist/*.deb
[ "$(property swarmd MainPID)" = "$manager" ]
fails systemctl restart swarmd
docker ps | grep plain >/dev/null
[ "$(property swarmd ActiveState)" = failed ]
sed -i '$d' $config
systemctl restart swarmd
manager=$(property swarmd MainPID)
dpkg -i /dist/*.deb
[ "$(property swarmd MainPID)" != "$manager" ]
prints 1/1 docker -H "$mounted" service ls
docker exec plain busybox touch /end
wait $dump || echo "exit $?" >>/tmp/dump
[ "$(xargs </tmp/dump)" = "first last exit 7" ]

step "unpairing is reversible, and neither step restarts the Engine"
swarmd-pair disable | grep web.1
prints false docker info -f '{{.Swarm.ControlAvailable}}'
swarmd-pair enable
prints web docker service ls
[ "$(property docker MainPID)" = "$engine" ]

step "the moved socket survives a restart of the Engine"
systemctl restart docker
prints web.1 docker ps

step "a stopped Engine stays stopped until a client needs it"
systemctl stop docker
systemctl restart swarmd
prints "it is stopped" journalctl -o cat "_SYSTEMD_INVOCATION_ID=$(property swarmd InvocationID)"
[ "$(property docker ActiveState)" = inactive ]
prints web.1 docker ps

step "the pair starts with the system"
systemctl stop {swarmd,docker}.{socket,service}
systemctl start sockets.target multi-user.target
prints web.1 docker ps

step "removal restores Docker and keeps the state"
dpkg --purge swarmd
systemctl restart docker
prints plain docker ps -a
[ -z "$(find /etc -name 'swarmd*')" ]

step "the tarball serves the same state"
tar -xzf /dist/*.tar.gz -C /usr/local --strip-components=1 --keep-directory-symlink --no-overwrite-dir
hash -r
swarm-db verify /var/lib/swarmd >/dev/null
swarmd-pair enable
prints web docker service ls

step "swarmd is self-contained and smaller than 50 MB"
[[ $(ldd /usr/local/bin/swarmd) != *rocksdb* ]]
(($(stat -c %s /usr/local/bin/swarmd) < 50000000))
echo ok
