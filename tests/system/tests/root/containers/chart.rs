//! Tests of `deploy/kubernetes/chart`.

use eggs_tests::{Process, checkout};
use serde_json::{Value, json};

use super::node::{Access, Container, Node, image_user, own, stop, until_ready};
use super::{items, output, store_over_s3, text};

/// The mountpoint documented in `docs/operate/kubernetes.md`.
const MOUNTPOINT: &str = "/mnt/eggsfs/files";
/// Network host indexes for the mount's pod, for the gateway's pod, and for a spare host that initially has
/// no pod.
const MOUNT: usize = 3;
const GATEWAY: usize = 4;
const SPARE: usize = 5;

/// Script that prints YAML documents as one JSON list, with the data of Secrets decoded. It omits the
/// supervisor, which needs the Kubernetes API, and the empty Secret that the supervisor fills.
/// `deploy/kubernetes/checks` tests those two.
const TO_JSON: &str = "
import base64, json, sys, yaml
objects = [item for item in yaml.safe_load_all(sys.stdin) if item]
objects = [item for item in objects if not item['metadata']['name'].endswith('-supervisor')]
objects = [item for item in objects if item['kind'] != 'Secret' or 'data' in item]
for item in objects:
    if item['kind'] == 'Secret':
        item['data'] = {key: base64.b64decode(value).decode() for key, value in item['data'].items()}
json.dump(objects, sys.stdout)
";

/// The objects of a release.
struct Release(Vec<Value>);

/// A pod whose init containers have run. Each container comes with its description.
struct Pod(Vec<(Container, Value)>);

impl Release {
    fn render(values: &str) -> Release {
        let arguments =
            ["template", "files", "deploy/kubernetes/chart", "--namespace=storage", "--set", values];
        let json = output("python3", &["-c", TO_JSON], &output("helm", &arguments, b""));
        Release(serde_json::from_slice(&json).unwrap())
    }

    fn only(&self, kind: &str) -> &Value {
        let found: Vec<&Value> = self.0.iter().filter(|object| object["kind"] == kind).collect();
        assert_eq!(found.len(), 1, "{kind}");
        found[0]
    }

    fn named(&self, kind: &str, name: &Value) -> &Value {
        let found =
            self.0.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == *name);
        found.unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn add_secret(&mut self, name: &str, data: &Value) {
        self.0.push(json!({ "kind": "Secret", "metadata": { "name": name }, "data": data }));
    }

    /// Adds a user, and a Secret with its login.
    fn add_login(&mut self, node: &Node, host: &Container, name: &str, role: &str) {
        let login = node.exec_ok(host, &["eggsctl", "user", "add", name, role]);
        self.add_secret(name, &json!({ "login": String::from_utf8(login).unwrap() }));
    }

    fn host_name(&self, number: usize) -> String {
        format!("{}-{number}", text(&self.only("StatefulSet")["metadata"]["name"]))
    }

    /// Gives the pods of the StatefulSet the names that their Service would, at these hosts of the network.
    fn publish(&self, node: &Node, hosts: [usize; 3]) {
        let set = &self.only("StatefulSet")["spec"];
        let service = self.named("Service", &set["serviceName"]);
        assert!(set["replicas"] == hosts.len() && set["podManagementPolicy"] == "Parallel");
        assert!(
            service["spec"]["clusterIP"] == "None" && service["spec"]["publishNotReadyAddresses"] == true
        );
        assert!(selects(&service["spec"]["selector"], &set["template"]));
        let domain = format!("{}.{}.svc", text(&set["serviceName"]), text(&service["metadata"]["namespace"]));
        let names = (0..).map(|number| format!("{}.{domain}", self.host_name(number)));
        node.resolve(&names.zip(hosts).collect::<Vec<_>>());
    }

    /// Creates a pod's volume as the kubelet does, and returns its path on the node.
    fn volume(&self, node: &Node, workload: &Value, pod: &str, name: &Value) -> String {
        let spec = &workload["spec"]["template"]["spec"];
        let group = spec["securityContext"]["fsGroup"].as_u64().map(|group| u32::try_from(group).unwrap());
        let owner = (0, group.unwrap_or(0));
        let own_name = format!("{pod}-{}", text(name));
        if items(&workload["spec"]["volumeClaimTemplates"])
            .iter()
            .any(|claim| claim["metadata"]["name"] == *name)
        {
            return node.volume(&own_name, owner, if group.is_some() { 0o2775 } else { 0o755 });
        }
        let volume = items(&spec["volumes"]).iter().find(|volume| volume["name"] == *name).unwrap();
        if let Some(path) = volume["hostPath"]["path"].as_str() {
            if !path.starts_with("/mnt/") {
                return node.volume(&own_name, (0, 0), 0o755);
            }
            std::fs::create_dir_all(node.path(path)).unwrap();
            return path.to_owned();
        }
        if volume["emptyDir"].is_object() {
            return node.volume(&own_name, owner, 0o777);
        }
        let source = &volume["secret"];
        let folder = node.volume(&own_name, owner, 0o755);
        let data = &self.named("Secret", &source["secretName"])["data"];
        let mode = u32::try_from(source["defaultMode"].as_u64().unwrap_or(0o644)).unwrap();
        let files: Vec<(&str, &str)> = match source["items"].as_array() {
            Some(items) => items.iter().map(|item| (text(&item["key"]), text(&item["path"]))).collect(),
            None => data.as_object().unwrap().keys().map(|key| (key.as_str(), key.as_str())).collect(),
        };
        for (key, file) in files {
            let path = node.path(&folder).join(file);
            std::fs::write(&path, text(&data[key])).unwrap();
            own(&path, owner, if group.is_some() { mode | 0o440 } else { mode });
        }
        folder
    }

    /// Creates a pod for the workload of the given kind, and runs its init containers.
    fn pod(&self, node: &Node, kind: &str, name: &str, host: usize) -> Pod {
        let workload = self.only(kind);
        let spec = &workload["spec"]["template"]["spec"];
        let container = |described: &Value| {
            let variables = variables(described, name, &node.network.address(host).to_string());
            let words = items(&described["command"]).iter().chain(items(&described["args"]));
            let expand = |word: &Value| {
                let replace = |word: String, (name, value): &(String, String)| {
                    word.replace(&format!("$({name})"), value)
                };
                variables.iter().fold(text(word).to_owned(), replace)
            };
            let volume = |mount: &Value| {
                let access = match (mount["mountPropagation"] == "Bidirectional", mount["readOnly"] == true) {
                    (true, _) => Access::Shared,
                    (false, true) => Access::Read,
                    (false, false) => Access::Write,
                };
                (
                    self.volume(node, workload, name, &mount["name"]),
                    text(&mount["mountPath"]).to_owned(),
                    access,
                )
            };
            let user = spec["securityContext"]["runAsUser"].as_u64();
            Container {
                hostname: name.to_owned(),
                host,
                user: user.map_or_else(|| image_user().0, |user| u32::try_from(user).unwrap()),
                has_capabilities: described["securityContext"]["privileged"] == true,
                command: words.map(expand).collect(),
                volumes: items(&described["volumeMounts"]).iter().map(volume).collect(),
                variables,
            }
        };
        for first in items(&spec["initContainers"]).iter().map(container) {
            node.exec_ok(&first, &first.command);
        }
        Pod(items(&spec["containers"])
            .iter()
            .map(|described| (container(described), described.clone()))
            .collect())
    }

    fn host(&self, node: &Node, number: usize, host: usize) -> Pod {
        self.pod(node, "StatefulSet", &self.host_name(number), host)
    }

    fn start_hosts(&self, node: &Node) -> ([Pod; 3], [Process; 3]) {
        self.publish(node, [0, 1, 2]);
        let pods = [0, 1, 2].map(|number| self.host(node, number, number));
        let mut first = node.start(&pods[0].0[0].0);
        // A host that is waiting for the others counts as alive, so the kubelet does not restart it, but it
        // is not ready yet.
        until_ready(&mut first, || pods[0].passes(node, 0, "startupProbe"));
        assert!(pods[0].passes(node, 0, "livenessProbe"));
        assert!(!pods[0].passes(node, 0, "readinessProbe"));
        let mut processes = [first, node.start(&pods[1].0[0].0), node.start(&pods[2].0[0].0)];
        for (pod, process) in pods.iter().zip(&mut processes) {
            until_ready(process, || pod.passes(node, 0, "readinessProbe"));
            assert!(pod.passes(node, 0, "livenessProbe"));
        }
        (pods, processes)
    }
}

impl Pod {
    fn passes(&self, node: &Node, number: usize, probe: &str) -> bool {
        let (container, described) = &self.0[number];
        let request = &described[probe]["httpGet"];
        node.answers(container.host, port(described, &request["port"]).unwrap(), text(&request["path"]))
    }

    /// Starts a container, and waits until it is ready.
    fn start(&self, node: &Node, number: usize) -> Process {
        let mut process = node.start(&self.0[number].0);
        until_ready(&mut process, || self.passes(node, number, "readinessProbe"));
        process
    }
}

fn variables(container: &Value, pod: &str, address: &str) -> Vec<(String, String)> {
    let variable = |variable: &Value| {
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => pod,
            Some("status.podIP") => address,
            _ => text(&variable["value"]),
        };
        (text(&variable["name"]).to_owned(), value.to_owned())
    };
    items(&container["env"]).iter().map(variable).collect()
}

fn port(container: &Value, name: &Value) -> Option<u16> {
    let port = items(&container["ports"]).iter().find(|port| port["name"] == *name)?;
    port["containerPort"].as_u64()?.try_into().ok()
}

fn selects(selector: &Value, object: &Value) -> bool {
    selector.as_object().unwrap().iter().all(|(label, value)| object["metadata"]["labels"][label] == *value)
}

/// Follows each endpoint of the ServiceMonitor through a Service to the container that has its port, and
/// scrapes that.
fn scrape(release: &Release, node: &Node, pods: [(&str, &Pod); 3]) {
    let monitor = &release.only("ServiceMonitor")["spec"];
    let is_monitored =
        |object: &&Value| object["kind"] == "Service" && selects(&monitor["selector"]["matchLabels"], object);
    for endpoint in items(&monitor["endpoints"]) {
        let mut scraped = 0;
        for service in release.0.iter().filter(is_monitored).map(|service| &service["spec"]) {
            let Some(served) = items(&service["ports"]).iter().find(|port| port["name"] == endpoint["port"])
            else {
                continue;
            };
            let behind = pods
                .iter()
                .filter(|(kind, _)| selects(&service["selector"], &release.only(kind)["spec"]["template"]));
            for (container, described) in behind.flat_map(|(_, pod)| &pod.0) {
                let target = port(described, &served["targetPort"]);
                scraped +=
                    usize::from(target.is_some_and(|port| node.answers(container.host, port, "/metrics")));
            }
        }
        assert_eq!(scraped, 1, "{endpoint}");
    }
}

#[test]
fn the_chart_stores_a_file_and_survives_a_killed_mount_and_a_moved_host() {
    let mut release = Release::render("monitoring.serviceMonitor.enabled=true,s3.enabled=true");
    let node = Node::new(SPARE + 1);
    let (hosts, [first, second, _third]) = release.start_hosts(&node);
    release.add_login(&node, &hosts[0].0[0].0, "files-eggsfs-mount", "--role=writer");
    let pod = release.pod(&node, "DaemonSet", "mount", MOUNT);
    let mut mount = pod.start(&node, 0);
    let cache = pod.start(&node, 1);
    assert!(pod.passes(&node, 0, "livenessProbe"));
    let path = format!("{MOUNTPOINT}/first");
    let contents = node.store(&path);
    assert!(node.exec_ok(&hosts[1].0[0].0, &["eggsctl", "cat", "/first"]) == contents);
    release.add_login(&node, &hosts[0].0[0].0, "files-eggsfs-s3", "--gateway");
    let s3 = release.pod(&node, "Deployment", "s3", GATEWAY);
    let gateway = s3.start(&node, 0);
    assert!(s3.passes(&node, 0, "livenessProbe"));
    store_over_s3(&node, &hosts[0].0[0].0, &format!("http://{}:9000", node.network.address(GATEWAY)));
    scrape(&release, &node, [("StatefulSet", &hosts[0]), ("DaemonSet", &pod), ("Deployment", &s3)]);
    stop(gateway);

    // The kubelet restarts only the container, which replaces the dead mount.
    let mounts = node.mounts_at(MOUNTPOINT);
    mount.kill();
    node.until_dead(&path);
    let mount = pod.start(&node, 0);
    assert_eq!(node.mounts_at(MOUNTPOINT), mounts);
    assert!(node.read(&path).unwrap() == contents);

    // A new pod has the same name and volumes, but a different address. Once the next host stops, writes can
    // only succeed with the new pod.
    stop(first);
    release.publish(&node, [SPARE, 1, 2]);
    let _first = release.host(&node, 0, SPARE).start(&node, 0);
    stop(second);
    let contents = node.store(&format!("{MOUNTPOINT}/second"));
    assert!(node.exec_ok(&hosts[2].0[0].0, &["eggsctl", "cat", "/second"]) == contents);

    // While no pod serves the mount, programs must not see an empty directory or write to the node's disk.
    stop(cache);
    stop(mount);
    node.until_dead(&path);
    let below = std::fs::write(node.path(&path), "lost");
    assert_eq!(below.unwrap_err().kind(), std::io::ErrorKind::NotConnected);
}

#[test]
fn mounts_of_the_chart_work_with_a_login_instead_of_the_secret() {
    let mut release = Release::render("mount.loginSecret=nodes");
    let node = Node::new(MOUNT + 1);
    let (hosts, _processes) = release.start_hosts(&node);
    let host = &hosts[0].0[0].0;
    release.add_login(&node, host, "nodes", "--role=writer");
    let pod = release.pod(&node, "DaemonSet", "mount", MOUNT);
    let mount = pod.start(&node, 0);
    let _cache = pod.start(&node, 1);
    let contents = node.store(&format!("{MOUNTPOINT}/first"));
    assert!(node.exec_ok(host, &["eggsctl", "cat", "/first"]) == contents);
    let volumes = items(&release.only("DaemonSet")["spec"]["template"]["spec"]["volumes"]);
    assert!(volumes.iter().filter_map(|volume| volume["secret"]["secretName"].as_str()).eq(["nodes"]));
    stop(mount);
}

#[test]
fn gateways_of_the_chart_encrypt_with_the_certificate_of_a_secret() {
    let mut release = Release::render("s3.enabled=true,s3.loginSecret=gateway,s3.tlsSecret=tls");
    let node = Node::new(GATEWAY + 1);
    let (hosts, _processes) = release.start_hosts(&node);
    let host = &hosts[0].0[0].0;
    let address = node.network.address(GATEWAY);
    let [key, certificate] = ["/var/lib/eggsfs/tls.key", "/var/lib/eggsfs/tls.crt"];
    let request = format!(
        "openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=s3 -addext subjectAltName=IP:{address} -keyout {key} -out {certificate}"
    );
    node.exec_ok(host, &request.split(' ').collect::<Vec<_>>());
    let read = |file| String::from_utf8(node.exec_ok(host, &["cat", file])).unwrap();
    release.add_secret("tls", &json!({ "tls.key": read(key), "tls.crt": read(certificate) }));
    release.add_login(&node, host, "gateway", "--gateway");
    let _gateway = release.pod(&node, "Deployment", "s3", GATEWAY).start(&node, 0);
    store_over_s3(&node, host, &format!("--cacert {certificate} https://{address}:9000"));
}

#[test]
fn the_chart_has_the_alerts_and_the_dashboard_of_the_checkout() {
    let values = "monitoring.prometheusRule.enabled=true,monitoring.grafanaDashboard.enabled=true";
    let release = Release::render(values);
    let read = |path: &str| std::fs::read_to_string(checkout().join(path)).unwrap();
    let dashboard = text(&release.only("ConfigMap")["data"]["eggsfs.json"]);
    assert_eq!(dashboard.trim(), read("deploy/monitoring/grafana.json").trim());
    let rules = items(&release.only("PrometheusRule")["spec"]["groups"])
        .iter()
        .flat_map(|group| items(&group["rules"]));
    let alerts = read("deploy/alerts.yml");
    let names = alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(
        rules.filter_map(|rule| rule["alert"].as_str()).collect::<Vec<_>>(),
        names.collect::<Vec<_>>()
    );
}
