//! The Helm chart and the compose file, run without a container engine.
//!
//! The tests take commands, variables, users, volumes and probes from what `helm template` and
//! `docker compose config` print, and run them in namespaces ([`node`]). They do not build the image, and
//! they only imitate what Kubernetes and Docker do with these files.

mod chart;
mod compose;
mod node;

use std::process::Command;

use eggs_tests::{TOO_LONG, checkout, run};
use node::{Container, Node};

/// Runs a tool at the top of the checkout and returns its standard output.
fn output(tool: &str, arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let outcome = run(Command::new(tool).args(arguments).current_dir(checkout()), input, TOO_LONG);
    assert_eq!(outcome.code, Some(0), "{}: {}", outcome.command, outcome.stderr);
    outcome.stdout
}

/// Creates an access key in a host's container, and stores an object from there. `gateway` holds curl options
/// followed by the gateway's URL.
fn store_over_s3(node: &Node, host: &Container, gateway: &str) {
    let exec = |words: &str| node.exec_ok(host, &words.split(' ').collect::<Vec<_>>());
    exec("eggsctl mkdir /bucket");
    let key: serde_json::Value =
        serde_json::from_slice(&exec("eggsctl s3 key add ann --role writer --json")).unwrap();
    let id = text(&key["access_key_id"]);
    let secret = text(&key["secret_access_key"]);
    exec(&format!(
        "curl --fail --aws-sigv4 aws:amz:us-east-1:s3 --user {id}:{secret} --header x-amz-content-sha256:UNSIGNED-PAYLOAD \
         --upload-file /etc/hosts {gateway}/bucket/hosts"
    ));
    assert_eq!(exec("eggsctl cat /bucket/hosts"), exec("cat /etc/hosts"));
}

/// The items of a list, which may be absent.
fn items(list: &serde_json::Value) -> &[serde_json::Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[track_caller]
fn text(value: &serde_json::Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}
