//! Tests of `deploy/container/compose.yaml`.

use eggs_tests::Process;
use serde_json::Value;

use super::node::{Access, Container, Node, image_user, stop, until_ready};
use super::{items, output, store_over_s3, text};

const SERVICES: [&str; 5] = ["eggs1", "eggs2", "eggs3", "mount", "s3"];
/// The mountpoint documented in `docs/operate/containers.md`.
const MOUNTPOINT: &str = "/mnt/eggsfs/files";

fn container(node: &Node, service: &Value, host: usize) -> Container {
    let (user, owned) = image_user();
    let volume = |volume: &Value| {
        let source = text(&volume["source"]);
        let target = text(&volume["target"]);
        let source = if volume["type"] == "bind" {
            std::fs::create_dir_all(node.path(source)).unwrap();
            source.to_owned()
        } else if owned.iter().any(|folder| folder == target) {
            node.volume(source, (user, user), 0o700)
        } else {
            node.volume(source, (0, 0), 0o755)
        };
        let access = match (volume["bind"]["propagation"] == "rshared", volume["read_only"] == true) {
            (true, _) => Access::Shared,
            (false, true) => Access::Read,
            (false, false) => Access::Write,
        };
        (source, target.to_owned(), access)
    };
    let in_memory = |target: &Value| {
        (node.volume(&format!("memory-{host}"), (0, 0), 0o755), text(target).to_owned(), Access::Write)
    };
    let volumes = items(&service["volumes"]).iter().map(volume);
    let variables = service["environment"].as_object().unwrap();
    Container {
        hostname: text(&service["hostname"]).to_owned(),
        host,
        user: service["user"].as_str().map_or(user, |user| user.split(':').next().unwrap().parse().unwrap()),
        has_capabilities: items(&service["cap_add"]).contains(&"SYS_ADMIN".into()),
        command: items(&service["command"]).iter().map(|word| text(word).to_owned()).collect(),
        variables: variables.iter().map(|(name, value)| (name.clone(), text(value).to_owned())).collect(),
        volumes: volumes.chain(items(&service["tmpfs"]).iter().map(in_memory)).collect(),
    }
}

#[test]
fn the_compose_file_stores_a_file_and_keeps_it_over_a_restart() {
    let arguments = ["--file", "deploy/container/compose.yaml", "config", "--format", "json"];
    let file = output("docker-compose", &arguments, b"");
    let node = Node::new(SERVICES.len());
    let file: Value = serde_json::from_slice(&file).unwrap();
    assert!(file["services"].as_object().unwrap().keys().eq(SERVICES));
    let service = |number: usize| &file["services"][SERVICES[number]];
    node.resolve(&SERVICES.iter().map(ToString::to_string).zip(0..).collect::<Vec<_>>());
    let containers = [0, 1, 2, 3, 4].map(|number| container(&node, service(number), number));
    let until_healthy = |number: usize, process: &mut Process| {
        let check: Vec<&str> = items(&service(number)["healthcheck"]["test"]).iter().map(text).collect();
        assert_eq!(check[0], "CMD");
        until_ready(process, || node.exec(&containers[number], &check[1..]).code == Some(0));
    };
    let up = || {
        // The host that generates the secret starts last.
        let mut hosts = [2, 1, 0].map(|number| (number, node.start(&containers[number])));
        for (number, process) in &mut hosts {
            until_healthy(*number, process);
        }
        let mut mount = node.start(&containers[3]);
        until_healthy(3, &mut mount);
        assert_ne!(node.mounts_at(MOUNTPOINT), 0);
        (hosts, mount)
    };

    let (hosts, mut mount) = up();
    let path = format!("{MOUNTPOINT}/first");
    let contents = node.store(&path);
    assert!(node.exec_ok(&containers[1], &["eggsctl", "cat", "/first"]) == contents);
    let stranger = Container { variables: Vec::new(), ..containers[3].clone() };
    let refused = node.exec(&stranger, &["eggsctl", "ls", "/", "--shuckle=eggs1:5000"]);
    assert!(refused.stderr.contains("this cluster is closed"), "{}", refused.stderr);

    let mut gateway = node.start(&containers[4]);
    until_healthy(4, &mut gateway);
    store_over_s3(&node, &containers[0], &format!("http://s3:{}", service(4)["ports"][0]["target"]));
    stop(gateway);

    // Kill the mount process, which leaves a dead mount behind, and then restart everything.
    mount.kill();
    node.until_dead(&path);
    std::thread::scope(|scope| {
        for (_, process) in hosts {
            scope.spawn(|| stop(process));
        }
    });
    let (_hosts, mount) = up();
    assert!(node.read(&path).unwrap() == contents);
    stop(mount);
    node.until_dead(&path);
    let below = std::fs::write(node.path(&path), "lost");
    assert_eq!(below.unwrap_err().kind(), std::io::ErrorKind::NotConnected);
}
