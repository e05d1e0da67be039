# The workload of scripts/compat/month.
version: "3.8"
services:
  # Like the official image, initializes an empty volume.
  db:
    image: postgres
    user: postgres
    command:
      - sh
      - -ec
      - |
        if [ ! -e /data/pg ]; then
          initdb --no-sync --auth trust /data/pg
          echo 'host all all all trust' >>/data/pg/pg_hba.conf
        fi
        exec postgres -D /data/pg -k /data -h 0.0.0.0
    volumes: ["data:/data"]
    ports: [{mode: host, target: 5432, published: 5432}]
    stop_signal: INT
  proxy:
    image: busybox
    command: nc -ll -p 80 -e nc tasks.web 80
    volumes: ["certificates:/certificates"]
    ports: [{mode: host, target: 80, published: 80}]
    stop_signal: KILL
    deploy:
      labels: {swarmmanager.volume-affinity: prefer}
  web:
    image: busybox
    command: httpd -f -h /run/secrets
    secrets: [index.html]
    stop_signal: KILL
    deploy:
      replicas: 2
secrets:
  index.html:
    external: true
volumes:
  data:
  certificates:
