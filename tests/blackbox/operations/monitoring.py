#!/usr/bin/env python3
"""Checks a node's metrics and the bundled alerts and dashboard with Debian's Prometheus.

    tests/blackbox/operations/monitoring.py GRIDKV      # the binary; first run `apt-get install prometheus redis-tools`

Starts a node and a Prometheus that scrapes it, generates some load, and runs each query of engine/dist/grafana.json.
"""
import json
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

DIST = pathlib.Path(__file__).resolve().parents[2] / "engine" / "dist"
CLIENTS, ADMIN, PROMETHEUS = 7491, 7492, 7493
# Prefixes of the metrics that a standalone node does not have.
OF_CLUSTERS = ["gridkv_cluster_"]


def ask(query):
    target = f"http://127.0.0.1:{PROMETHEUS}/api/v1/query?query={urllib.parse.quote(query)}"
    return json.load(urllib.request.urlopen(target, timeout=5))["data"]["result"]


def wait(what, is_so):
    end = time.monotonic() + 60
    while time.monotonic() < end:
        try:
            if is_so():
                return
        except OSError:
            pass
        time.sleep(0.5)
    sys.exit(f"not in a minute: {what}")


def main(program):
    subprocess.run(["promtool", "check", "rules", DIST / "alerts.yaml"], check=True)
    subprocess.run(["promtool", "test", "rules", "alerts.test.yaml"], check=True, cwd=DIST)
    metrics = None
    with tempfile.TemporaryDirectory() as place:
        node = subprocess.Popen([program, "--listen", f"127.0.0.1:{CLIENTS}", "--admin", f"127.0.0.1:{ADMIN}",
                                 "--data", f"{place}/data"], stderr=subprocess.DEVNULL)
        config = pathlib.Path(place, "prometheus.yaml")
        config.write_text(f"""
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: ['{DIST / "alerts.yaml"}']
scrape_configs: [{{job_name: gridkv, static_configs: [{{targets: ['127.0.0.1:{ADMIN}']}}]}}]
""")
        scraper = subprocess.Popen(["prometheus", f"--config.file={config}", f"--storage.tsdb.path={place}/tsdb",
                                    f"--web.listen-address=127.0.0.1:{PROMETHEUS}"], stderr=subprocess.DEVNULL)
        try:
            wait("the node is scraped", lambda: ask("up == 1"))
            metrics = urllib.request.urlopen(f"http://127.0.0.1:{ADMIN}/metrics").read()
            load = subprocess.Popen(["redis-benchmark", "-p", str(CLIENTS), "-t", "set,get", "-n", "100000", "-q"],
                                    stdout=subprocess.DEVNULL)
            wait("requests are counted", lambda: ask('rate(gridkv_request_seconds_count{family="read"}[30s]) > 0'))
            load.wait()
            failed = 0
            for panel in json.loads((DIST / "grafana.json").read_text())["panels"]:
                for target in panel["targets"]:
                    found = ask(target["expr"])
                    is_clusters = any(name in target["expr"] for name in OF_CLUSTERS)
                    failed += not found and not is_clusters
                    value = found[0]["value"][1] if found else "nothing"
                    print(f"{panel['title']}: {value}")
            checked = subprocess.run(["promtool", "check", "metrics"], input=metrics, capture_output=True)
            print((checked.stdout + checked.stderr).decode().strip() or "promtool finds nothing wrong with the metrics")
            sys.exit(f"{failed} queries find nothing" if failed else 0)
        finally:
            node.terminate()
            scraper.terminate()
            node.wait()
            scraper.wait()


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) == 2 else sys.exit(__doc__))
