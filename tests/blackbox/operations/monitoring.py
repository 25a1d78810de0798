"""Checks a node's metrics and the bundled alerts and dashboard with Prometheus.

Starts a node and a Prometheus that scrapes it, generates some load, and runs each query of engine/dist/grafana.json.
"""

import json
import subprocess
import sys
import urllib.parse

from harness import CORES, LOCAL, PORTS, REPOSITORY, Cluster, expect, expect_none, http_get, until

DIST, PORT = REPOSITORY / "engine/dist", next(PORTS)
CLUSTER_PREFIX = "gridkv_cluster_"  # A standalone node does not have these metrics.


def query(expression):
    status, body = http_get(LOCAL, PORT, f"/api/v1/query?query={urllib.parse.quote(expression)}")
    return json.loads(body)["data"]["result"] if status == 200 else None


subprocess.run(["promtool", "check", "rules", DIST / "alerts.yaml"], check=True)
subprocess.run(["promtool", "test", "rules", "alerts.test.yaml"], check=True, cwd=DIST)
with Cluster(sys.argv[1], storage="file") as cluster:
    (node,) = cluster.start(cores=CORES)
    (cluster.directory / "prometheus.yml").write_text(f"""
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: ['{DIST / "alerts.yaml"}']
scrape_configs: [{{job_name: gridkv, static_configs: [{{targets: ['{node.host}:{node.port + 1}']}}]}}]
""")
    prometheus = cluster.spawn("prometheus", "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb",
                               f"--web.listen-address={LOCAL}:{PORT}")
    until(lambda: prometheus.expect_running() or query("up == 1"), "the node to be scraped")
    metrics = node.http("/metrics")[1]
    cluster.spawn("load", "redis-benchmark", "-p", node.port, "-t", "set,get", "-n", 100_000, "-q").expect_success(600)
    until(lambda: query('rate(gridkv_request_seconds_count{family="read"}[30s]) > 0'), "the requests to be counted")
    empty = []
    for panel in json.loads((DIST / "grafana.json").read_text())["panels"]:
        for expression in (target["expr"] for target in panel["targets"]):
            found = query(expression)
            print(f"{panel['title']}: {found[0]['value'][1] if found else 'nothing'}")
            empty += [expression] * (found is None or not found and CLUSTER_PREFIX not in expression)
    # Status 3 stands for remarks on the style of names, and 1 for a page that cannot be parsed.
    status = subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True).returncode
    expect(status in (0, 3), f"promtool rejects the metrics with status {status}")
    expect_none(empty, "queries are invalid or find nothing")
