# The workload of scripts/compat/lost-server.
version: "3.8"
# Like the official image, initializes an empty volume.
x-database: &database
  image: postgres
  user: postgres
  command:
    - sh
    - -ec
    - |
      [ -e /data/pg ] || initdb --no-sync --auth trust /data/pg
      exec postgres -D /data/pg -k /data
  stop_signal: INT
x-idle: &idle
  image: busybox
  command: sleep 1d
  stop_signal: KILL
services:
  orders:
    <<: *database
    volumes: ["orders:/data"]
  users:
    <<: *database
    volumes: ["users:/data"]
    deploy:
      placement: {constraints: [node.labels.disk==ssd]}
  cache:
    <<: *database
    volumes: ["cache:/data"]
    deploy:
      labels: {swarmmanager.volume-affinity: prefer}
  pinned:
    <<: *idle
    deploy:
      placement: {constraints: [node.id==$NODE_ID]}
  web:
    <<: *idle
    secrets: [password]
secrets:
  password:
    external: true
volumes:
  orders:
  users:
  cache:
