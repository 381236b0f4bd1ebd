"""Runs the scripts of the guard and the supervisor against a mock of the Kubernetes API and a mock of eggsctl. check.sh runs this."""

import base64
import json
import os
import subprocess
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

FILES = Path(__file__).parent.parent / "chart/files"
# `host may-stop HOST` and `host may-remove HOST…` exit with the code in the variable of that name.
EGGSCTL = """#!/bin/sh
case "$*" in
*--help) exit "${HELP:-0}" ;;
"host may-stop"*) echo "$3: ${WHY:-}" >&2; exit "${MAY_STOP:-0}" ;;
"host may-remove eggsfs-3 eggsfs-4") exit "${MAY_REMOVE:-0}" ;;
"stat /") grep -q good "$EGGS_LOGIN_FILE" || { echo "${STAT:-does not accept the login}" >&2; exit 1; } ;;
"user add"*) echo good ;;
*) exit 1 ;;
esac
"""


class Api(BaseHTTPRequestHandler):
    """Serves `objects` by the last two parts of their paths, and records all changes that it accepts."""

    objects: dict[str, Any]
    changes: list[tuple[str, str, Any]]
    has_budget: bool

    def answer(self) -> None:
        name = self.path.split("?")[0].split("/namespaces/files/")[1]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Authorization"] != "Bearer token":
            status = 401
        elif self.command == "GET":
            status = 200 if name in self.objects else 404
        elif name.endswith("/eviction") and not self.has_budget:
            status = 429
        else:
            status = 200
            self.changes.append((self.command, name, json.loads(body)))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(self.objects.get(name), indent=2).encode())

    do_GET = do_POST = do_PATCH = do_DELETE = answer

    def log_message(self, *_: Any) -> None:
        pass


def pod(revision: str, state: str = "running") -> dict[str, Any]:
    return {
        "metadata": {"resourceVersion": "9", "labels": {"controller-revision-hash": revision}},
        "status": {"containerStatuses": [{"state": {state: {"since": 0}}}]},
    }


class Scripts(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in {"token": "token", "ca.crt": "", "secret": "secret", "eggsctl": EGGSCTL}.items():
            (self.folder / name).write_text(text)
        (self.folder / "eggsctl").chmod(0o755)
        self.server = self.enterContext(HTTPServer(("127.0.0.1", 0), Api))
        thread = threading.Thread(target=self.server.serve_forever, args=[0.01])
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(self.server.shutdown)
        Api.has_budget = True
        status = {"observedGeneration": 7, "replicas": 1, "updateRevision": "new"}
        Api.objects = {"statefulsets/eggsfs": {"metadata": {"generation": 7}, "spec": {"replicas": 5}, "status": status}}
        Api.objects |= {f"pods/eggsfs-{number}": pod("new") for number in range(5)}

    def run_script(self, name: str, **variables: str) -> list[str]:
        """Returns the changes that the script has made, as METHOD PATH."""
        Api.changes = []
        variables |= {key: str(self.folder) for key in ["ACCOUNT_DIR", "SECRET_DIR", "TMPDIR"]}
        variables |= {"PATH": f"{self.folder}:{os.environ['PATH']}", "API_SERVER": f"http://127.0.0.1:{self.server.server_port}"}
        variables |= {"NAME": "eggsfs", "NAMESPACE": "files", "ROUNDS": "1", "PAUSE_SECONDS": "0"}
        script = (FILES / "api.sh").read_text() + (FILES / f"{name}.sh").read_text()
        self.result = subprocess.run(["bash", "-c", script], env=variables, capture_output=True, text=True, timeout=120, check=False)
        return [f"{method} {path}" for method, path, _ in Api.changes]

    def test_the_guard_permits_fewer_hosts_only_if_they_are_drained(self) -> None:
        for code in ["1", "3"]:
            self.assertEqual(self.run_script("guard", COUNT="3", MAY_REMOVE=code), [])
            self.assertEqual(self.result.returncode, 1)
            self.assertIn("eggsctl host drain eggsfs-4 --disks", self.result.stderr)
        for count, permit in [("3", "7:3"), ("5", None), ("6", None)]:
            self.run_script("guard", COUNT=count)
            self.assertEqual(self.result.returncode, 0, self.result.stderr)
            patch = Api.changes[0][2]
            self.assertEqual(patch["metadata"]["annotations"], {"eggsfs/may-shrink": permit})
            self.assertEqual(patch["spec"], {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}})

    def test_the_guard_keeps_a_bucket(self) -> None:
        host = {"args": ["--disk=/disk", "--disk=s3://b/p:CLOUD"]}
        Api.objects["statefulsets/eggsfs"]["spec"]["template"] = {"spec": {"containers": [host]}}
        for buckets, code in [(":CLOUD :CLOUD", 1), (":CLOUD s3://b/p:CLOUD", 0)]:
            self.run_script("guard", COUNT="5", BUCKETS=buckets)
            self.assertEqual(self.result.returncode, code, self.result.stderr)

    def test_the_guard_passes_without_a_statefulset_but_not_without_an_answer(self) -> None:
        Api.objects = {}
        self.run_script("guard", COUNT="3")
        self.assertEqual(self.result.returncode, 0)
        (self.folder / "token").write_text("wrong")
        self.run_script("guard", COUNT="3")
        self.assertEqual(self.result.returncode, 1)

    def test_one_outdated_host_is_evicted_and_only_when_it_may_stop(self) -> None:
        self.assertEqual(self.run_script("supervisor"), [])
        Api.objects |= {"pods/eggsfs-1": pod("old"), "pods/eggsfs-2": pod("old")}
        for code, why in [("0", ""), ("2", "no such host")]:
            self.assertEqual(self.run_script("supervisor", MAY_STOP=code, WHY=why), ["POST pods/eggsfs-2/eviction"])
        for code in ["1", "2", "3"]:
            self.assertEqual(self.run_script("supervisor", MAY_STOP=code), [])
        self.assertEqual(self.run_script("supervisor", HELP="2"), [])
        Api.has_budget = False
        self.assertEqual(self.run_script("supervisor"), [])
        self.assertIn("must wait", self.result.stdout)

    def test_no_host_stops_while_the_revision_is_stale_or_a_pod_is_missing(self) -> None:
        Api.objects["pods/eggsfs-2"] = pod("old")
        Api.objects["statefulsets/eggsfs"]["metadata"]["generation"] = 8
        self.assertEqual(self.run_script("supervisor"), [])
        Api.objects["statefulsets/eggsfs"]["metadata"]["generation"] = 7
        del Api.objects["pods/eggsfs-0"]
        self.assertEqual(self.run_script("supervisor"), [])

    def test_an_outdated_host_that_does_not_run_goes_first_so_that_a_rollback_works(self) -> None:
        Api.objects |= {"pods/eggsfs-0": pod("broken", "waiting"), "pods/eggsfs-2": pod("old")}
        self.assertEqual(self.run_script("supervisor", MAY_STOP="3"), ["DELETE pods/eggsfs-0"])
        self.assertEqual(Api.changes[0][2], {"preconditions": {"resourceVersion": "9"}})

    def test_the_login_is_made_again_only_if_it_is_missing_or_refused(self) -> None:
        good = base64.b64encode(b"good\n").decode()
        for login, said, is_made in [(None, "", True), ("b2xk", "", True), ("b2xk", "no cluster answers", False), (good, "", False)]:
            Api.objects["secrets/mount"] = {"data": {"login": login}} if login else {"kind": "Secret"}
            self.run_script("supervisor", LOGIN_SECRET="mount", STAT=said)
            self.assertEqual(Api.changes, [("PATCH", "secrets/mount", {"data": {"login": good}})] * is_made)

    def test_an_emptied_secret_gets_its_spare_login_unless_that_is_refused(self) -> None:
        Api.objects["secrets/mount"] = {"kind": "Secret"}
        for spare, expected in [(b"good, and in use\n", b"good, and in use\n"), (b"revoked\n", b"good\n")]:
            Api.objects["secrets/mount-spare"] = {"data": {"login": base64.b64encode(spare).decode()}}
            self.run_script("supervisor", LOGIN_SECRET="mount")
            self.assertEqual(Api.changes, [("PATCH", "secrets/mount", {"data": {"login": base64.b64encode(expected).decode()}})])
