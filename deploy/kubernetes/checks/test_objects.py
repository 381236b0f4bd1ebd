"""What the rendered chart and the compose file must say, and what the chart must refuse. check.sh runs this."""

import json
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]
CHART = Path(__file__).parent.parent / "chart"
POLICY = "--api-versions=admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy"
EVERYTHING = "--set=csi.enabled=true,s3.enabled=true"


def helm(*options: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    command = ["helm", "template", "eggsfs", str(chart), "--namespace=eggsfs", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def render(*options: str, chart: Path = CHART) -> dict[str, Object]:
    """Returns the objects by KIND/NAME."""
    result = helm(*options, chart=chart)
    assert result.returncode == 0, result.stderr
    objects = filter(None, yaml.load_all(result.stdout, yaml.SafeLoader))
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in objects}


def pods(objects: dict[str, Object]) -> dict[str, Object]:
    return {name: item["spec"]["template"]["spec"] for name, item in objects.items() if "template" in item.get("spec", {})}


class Rendered(unittest.TestCase):
    objects = render(EVERYTHING, POLICY)
    pods = pods(objects)

    def test_kubernetes_restarts_no_host_and_no_mount_by_itself(self) -> None:
        for name in ["StatefulSet/eggsfs", "DaemonSet/eggsfs-mount", "DaemonSet/eggsfs-csi-mounter"]:
            self.assertEqual(self.objects[name]["spec"]["updateStrategy"], {"type": "OnDelete"}, name)

    def test_only_readiness_waits_until_the_next_host_may_stop(self) -> None:
        host = self.pods["StatefulSet/eggsfs"]["containers"][0]
        self.assertEqual([key for key, value in host.items() if "/readyz" in str(value)], ["readinessProbe"])

    def test_more_hosts_change_no_running_pod(self) -> None:
        more = pods(render(EVERYTHING, "--set=hosts.count=5"))
        self.assertEqual([name for name in more if more[name] != self.pods[name]], ["Job/eggsfs-guard"])

    def test_fewer_hosts_meet_a_guard_on_every_way(self) -> None:
        self.assertEqual(self.objects["Job/eggsfs-guard"]["metadata"]["annotations"]["helm.sh/hook"], "pre-upgrade,pre-rollback")
        rule = self.objects["ValidatingAdmissionPolicy/eggsfs.eggsfs"]["spec"]["matchConstraints"]["resourceRules"][0]
        self.assertEqual(rule["resources"], ["statefulsets", "statefulsets/scale"])
        self.assertEqual(self.objects["ValidatingAdmissionPolicyBinding/eggsfs.eggsfs"]["spec"]["validationActions"], ["Deny"])

    def test_pods_of_all_nodes_stay_and_have_no_cluster_secret(self) -> None:
        for name in ["DaemonSet/eggsfs-mount", "DaemonSet/eggsfs-csi-node", "DaemonSet/eggsfs-csi-mounter"]:
            pod = self.pods[name]
            self.assertEqual(pod["priorityClassName"], "system-node-critical", name)
            self.assertEqual(pod["tolerations"], [{"operator": "Exists"}], name)
            self.assertNotIn("eggsfs", [volume.get("secret", {}).get("secretName") for volume in pod["volumes"]], name)
            self.assertFalse(pod["automountServiceAccountToken"], name)

    def test_only_gke_gets_a_quota_for_critical_pods(self) -> None:
        self.assertNotIn("ResourceQuota/eggsfs-critical", self.objects)
        self.assertIn("ResourceQuota/eggsfs-critical", render("--api-versions=networking.gke.io/v1"))

    def test_probes_allow_for_a_busy_node(self) -> None:
        for container in [container for pod in self.pods.values() for container in pod["containers"]]:
            for probe in [key for key in container if key.endswith("Probe")]:
                self.assertGreater(container[probe].get("timeoutSeconds", 1), 1, (container["name"], probe))

    def test_gateways_stop_one_at_a_time_and_after_a_pause(self) -> None:
        self.assertEqual(self.objects["PodDisruptionBudget/eggsfs-s3"]["spec"]["maxUnavailable"], 1)
        self.assertIn("preStop", self.pods["Deployment/eggsfs-s3"]["containers"][0]["lifecycle"])

    def test_without_sidecars_every_image_is_ours_and_not_a_public_name(self) -> None:
        bare = pods(render(EVERYTHING, "--set=csi.sidecars.provisioner.enabled=false,csi.sidecars.resizer.enabled=false"))
        containers = [container for pod in bare.values() for container in pod["containers"] + pod.get("initContainers", [])]
        self.assertEqual({container["image"].split(":")[0] for container in containers}, {"localhost/eggsfs"})

    def test_targets_name_their_cluster(self) -> None:
        monitor = render("--set=monitoring.serviceMonitor.enabled=true")["ServiceMonitor/eggsfs"]
        for endpoint in monitor["spec"]["endpoints"]:
            self.assertIn({"targetLabel": "eggsfs_cluster", "replacement": "eggsfs/eggsfs"}, endpoint["relabelings"])

    def test_the_fields_that_cannot_change_are_those_of_the_first_chart(self) -> None:
        labels = {f"app.kubernetes.io/{key}": "eggsfs" for key in ["name", "instance"]}
        for name, part in [("StatefulSet/eggsfs", "host"), ("DaemonSet/eggsfs-mount", "mount"), ("Deployment/eggsfs-s3", "s3")]:
            self.assertEqual(self.objects[name]["spec"]["selector"], {"matchLabels": labels | {"app.kubernetes.io/component": part}})
        hosts = self.objects["StatefulSet/eggsfs"]["spec"]
        self.assertEqual((hosts["serviceName"], hosts["podManagementPolicy"]), ("eggsfs", "Parallel"))
        claims = [
            {"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}}
            for name, size in [("data", "10Gi"), ("disk-0", "20Gi"), ("disk-1", "20Gi"), ("disk-2", "20Gi")]
        ]
        self.assertEqual(hosts["volumeClaimTemplates"], claims)

    def test_reused_values_of_the_first_chart_lack_the_new_ones_and_are_guarded(self) -> None:
        objects = render(POLICY, "--set=csi=null,admissionPolicy=null,apiServer=null,hosts.drainedFrom=null")
        self.assertIn("ValidatingAdmissionPolicy/eggsfs.eggsfs", objects)

    def test_a_mount_stays_mounted_and_refuses_the_directories_of_another_release(self) -> None:
        mount = self.pods["DaemonSet/eggsfs-mount"]["containers"][0]
        self.assertIn("--keep-mounted", mount["args"])
        with tempfile.TemporaryDirectory() as node:
            script = re.sub(r"/(host|var/cache/eggsfs)/", node + "/", mount["command"][2]).replace("exec eggsctl", "echo")
            for release, expected in [("a/eggsfs", 0), ("b/eggsfs", 1), ("a/eggsfs", 0)]:
                result = subprocess.run(["sh", "-ec", script], env={"RELEASE": release}, capture_output=True, check=False)
                self.assertEqual(result.returncode, expected, release)

    def test_the_mount_of_compose_lets_nothing_be_written_below_it(self) -> None:
        mount = yaml.safe_load((CHART / "../../container/compose.yaml").read_text())["services"]["mount"]
        self.assertIn("--keep-mounted", mount["command"][2])
        self.assertIn("LINUX_IMMUTABLE", mount["cap_add"])
        self.assertIn(":-localhost/eggsfs:", mount["image"])


class Live(unittest.TestCase):
    """`helm template` looks nothing up, so a copy of the chart takes the cluster's objects from the value `live`."""

    def setUp(self) -> None:
        self.chart = Path(self.enterContext(tempfile.TemporaryDirectory())) / "chart"
        shutil.copytree(CHART, self.chart)
        lookup = re.compile(r'\(lookup "\S+" ("\w+") \S+ ((?:\([^()]*\)|[^()])*)\)')
        for template in self.chart.glob("templates/*.yaml"):
            template.write_text(lookup.sub(r"(dig \1 \2 dict $.Values.live)", template.read_text()))

    def expect(self, refusal: str | None, live: Object, *options: str) -> None:
        result = helm(f"--set-json=live={json.dumps(live)}", *options, chart=self.chart)
        self.assertEqual(result.returncode != 0, refusal is not None, result.stderr)
        self.assertIn(refusal or "", result.stderr)

    def test_a_new_install_keeps_all_hosts_and_disks_that_have_claims(self) -> None:
        live: Object = {"PersistentVolumeClaim": {"data-eggsfs-3": {"spec": {}}}}
        self.expect("hosts.count must include", live)
        self.expect(None, live, "--set=hosts.count=4")
        self.expect("hosts.disks must include", {"PersistentVolumeClaim": {"disk-3-eggsfs-0": {"spec": {}}}})

    def test_another_size_is_refused_with_the_steps(self) -> None:
        live = {"StatefulSet": {"eggsfs": render()["StatefulSet/eggsfs"]}}
        self.expect(None, live)
        self.expect("--cascade=orphan", live, "--set=hosts.data.size=20Gi")

    def test_a_bucket_stays_until_it_is_drained(self) -> None:
        live = {"StatefulSet": {"eggsfs": render("--set=cloud.bucket=s3://old")["StatefulSet/eggsfs"]}}
        self.expect("cloud.drainedBucket=s3://old", live)
        self.expect("cloud.drainedBucket=s3://old", live, "--set=cloud.bucket=s3://new")
        for kept in ["cloud.bucket=s3://old", "cloud.drainedBucket=s3://old", "hosts.extraArgs={--disk=s3://old:CLOUD}"]:
            self.expect(None, live, f"--set={kept}")

    def test_without_the_policy_fewer_hosts_need_a_confirmation(self) -> None:
        live = {"StatefulSet": {"eggsfs": {"spec": {"replicas": 5}}}}
        self.expect("hosts.drainedFrom=3", live)
        self.expect(None, live, "--set=hosts.drainedFrom=3")
        self.expect(None, live, POLICY)

    def test_the_driver_stays_while_it_has_volumes(self) -> None:
        live = {"DaemonSet": {"eggsfs-csi-mounter": Rendered.objects["DaemonSet/eggsfs-csi-mounter"]}}
        volume = {"metadata": {"name": "kept"}, "spec": {"csi": {"driver": "csi.eggsfs"}}}
        used = live | {"PersistentVolume": {"": {"items": [volume]}}}
        self.expect(None, live)
        self.expect("while the volume kept exists", used)
        self.expect("while the volume kept exists", used, "--set=csi.enabled=true,csi.driverName=other")
        self.expect(None, used, "--set=csi.enabled=true")
