# A web server on a worker, published on port 8080 of the manager by a TCP proxy.
version: "3.8"
services:
  proxy:
    image: busybox
    command: [nc, -ll, -p, "80", -e, /bin/nc, tasks.web, "80"]
    ports:
      - {target: 80, published: 8080, mode: host}
    stop_grace_period: 1s
    deploy:
      placement:
        constraints: [node.role == manager]
  web:
    image: busybox
    command: [sh, -c, "echo Hello from $$NODE >/tmp/index.html; exec httpd -f -v -h /tmp"]
    environment:
      NODE: "{{.Node.Hostname}}"
    stop_grace_period: 1s
    deploy:
      placement:
        constraints: [node.role == worker]
