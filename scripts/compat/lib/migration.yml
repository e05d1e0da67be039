# The workload of the migration tests.
version: "3.8"
services:
  web:
    image: busybox
    command: httpd -f -h /run/secrets
    secrets: [password]
    ports: ["80"]
    stop_signal: KILL
    deploy:
      mode: global
      placement:
        constraints: [node.role == manager]
  # Requests the secret from every web task that it has ever resolved, and once by name.
  probe:
    image: busybox
    command:
      - sh
      - -c
      - |
        cd /tmp
        get() { [ "$$(timeout 20 wget -qO- "http://$$1/password")" = hunter2 ]; }
        while sleep 0.5; do
          if [ -e armed ]; then
            for target in tasks.web $$(sort -u ok); do
              get $$target || echo "$$(date) $$target" >>failed
            done
          else
            for ip in $$(nslookup -type=a tasks.web. | grep -o '10\.[0-9.]*'); do
              get $$ip && echo $$ip >>ok
            done
          fi
        done
    stop_signal: KILL
    deploy:
      mode: global
  scaled:
    image: busybox
    command: sleep 1d
    secrets: [password]
    stop_signal: KILL
secrets:
  password:
    external: true
