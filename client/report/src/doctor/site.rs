//! Adapts advice to the way the hosts are deployed. The registry's advice assumes five services under
//! systemd, or `eggsctl up`.

use eggs_proto::address::{host, is_local};
use eggs_proto::{flags, pb};
use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::Finding;

/// Environment variable that the container image sets.
const IN_CONTAINER: &str = "EGGS_IN_CONTAINER";
const PAGE: &str = "docs/operate/containers.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeploymentKind {
    /// Five services on each host, or a cluster on one machine.
    Usual,
    /// `eggs-host` under systemd.
    OneProcess,
    Containers,
    Pods,
}

impl DeploymentKind {
    pub fn of(map: &pb::ClusterMapReply) -> DeploymentKind {
        DeploymentKind::detect(map, std::env::var_os(IN_CONTAINER).is_some())
    }

    /// Detects the kind of deployment. Pods are recognized by their addresses, so the advice for pods is also
    /// given when this command runs outside Kubernetes.
    fn detect(map: &pb::ClusterMapReply, is_in_container: bool) -> DeploymentKind {
        let addresses = || map.stores.iter().map(|store| store.address.as_str());
        let is_pod = |address: &str| host(address).split('.').skip(2).any(|label| label == "svc");
        // Only `eggs-host` serves two kinds of metadata store on one port.
        let shares_port = |store: &pb::StoreInfo| {
            map.stores.iter().any(|other| other.kind != store.kind && other.address == store.address)
        };
        if addresses().all(is_local) || !map.stores.iter().all(shares_port) {
            DeploymentKind::Usual
        } else if addresses().any(is_pod) {
            DeploymentKind::Pods
        } else if is_in_container {
            DeploymentKind::Containers
        } else {
            DeploymentKind::OneProcess
        }
    }

    pub fn fit(self, map: &pb::ClusterMapReply, finding: &mut Finding) {
        if self == DeploymentKind::Usual {
            return;
        }
        for service in ["eggs-blockd", "eggs-janitor", "eggs-shard"] {
            finding.advice = finding.advice.replace(service, "eggs-host");
        }
        if self == DeploymentKind::OneProcess {
            return;
        }
        let Some(advice) = self.advice_in_containers(map, finding) else { return };
        finding.command = advice.lines().find_map(|line| line.strip_prefix("  ")).map(str::to_owned);
        finding.advice = advice;
    }

    /// Returns a replacement for advice that needs systemd, /etc/eggsfs or root. A host that starts with
    /// empty volumes joins by itself.
    fn advice_in_containers(self, map: &pb::ClusterMapReply, finding: &Finding) -> Option<String> {
        let (unit, look) = match self {
            DeploymentKind::Pods => ("pod", "`kubectl describe pod` and `kubectl logs`"),
            _ => ("container", "`docker compose ps` and `docker compose logs`"),
        };
        let is_bucket = |disk: &pb::BlockServiceInfo| {
            flags::is_bucket(disk.flags) && finding.disks.iter().any(|id| id.0 == disk.id)
        };
        let ids = finding.disks.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        // Name the disks by id, because two findings may give this advice. With --host in place of the ids,
        // the second run would remove the host's new disks.
        let rebuild = format!("  eggsctl disk remove --yes --wait {ids}\n  eggsctl disk forget {ids}");
        let are_disks_gone = !map.block_services.iter().any(|disk| flags::readable(disk.flags));
        Some(match finding.kind {
            // If a host-down finding suggests no command, the host is running again and is getting its
            // replicas back.
            Kind::HostDown if finding.command.is_some() => format!(
                "bring its {unit} back online: it catches up automatically. {look} show why it is not running\nif its volumes are permanently lost, start it with new ones, and run `eggsctl doctor` again ({PAGE})"
            ),
            Kind::ServiceDown | Kind::NotCreated => format!("start the {unit}s of all hosts. {look} show why one is not running"),
            Kind::HostWithoutVote => format!(
                "if `eggsctl recover` removed it, never start it with its old metadata: give it a new volume for /var/lib/eggsfs, and keep its disk volumes\notherwise, bring its {unit} back online"
            ),
            Kind::DisksDown | Kind::DisksLost if !map.block_services.iter().any(is_bucket) => format!(
                "if the volumes are intact, start the {unit} with them: nothing else is needed\nif they are permanently lost, so are the files that cannot be read now. Rebuild the other blocks, and remove the disks from the list; the {unit} then uses new, empty volumes in their place:\n{rebuild}"
            ),
            Kind::HostReplaced => format!(
                "if the {unit} has the wrong volumes, start it with its own: nothing else is needed\nif they were replaced, it uses the new ones after you run both of these commands:\n{rebuild}"
            ),
            Kind::NoDisks if are_disks_gone => format!("start the {unit}s with the volumes of their disks; see {look}"),
            Kind::MetadataFull => format!("grow the volume of /var/lib/eggsfs there ({PAGE}): the other hosts keep working"),
            Kind::BlockLimit => "the limit depends on memory: raise the hosts' --index-memory (1G per 8 million additional blocks), and their memory limit accordingly. Or add hosts"
                .to_owned(),
            Kind::DrainedHost => format!(
                "remove it ({PAGE}), or put it back into use:\n  eggsctl host drain {} --disks --undo",
                finding.hosts.first()?
            ),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use eggs_shuckle_core::findings;

    use super::*;

    /// Returns a map in which host a is down, and host b has lost its volumes.
    fn troubled(domain: &str) -> pb::ClusterMapReply {
        let mut map = eggs_report_fixture::map();
        for store in &mut map.stores {
            store.address = format!("{}{domain}:5000", store.host);
            store.alive = store.host != "a";
        }
        for (id, disk) in (1..).zip(&mut map.block_services) {
            disk.id = id;
            disk.flags = flags::LOST;
            disk.failure_domain = "b".to_owned();
            disk.address = format!("b{domain}:5000");
        }
        map
    }

    fn advice(site: DeploymentKind, map: &pb::ClusterMapReply) -> String {
        let mut found = findings::of(map);
        found.iter_mut().for_each(|finding| site.fit(map, finding));
        found.into_iter().flat_map(|finding| [finding.advice, finding.command.unwrap_or_default()]).collect()
    }

    #[test]
    fn deployment_is_detected_from_addresses_and_image() {
        assert_eq!(DeploymentKind::detect(&troubled(".eggsfs.storage.svc"), false), DeploymentKind::Pods);
        let mut map = troubled("");
        assert_eq!(
            [true, false].map(|is_in| DeploymentKind::detect(&map, is_in)),
            [DeploymentKind::Containers, DeploymentKind::OneProcess]
        );
        map.stores.iter_mut().for_each(|store| store.address = format!("{}:500{}", store.host, store.kind));
        assert_eq!(DeploymentKind::detect(&map, true), DeploymentKind::Usual);
        map.stores.iter_mut().for_each(|store| store.address = "127.0.0.1:5000".to_owned());
        assert_eq!(DeploymentKind::detect(&map, true), DeploymentKind::Usual);
    }

    #[test]
    fn advice_names_only_commands_that_fit_the_deployment() {
        let map = troubled("");
        let for_systemd = ["disk replace", "host replace", "host invite", "as root"];
        for words in for_systemd {
            assert!(advice(DeploymentKind::OneProcess, &map).contains(words), "{words}");
            assert!(!advice(DeploymentKind::Pods, &map).contains(words), "{words}");
        }
        let mut silent = map.clone();
        silent.block_services[0].flags = flags::STALE;
        assert!(advice(DeploymentKind::Usual, &silent).contains("eggs-blockd"));
        assert!(!advice(DeploymentKind::OneProcess, &silent).contains("eggs-blockd"));
        let in_containers = advice(DeploymentKind::Containers, &map);
        assert!(in_containers.contains("both of these commands:\n  eggsctl disk remove --yes --wait 0x"));
        assert!(!in_containers.contains("--host b"));
    }
}
