//! Tests for `host init|join|replace` and `disk add|replace`. Each machine is a set of namespaces that has
//! the EggsFS executables but no EggsFS state.

mod home;
mod manual;
mod operating;

use std::process::Command;

use eggs_tests::{Outcome, Process, TOO_LONG, binary, checkout, run, scratch, until};

const DISKS: &str = "--disk /srv/0 /srv/1 /srv/2:FLASH";
/// Boot script that runs in new namespaces. Its arguments are the machine's folder, the directory of
/// executables, the fake systemctl, and the host name.
const BOOT: &str = r#"set -e
mkdir -p "$0"/etc "$0"/work "$0"/lib "$0"/srv && chmod 755 "$0"/*
mount -t overlay -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/work" etc /etc
mount --bind "$0/lib" /var/lib; mount --bind "$0/srv" /srv; mount --bind "$1" /mnt
mount -t tmpfs run /run; mkdir -p /run/systemd/system /run/bin /run/home; install "$2" /run/bin/systemctl
echo "hosts: files" > /etc/nsswitch.conf; hostname "$3"; ip link set lo up; echo up; exec sleep infinity"#;

/// A virtual network switch that machines are connected to.
struct Site {
    switch: Process,
    folder: tempfile::TempDir,
}

/// A simulated machine. Dropping it kills all its processes.
struct Machine(Process);

fn boot(name: &str, namespaces: &[&str], arguments: &[&str]) -> Process {
    let process =
        Process::spawn(name, Command::new("unshare").args(namespaces).args(["sh", "-c"]).args(arguments));
    process.wait_for("its start", TOO_LONG, |line| (line == "up").then_some(()));
    process
}

impl Site {
    fn new() -> Site {
        let switch = boot(
            "switch",
            &["--net"],
            &["ip link add sw0 type bridge && ip link set sw0 up && echo up && exec sleep infinity"],
        );
        Site { switch, folder: scratch() }
    }

    fn machine(&self, name: &str, number: u8) -> Machine {
        let folder = self.folder.path().join(number.to_string());
        let programs = binary("eggs-host").with_file_name("");
        let paths = [folder, programs, checkout().join("tests/system/tests/root/setup/systemctl.py")]
            .map(|path| path.display().to_string());
        let namespaces = ["--net", "--mount", "--uts", "--pid", "--kill-child", "--mount-proc"];
        let machine = Machine(boot(name, &namespaces, &[BOOT, &paths[0], &paths[1], &paths[2], name]));
        let plug = format!(
            "ip link add v{number} type veth peer name eth0 netns {} && ip link set v{number} master sw0 up",
            machine.0.id()
        );
        let switch = format!("--target={}", self.switch.id());
        run(Command::new("nsenter").args([&switch, "--net", "sh", "-c", &plug]), b"", TOO_LONG).ok();
        machine.ok(&format!("ip addr add 10.77.0.{number}/24 dev eth0 && ip link set eth0 up "));
        machine
    }
}

impl Machine {
    fn run(&self, script: &str) -> Outcome {
        let mut command = Command::new("nsenter");
        let pid = self.0.id();
        command.args([format!("--target={pid}"), format!("--pid=/proc/{pid}/ns/pid_for_children")]);
        command.args(["--net", "--mount", "--uts", "sh", "-c", script]).env_clear().env("HOME", "/run/home");
        run(command.env("PATH", "/run/bin:/mnt:/usr/sbin:/usr/bin:/sbin:/bin"), b"", 3 * TOO_LONG)
    }

    fn ok(&self, script: &str) -> String {
        self.run(&format!("{script} || {{ tail /run/*.log >&2; exit 1; }}")).code(0).text()
    }

    fn refused(&self, script: &str, why: &str) {
        let said = self.run(script).code(1).stderr;
        assert!(said.contains(why), "{said}");
    }

    /// Creates a cluster, and returns the join commands for the other hosts.
    fn init(&self, options: &str) -> Vec<String> {
        let said = self.ok(&format!("eggsctl host init {options}"));
        said.lines()
            .filter_map(|line| Some(line.strip_prefix("  ")?.replace("--disk PATH…", options)))
            .collect()
    }

    fn store(&self) -> String {
        self.ok("head -c 5M /dev/urandom > /run/f && eggsctl put /run/f /f && cksum < /run/f")
    }

    fn assert_whole(&self, sum: &str, disks: usize) {
        assert_eq!(self.ok("eggsctl verify /f >&2 && eggsctl cat /f | cksum"), sum);
        let status = self.ok("eggsctl status --wait --timeout 60s");
        assert!(
            status.contains("closed: ") && status.contains(&format!("{disks} of {disks} take new blocks")),
            "{status}"
        );
    }
}

fn three_hosts_and_a_replacement(options: &str) {
    let site = Site::new();
    let [mut first, second, third] = [1, 2, 3].map(|number| site.machine(&format!("eggs{number}"), number));
    let plan = first.ok(&format!("eggsctl host init {options} --dry-run && test ! -e /etc/eggsfs"));
    assert!(
        plan.contains("advertise = \"10.77.0.1:5000\"") && plan.contains("ReadWritePaths=\"-/srv/2\""),
        "{plan}"
    );
    let joins = first.init(options);
    second.refused(&joins[0].replace("/srv/0", "/etc"), "needs an empty directory");
    second.refused(&format!("{} --name eggs1", joins[0]), "the cluster already has a host eggs1");
    assert!(second.ok(&joins[0]).contains("is waiting for 1 more host"));
    third.ok(&format!("echo {} | eggsctl host join {options}", joins[1].split(' ').nth(3).unwrap()));
    let sum = third.store();
    first.assert_whole(&sum, 9);
    third.ok(&joins[1]);
    until("the first host knows the later ones", TOO_LONG, || {
        (first.run("cat /var/lib/eggsfs/registries").text().lines().count() == 3).then_some(())
    });
    if !options.contains("--one-process") {
        first.ok("systemctl stop eggs-shuckle.service && systemctl stop eggs-blockd.service");
        first.ok("rm /run/eggs-blockd.service.log && systemctl start eggs-blockd.service");
        until("its disks find another registry", TOO_LONG, || {
            first.ok("cat /run/eggs-blockd.service.log").contains("registered").then_some(())
        });
        first.ok("systemctl start eggs-shuckle.service && eggsctl status --wait --timeout 60s");
    }
    third.refused(&joins[1].replace("join", "replace eggs2"), "is set up already");
    third.refused(&joins[1].replace("/srv/0", "/srv/9"), "is set up already");

    // The replacement machine has a different address and host name.
    let new = site.machine("new", 4);
    let line = second.ok("eggsctl host invite");
    let replace = format!("eggsctl host replace eggs1 {} {options}", line.trim());
    new.refused(&replace, "eggs1 is still running");
    new.refused(&replace.replace("eggs1 ", "eggs9 "), "has no host eggs9");
    first.0.kill();
    until("it is missed", TOO_LONG, || second.ok("eggsctl status").contains("3 disks down").then_some(()));
    let unsafe_restart = second.run("eggsctl disk add /srv/3 --timeout 4s").code(1).stderr;
    assert!(unsafe_restart.contains("eggs2 cannot be stopped safely yet"), "{unsafe_restart}");
    new.ok(&replace);
    new.assert_whole(&sum, 9);
    let listed = new.ok("eggsctl host ls && eggsctl disk ls");
    assert!(!listed.contains("10.77.0.1:"), "{listed}");
}

#[test]
fn three_host_setup_and_replacement_with_five_services() {
    three_hosts_and_a_replacement(DISKS);
}

#[test]
fn three_host_setup_and_replacement_with_one_process() {
    three_hosts_and_a_replacement(&format!("{DISKS} --one-process"));
}

#[test]
fn disks_can_be_added_and_replaced_and_wiped_host_creates_no_cluster() {
    let site = Site::new();
    let host = site.machine("eggs1", 1);
    assert_eq!(host.init(&format!("--replicas 1 {DISKS}")), [""; 0]);
    host.refused("eggsctl disk add /srv/0/in", "one is inside the other");
    host.refused("eggsctl disk add /tmp/disk", "cannot access /tmp");
    host.refused("mkdir -m700 /srv/own && eggsctl disk add /srv/own/0", "only root may enter /srv/own");
    host.refused("echo '/dev/sdx /srv/x ext4' >> /etc/fstab && eggsctl disk add /srv/x", "is not mounted");
    host.ok("touch /run/roots && ln -s /run/roots /srv/0/link && eggsctl disk add /srv/0 && rm /srv/0/link && test -O /run/roots");
    host.ok("umask 077 && eggsctl disk add /srv/3 /srv/new/4 '/srv/a b%'");
    let sum = host.store();

    host.refused("eggsctl disk replace /srv/0", "still works");
    host.ok("eggsctl disk replace /srv/0 /srv/6 && ! grep /srv/0 /etc/eggsfs/blockd.toml");
    host.ok("rm -r /srv/1/*");
    until("it is missed", TOO_LONG, || host.ok("eggsctl disk ls").contains("LOST").then_some(()));
    host.ok("eggsctl disk replace /srv/1");
    host.assert_whole(&sum, 6);

    // A process that has exited has no `exe` link, even before it is reaped.
    let running = || host.run("readlink /proc/[0-9]*/exe").text().matches("/eggs-").count();
    host.ok("systemctl stop eggsfs.target");
    assert_eq!(running(), 0);
    host.ok("systemctl start eggsfs.target");
    assert_eq!(running(), 5);
    host.ok("eggsctl status --wait --timeout 60s");

    host.ok("systemctl stop eggs-shuckle.service && rm -r /var/lib/eggsfs/shuckle");
    host.refused("systemctl start eggs-shuckle.service", "the cluster already exists");
    host.refused(&format!("eggsctl host init {DISKS}"), "host replace");
}

#[test]
fn closed_eggsctl_up_cluster_is_reachable_from_another_machine_with_login() {
    let site = Site::new();
    let [host, other] = [1, 2].map(|number| site.machine("m", number));
    let up = "eggsctl up -d --data /srv/up --listen 0.0.0.0:5000 --closed";
    host.refused(up, "--advertise HOST is required");
    host.ok(&format!("{up} --advertise 10.77.0.1 >&2"));
    let sum = host.store();
    let login = host.ok("eggsctl user add ann --role reader");
    other.refused("eggsctl ls / --shuckle 10.77.0.1:5000", "permission denied");
    assert_eq!(other.ok(&format!("eggsctl login {} >&2 && eggsctl cat /f | cksum", login.trim())), sum);
}
