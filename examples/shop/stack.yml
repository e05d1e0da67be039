# A web server with a config and a migration, a database with a secret and a volume, and a nightly job.
version: "3.8"
services:
  web:
    image: busybox
    command: [httpd, -f, -h, /www]
    configs:
      - {source: page, target: /www/index.html}
    healthcheck:
      test: [CMD, grep, -q, Welcome, /www/index.html]
      interval: 1s
      retries: 1
    stop_grace_period: 1s
    deploy:
      labels:
        swarmmanager.after: db
        # A real application would run something like "./manage.py migrate".
        swarmmanager.release-command: echo schema migrated
      update_config:
        failure_action: rollback
        monitor: 2s
  db:
    image: busybox
    command: [sh, -c, "date >>/data/starts; exec sleep 1000000"]
    secrets: [password]
    volumes:
      - data:/data
    stop_grace_period: 1s
  report:
    image: busybox
    command: [sh, -c, "echo report written"]
    deploy:
      mode: replicated-job
      labels:
        swarmmanager.schedule: "CRON_TZ=Europe/Berlin 0 3 * * *"
      restart_policy:
        condition: on-failure
        max_attempts: 2
configs:
  page:
    file: index.html
secrets:
  password:
    file: password.txt
volumes:
  data:
