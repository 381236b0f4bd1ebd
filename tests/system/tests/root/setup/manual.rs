//! The manual's page about three hosts, with each example on the hosts that it names.

use std::collections::BTreeMap;

use eggs_tests::manual::examples;

use super::Site;

#[test]
fn three_hosts() {
    let site = Site::new();
    let names = [("eggs1", 1), ("eggs2", 2), ("eggs3", 3)];
    let machines = BTreeMap::from(names.map(|(name, number)| (name, site.machine(name, number))));
    let mut invitations: Vec<String> = Vec::new();
    for example in examples("docs/start/three-hosts.md") {
        assert!(!example.hosts.is_empty(), "{example}\nnames no host");
        for host in &example.hosts {
            // The machines share the root directory, but each has its own /srv.
            let mut command = example.command.replace("/disks/", "/srv/");
            if command.contains("LINE") {
                command = command.replace("LINE", &invitations.pop().expect("an invitation"));
            }
            let outcome = machines[host.as_str()].run(&command);
            let output = outcome.text() + &outcome.stderr;
            example.check(outcome.code, &output);
            let printed = output.split_whitespace().filter(|word| word.starts_with("eggs-invite-"));
            invitations.extend(printed.map(str::to_owned));
        }
    }
    machines["eggs2"].ok("eggsctl verify /numbers /more");
}
