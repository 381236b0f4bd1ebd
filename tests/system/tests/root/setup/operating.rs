//! Runs the operator's pages whose examples are separate cases. Each test prepares the case that the text
//! describes, and then runs its commands.

use std::collections::VecDeque;

use eggs_tests::manual::{Example, examples};
use eggs_tests::{TOO_LONG, until};

use super::{DISKS, Machine, Site};

/// The examples of a page that have not run yet.
struct Page {
    examples: VecDeque<Example>,
    /// Text of the page's commands, each with the text that takes its place.
    replacements: Vec<(&'static str, String)>,
}

impl Page {
    fn open(name: &str) -> Page {
        let mut page = Page { examples: examples(name).into(), replacements: Vec::new() };
        // The machines share the root directory, but each has its own /srv.
        page.replace("/disks/", "/srv/");
        page.replace("/mnt/", "/srv/");
        page
    }

    fn replace(&mut self, text: &'static str, with: &str) {
        self.replacements.retain(|(other, _)| *other != text);
        self.replacements.push((text, with.to_owned()));
    }

    /// Runs the next `count` commands on `machine`. Returns the standard output of the last one.
    fn run(&mut self, machine: &Machine, count: usize) -> String {
        let mut output = String::new();
        for example in self.examples.drain(..count) {
            let replace = |command: String, (text, with): &(&str, String)| command.replace(text, with);
            let command = self.replacements.iter().fold(example.command.clone(), replace);
            let outcome = machine.run(&format!("exec bash -o pipefail <<'SCRIPT'\n{command}\nSCRIPT"));
            output = outcome.text();
            example.check(outcome.code, &format!("{output}{}", outcome.stderr));
        }
        output
    }

