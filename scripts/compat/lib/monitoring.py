"""Watches three managers with Prometheus and Chromium. Run by scripts/compat/monitoring."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

from playwright.sync_api import expect, sync_playwright

WORK = Path(sys.argv[1])
RULES = Path("packaging/monitoring/alerts.yml").resolve()
DASHBOARD = RULES.with_name("dashboard.json")
TIMEOUT_S = 180
MANAGERS = (1, 2, 3)
processes = {}


def spawn(name, command):
    with open(WORK / f"{name}.log", "a") as log:
        processes[name] = subprocess.Popen(command.split(), stdout=log, stderr=log, cwd=WORK)


def kill(name):
    processes[name].kill()
    processes[name].wait()


def ctl(command):
    args = ["swarmctl", "--socket", WORK / "1.sock", *command.split()]
    result = subprocess.run(args, capture_output=True, text=True, timeout=TIMEOUT_S)
    if result.returncode:
        raise OSError(f"swarmctl {command}: {result.stdout}{result.stderr}")
    return result.stdout


def wait_for(what, probe):
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if last := probe():
                return last
        except OSError as error:
            last = error
        time.sleep(0.5)
    sys.exit(f"timed out waiting for {what}: {last}")


def query(expression):
    """Waits until a PromQL expression has a result, and returns it."""
    url = "http://127.0.0.1:9090/api/v1/query?" + urlencode({"query": expression})
    return wait_for(expression, lambda: json.load(urlopen(url))["data"]["result"])


def wait_alerts(*names):
    for name in names:
        query(f'ALERTS{{alertname="Swarm{name}",alertstate="firing"}}')


def start_manager(n, flags=""):
    spawn(
        f"manager-{n}",
        f"swarmd -d {n} --hostname manager-{n} --executor sim --listen-control-api {n}.sock"
        f" --listen-remote-api 192.0.2.{n}:2377 --listen-metrics 127.0.0.{n}:9323"
        f" --listen-ui 127.0.0.{n}:9324 --backup-dir backups-{n} --backup-interval 6h {flags}",
    )


def start_workers(name, count):
    spawn(f"workers-{count}", f"swarm-bench agents {count} --socket 1.sock --name {name}-")


def start_cluster():
    subprocess.run("ip link set lo up && ip addr add 192.0.2.1/24 dev lo", shell=True, check=True)
    start_manager(1)
    token = json.loads(wait_for("a leader", lambda: ctl("cluster tokens --format json")))["manager"]
    for n in MANAGERS[1:]:
        start_manager(n, f"--join-addr 192.0.2.1 --join-token {token}")
    targets = [{"targets": [f"127.0.0.{n}:9323" for n in MANAGERS]}]
    config = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "swarmd", "static_configs": targets}],
    }
    (WORK / "prometheus.yml").write_text(json.dumps(config))
    spawn("prometheus", "prometheus --config.file prometheus.yml --storage.tsdb.path tsdb")
    query("count(swarm_raft_quorum_margin == 1) == 3")
    for n in MANAGERS:
        backup = ["swarmctl", "--socket", WORK / f"{n}.sock", "backup", "create"]
        wait_for("a backup", lambda: subprocess.run(backup, capture_output=True).returncode == 0)
    start_workers("worker", 15)
    query('swarm_manager_nodes{state="ready"} == 18')


def check_workload(page):
    page.goto("http://127.0.0.2:9324")
    create = "service create -d --name"
    shop, blog = (f"--label com.docker.stack.namespace={name}" for name in ("shop", "blog"))
    rollout = "--update-parallelism 6 --update-order start-first"
    ctl(f"{create} shop_web {shop} --replicas 72 {rollout} web:1")
    ctl(f"{create} blog_api {blog} --replicas 80 api:1")
    expect(page.locator("#nodes .running")).to_have_count(152)
    expect(page.locator("#health")).to_have_text("healthy")
    # The trend alerts depend on the machine's disk.
    query('absent(ALERTS{subject!=""})')

    ctl(f"{create} shop_search {shop} --replicas 2 --reserve-memory 100t search:1")
    ctl(f"{create} shop_mailer {shop} -e PASSWORD=hunter2 -p 2525:25 mailer:1")
    crashes = "--container-label-add sim.run=1s --container-label-add sim.exit=3"
    ctl(f"service update -d --image mailer:2 {crashes} shop_mailer")
    ctl("service update -d --image web:2 --container-label-add sim.start=8s shop_web")
    schedule = "--mode replicated-job --label swarmmanager.schedule=@daily"
    ctl(f"{create} blog_dump {blog} {schedule} dump:1")
    expect(page.locator("#services")).to_contain_text("updating")
    expect(page.locator("#services tr", has_text="shop_search").locator(".critical")).to_have_text("down")
    expect(page.locator("#health .critical")).to_contain_text("down")
    expect(page.locator("#services")).to_contain_text("with less than")
    expect(page.locator("#findings")).to_contain_text("swarmctl service logs shop_mailer")
    expect(page.locator("#findings")).to_contain_text("swarmctl service explain shop_search")

    # On a phone, a long status leaves the name on one line.
    page.set_viewport_size({"width": 390, "height": 720})
    assert page.evaluate("""() => [...document.querySelectorAll('#services a')]
        .find((link) => link.textContent === 'shop_search')?.getClientRects().length === 1""")
    page.set_viewport_size({"width": 1280, "height": 720})


def check_service_detail(page):
    """Follows a stack to the error of a failing task."""
    services, tasks = page.locator("#services"), page.locator("#tasks")
    # A healthy stack lists its services only once it is selected.
    expect(services).not_to_contain_text("blog_api")
    services.get_by_role("link", name="blog", exact=True).click()
    expect(services).to_contain_text("blog_api")
    expect(services).to_contain_text("has not run yet · next run")

    services.get_by_role("link", name="shop", exact=True).click()
    services.get_by_role("link", name="shop_search").click()
    expect(tasks).to_contain_text("no suitable node: ")
    services.get_by_role("link", name="shop_mailer").click()
    expect(tasks.locator("tr", has=page.locator(".critical")).first).to_contain_text("exit (3)")
    expect(page.locator("#summary")).to_contain_text("mailer:2")
    expect(page.locator("#summary")).to_contain_text("2525 → 25/tcp")
    expect(page.locator("#changes tr")).to_have_count(2)
    expect(page.locator("#changes tr").first).to_contain_text("root@manager-1")
    expect(page.locator("#changes tr").first).to_contain_text("image mailer:2")
    document = urlopen(f"http://127.0.0.2:9324/services/{page.url.split('id=')[1]}").read()
    assert b"mailer:2" in document and b"hunter2" not in document, document
    if path := os.environ.get("SCREENSHOT"):
        # The browser does not draw nodes that are far outside the viewport.
        page.set_viewport_size({"width": 1280, "height": page.evaluate("document.body.scrollHeight")})
        expect(page.locator("#nodes .running").last).to_be_visible()
        page.mouse.move(0, 0)
        page.screenshot(path=path, full_page=True)
    wait_alerts("TasksPending", "CrashLoop")


def check_queries(_page):
    text = RULES.read_text() + DASHBOARD.read_text()
    for name in set(re.findall(r"\b(?:swarm|grpc)_\w+_\w+", text)):
        query(name)
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel["targets"]:
            query(target["expr"].replace("$job", "swarmd").replace("$__rate_interval", "5m"))
    ctl("service rm shop_search shop_mailer shop_web")
    query('absent(ALERTS{subject=~"shop_.*"})')


def check_hostile_name(page):
    """Markup is shown as text in the name of a stack, and not at all in that of a node."""
    name = "<img/src=x/onerror=alert(1)>"
    ctl(f"service create -d --name odd --label com.docker.stack.namespace={name} --replicas 0 odd:1")
    expect(page.locator("#services")).to_contain_text(name)
    ready = page.locator(".node.ready")
    count = ready.count()
    start_workers(name, 1)
    expect(ready).to_have_count(count + 1)
    kill("workers-1")
    wait_alerts("NodeDown")
    expect(page.locator(".node.down")).to_be_attached()
    expect(page.locator("#nodes")).not_to_contain_text(name)
    assert page.locator("img").count() == 0


def check_failover(page):
    leader_row = page.locator("#managers tr", has=page.locator(".leader"))
    old = int(re.search(r"manager-(\d)", leader_row.inner_text())[1])
    survivor, third = (n for n in MANAGERS if n != old)
    page.goto(f"http://127.0.0.{survivor}:9324")
    expect(leader_row).to_be_visible()
    elections = f'swarm_raft_leader_changes_total{{instance="127.0.0.{survivor}:9323"}}'
    before = query(elections)[0]["value"][1]

    kill(f"manager-{old}")
    expect(leader_row).to_contain_text(re.compile(f"manager-[{survivor}{third}]"))
    expect(page.locator("#managers tr", has_text=f"manager-{old}")).to_contain_text("unreachable")
    query(f"{elections} > {before}")
    expect(page.locator("#stale")).to_be_hidden()
    kill(f"manager-{third}")
    expect(page.locator("#stale")).to_be_visible()
    expect(page.locator("#findings")).to_contain_text("1 of 3 reachable")
    wait_alerts("QuorumLost", "ManagerUnreachable", "ManagerDown")
    kill(f"manager-{survivor}")
    expect(page.locator("#health")).to_contain_text("not responding")

    for n in MANAGERS:
        start_manager(n)
    expect(page.locator("#managers .follower")).to_have_count(2)
    expect(leader_row).to_be_visible()
    query('absent(ALERTS{alertname=~"SwarmQuorumLost|SwarmManager.*"})')


def check_thousand_nodes(page):
    # A new single manager, because three debug builds take minutes to admit that many nodes.
    for name in processes:
        kill(name)
    shutil.rmtree(WORK / "1")
    start_manager(1)
    wait_for("a write", lambda: ctl("cluster update --dispatcher-heartbeat 60s") is not None)
    start_workers("many", 1000)
    page.goto("http://127.0.0.1:9324")
    page.fill("#filter", "many")
    for count in range(100, 1001, 100):
        expect(page.locator(".node.ready").nth(count - 1)).to_be_attached()
    ctl("service create -d --name api --replicas 3000 api:1")
    expect(page.locator("#services")).to_contain_text("3000 / 3000")

    # CPU time rather than elapsed time, which depends on the machine's load.
    devtools = page.context.new_cdp_session(page)
    devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
    page.fill("#filter", "many-999")
    expect(page.locator(".node")).to_have_count(1)
    page.fill("#filter", "many")
    expect(page.locator(".node")).to_have_count(1000)
    page.locator(".node").last.scroll_into_view_if_needed()
    metrics = devtools.send("Performance.getMetrics")["metrics"]
    busy = next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")
    print(f"filtering and redrawing 1,000 nodes took {busy:.2f} s of CPU time")
    assert busy < 2


def main():
    start_cluster()
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 720}, device_scale_factor=1.5)
        page.set_default_timeout(TIMEOUT_S * 1000)
        errors = []
        page.on("pageerror", lambda error: errors.append(error))
        checks = check_workload, check_service_detail, check_queries, check_hostile_name
        for check in (*checks, check_failover, check_thousand_nodes):
            print("==", check.__name__)
            check(page)
            assert not errors, errors


main()
