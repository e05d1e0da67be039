version: "3.8"
services:
  db:
    image: postgres-test:1
    user: postgres
    command: [sh, -e, /server]
    environment:
      PGPASSWORD: '{{secret "db"}}'
    secrets: [db]
    configs: [server]
    healthcheck:
      # The Engine keeps this output with the container, where the role `view` must not see it.
      test: env && pg_isready -h /data
      interval: 2s
      start_period: 2m
    stop_grace_period: 0s
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.role==manager]}
  web:
    image: postgres-test:1
    command: [sh, -ec, "sh -e /client; exec sleep 100000"]
    environment:
      PGPASSWORD: '{{secret "db"}}'
      KEY: '{{secret "key"}}'
      PLACE: 'in {{.Node.Labels.rack}} at {{.Node.Addr}}'
    secrets: [db, key]
    configs: [client, templated]
    stop_grace_period: 0s
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.role==worker]}
      labels: {swarmmanager.release-command: sh -e /client}
      update_config: {monitor: 1ms, order: start-first}
      rollback_config: {monitor: 1ms, order: start-first}
secrets:
  db: {file: password}
  key: {file: key}
configs:
  server: {file: server}
  client: {file: client}
  templated: {file: templated, template_driver: golang}
