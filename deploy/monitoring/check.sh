#!/usr/bin/env bash
# Checks the scrape example, the alert rules and the expressions of the dashboard. Needs promtool and python3.
# tests/system/tests/root/monitoring.rs checks that the metrics in them are exported.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

promtool check config prometheus.yml
promtool check rules ../alerts.yml
promtool test rules alerts-test.yml

sed -n 's/^ *- alert: //p' ../alerts.yml | while read -r alert; do
    grep -q -- "- alertname: $alert\$" alerts-test.yml || {
        echo "check.sh: no test in alerts-test.yml makes $alert fire" >&2
        exit 1
    }
done

if grep -P '\b(max|min|sum|avg|count)\b(?! by \(eggsfs_cluster\b) ?(\(|by)' ../alerts.yml; then
    echo "check.sh: these rules mix clusters: aggregate by eggsfs_cluster" >&2
    exit 1
fi

# promtool parses expressions only in rules, so each expression of the dashboard becomes a recording rule.
rules=$(mktemp --suffix=-dashboard.json)
trap 'rm -f "$rules"' EXIT
python3 - >"$rules" <<'END'
import json
import re

with open("grafana.json") as file:
    panels = json.load(file)["panels"]
rules = [
    {"record": f"panel_{panel['id']}_{target['refId']}", "expr": target["expr"].replace("$__rate_interval", "1m")}
    for panel in panels
    for target in panel.get("targets", [])
]
assert rules, "the dashboard has no expressions"
for rule in rules:
    mixes = re.search(r'\b(eggs|process)_\w+\b(?!\{eggsfs_cluster="\$cluster")', rule["expr"])
    assert not mixes, f"the dashboard mixes clusters in {rule['expr']}"
print(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
END
promtool check rules "$rules"