    fn finish(self) {
        assert!(self.examples.is_empty(), "not run: {:#?}", self.examples);
    }
}

fn laptop(site: &Site) -> Machine {
    let machine = site.machine("laptop", 9);
    machine.ok("eggsctl up -d --data /srv/up && eggsctl status --wait --timeout 60s");
    machine
}

/// Returns three hosts with three disks each, and the checksum of their file `/f`.
fn three_hosts(site: &Site) -> ([Machine; 3], String) {
    let hosts = [1, 2, 3].map(|number| site.machine(&format!("eggs{number}"), number));
    for (host, join) in hosts[1..].iter().zip(hosts[0].init(&format!("{DISKS} --one-process"))) {
        host.ok(&join);
    }
    let sum = hosts[0].store();
    hosts[0].assert_whole(&sum, 9);
    (hosts, sum)
}

fn wait_for_output(machine: &Machine, command: &str, text: &str) {
    until(text, TOO_LONG, || machine.run(command).text().contains(text).then_some(()));
}

#[test]
fn commands_in_the_guide_to_hosts_and_disks_work() {
    let mut page = Page::open("docs/operate/hosts-and-disks.md");
    let site = Site::new();
    page.run(&laptop(&site), 1);

    let ([mut first, second, third], sum) = three_hosts(&site);
    page.run(&second, 2);
    second.ok("systemctl start eggsfs.target && eggsctl status --wait --timeout 60s");

    // One process for each host keeps four hosts within two cores.
    page.replace("--disk", "--one-process --disk");
    let fourth = site.machine("eggs4", 4);
    let invitation = page.run(&first, 1);
    page.replace("LINE", invitation.trim());
    page.run(&fourth, 1);
    third.ok("rm -r /srv/1/*");
    wait_for_output(&third, "eggsctl disk ls", "LOST");
    page.run(&third, 1);
    third.assert_whole(&sum, 11);

    first.0.kill();
    wait_for_output(&second, "eggsctl status", "3 disks down");
    let mut new = site.machine("new", 5);
    let invitation = page.run(&second, 1);
    page.replace("LINE", invitation.trim());
    page.run(&new, 1);
    new.assert_whole(&sum, 11);

    new.0.kill();
    wait_for_output(&second, "eggsctl status", "3 disks down");
    page.run(&second, 2);
    assert_eq!(second.ok("eggsctl cat /f | cksum"), sum);
    drop((second, third, fourth));

    let site = Site::new();
    let ([survivor, second, third], _) = three_hosts(&site);
    survivor.ok("eggsctl rm /f && eggsctl purge /f --yes && echo small | eggsctl put - /small");
    drop((second, third));
    page.replace("sudo -u eggsfs", "runuser -u eggsfs --");
    page.run(&survivor, 7);
    assert_eq!(survivor.ok("eggsctl cat /small"), "small\n");
    page.finish();
}

#[test]
fn commands_in_the_guides_to_drives_and_sizes_work() {
    let mut page = Page::open("docs/operate/drives.md");
    let site = Site::new();
    let server = site.machine("server", 1);
    page.replace("eggsctl up ", "eggsctl up -d ");
    page.run(&server, 1);
    let sum = server.store();
    for _ in 0..2 {
        server.ok("eggsctl down");
        page.run(&server, 1);
    }
    page.run(&server, 2);
    assert_eq!(server.ok("eggsctl cat /f | cksum"), sum);

    let laptop = laptop(&site);
    page.run(&laptop, 1);
    page.finish();

    let mut page = Page::open("docs/operate/sizing.md");
    laptop.store();
    laptop.store();
    wait_for_output(&laptop, "eggsctl df --all", "in 1 deleted file");
    page.run(&laptop, 1);
    page.finish();
}

#[test]
fn commands_in_the_guides_to_monitoring_and_troubleshooting_work() {
    let mut page = Page::open("docs/operate/monitoring.md");
    let site = Site::new();
    let laptop = laptop(&site);
    wait_for_output(&laptop, "curl -s http://127.0.0.1:5000/metrics", "\neggs_shuckle_health 0");
    page.replace("eggsctl top", "eggsctl top --once");
    page.replace("eggsctl bench  ", "eggsctl bench --size 4M --files 20");
    page.replace("--size 4G --files 20000", "--size 4M --files 20");
    laptop.ok("mkdir /srv/dir /srv/eggs && eggsctl mount /srv/dir");
    page.run(&laptop, 7);
    laptop.ok("umount /srv/dir /srv/eggs");
    page.finish();

    let mut page = Page::open("docs/operate/troubleshooting.md");
    laptop.ok("rm -r /srv/up/disks/07");
    wait_for_output(&laptop, "eggsctl doctor", "repair begins in");
    page.run(&laptop, 1);
    page.finish();
}

#[test]
fn commands_in_the_guides_to_settings_and_security_work() {
    let mut page = Page::open("docs/operate/settings.md");
    let site = Site::new();
    let host = site.machine("eggs1", 1);
    host.init(&format!("--replicas 1 {DISKS}"));
    page.replace("$EDITOR", "sed -i '$a lost-after = \"1h\"'");
    page.replace("restart eggs-janitor", "restart eggs-janitor.service");
    page.replace("eggs-janitor --config", "cd /run && eggs-janitor --config");
    host.ok("echo 'lost-afer = \"1h\"' > /run/janitor.toml");
    page.run(&host, 3);
    page.finish();

    let mut page = Page::open("docs/operate/security.md");
    host.ok("eggsctl mkdir /team /data && eggsctl user add ann --role none");
    host.ok("eggsctl grant ann /team reader && eggsctl share /data");
    // The services of these machines log to files.
    page.replace("journalctl -u 'eggs-*'", "cat /run/eggs-*.log");
    page.run(&host, 2);
    page.finish();
}

#[test]
fn commands_in_the_guide_to_a_second_site_work() {
    let mut page = Page::open("docs/operate/second-site.md");
    let site = Site::new();
    let [first, second] = [1, 2].map(|number| site.machine("server", number));
    for machine in [&first, &second] {
        machine.init(&format!("--replicas 1 --one-process {DISKS}"));
    }
    first.ok("eggsctl mkdir /data && echo one | eggsctl put - /data/a");
    page.replace("first.login", "/run/first.login");
    page.run(&first, 1);
    second.ok(&format!("umask 077; echo {} > /run/first.login", first.ok("cat /run/first.login").trim()));

    let until_first_round =
        "> /run/follow.out & until grep snapshot /run/follow.out; do sleep 1; done; kill $!; wait";
    page.replace("eggs:/data      #", &format!("eggs:/data {until_first_round} #"));
    let round = page.run(&second, 1);
    drop(first);
    page.replace("follow-1799001431444729839", round.split_whitespace().last().unwrap());
    page.run(&second, 3);
    assert_eq!(second.ok("eggsctl cat /data/a"), "one\n");
    page.finish();
}

#[test]
fn commands_in_the_guide_to_mishaps_work() {
    let mut page = Page::open("docs/operate/mishaps.md");
    let site = Site::new();
    let laptop = site.machine("laptop", 1);
    laptop.ok("cd /srv && mkdir copy && eggsctl up -d --data data --disk disk1 --disk disk2");
    let sum = laptop.store();
    laptop.ok("eggsctl down --data /srv/data");
    // The page begins with the status of the copy, which its next two commands make.
    page.examples.make_contiguous()[..3].rotate_left(1);
    page.replace("cp -a", "cd /srv && cp -a");
    page.replace("eggsctl up", "cd /srv && eggsctl up -d");
    page.run(&laptop, 2);
    wait_for_output(&laptop, "eggsctl status --wait --timeout 60s", "running from a copy");
    page.run(&laptop, 1);
    assert_eq!(laptop.ok("eggsctl cat /f | cksum"), sum);
    drop(laptop);

    let mut server = site.machine("server", 2);
    server.init("--replicas 1 --one-process --disk /srv/0:HDD /srv/1:HDD /srv/2:HDD");
    let sum = server.store();
    server.ok("eggsctl backup now && systemctl stop eggsfs.target && cp /var/lib/eggsfs/secret /srv/secret");
    server.0.kill();
    let reinstalled = site.machine("server", 3);
    let [old, new] = ["2", "3"].map(|number| site.folder.path().join(number).join("srv"));
    for name in ["0", "1", "2", "secret"] {
        std::fs::rename(old.join(name), new.join(name)).unwrap();
    }
    page.replace("COPY-OF-THE-OLD-SECRET", "/srv/secret --yes");
    page.run(&reinstalled, 2);
    reinstalled.assert_whole(&sum, 3);
    page.finish();
}
