//! Home server scenarios: a new address, a reinstalled system, a lost machine, and an IPv6 network. Each test
//! runs the commands that the messages or the manual suggest.

use eggs_tests::{TOO_LONG, checkout, until};

use super::{DISKS, Machine, Site};

const ONE_PROCESS: &str = "--replicas 1 --one-process --disk /srv/0 /srv/1 /srv/2";
const READ: &str = "eggsctl cat /f | cksum";
const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED=true";
/// MinIO's dummy access key, which is also its secret key.
const ACCESS_KEY: &str = "eggs-test";
/// The address is in the machine's own network namespace, so the fixed port is always free.
const MINIO: &str = "127.0.0.1:9000";

/// Returns the command that begins with `start`, from the first line of `text` that contains it.
fn command_in(text: &str, start: &str) -> String {
    let line = text.lines().find_map(|line| Some(&line[line.rfind(start)?..]));
    line.unwrap_or_else(|| panic!("no `{start}` in: {text}")).to_owned()
}

fn log_in(laptop: &Machine, server: &Machine) {
    laptop.ok(&format!("eggsctl login {}", server.ok("eggsctl user add ann --role reader").trim()));
}

fn give_new_address(server: &Machine) {
    server.ok("ip addr del 10.77.0.1/24 dev eth0 && ip addr add 10.77.0.9/24 dev eth0");
}

/// Checks that the laptop's login works at the server's new address, and runs the suggested command that
/// saves this address.
fn follow_to_new_address(laptop: &Machine, sum: &str) {
    assert_eq!(laptop.ok("eggsctl cat /f --shuckle 10.77.0.9:5000 | cksum"), sum);
    let said = laptop.run("eggsctl ls / --timeout 1500ms").code(3).stderr;
    laptop.ok(&command_in(&said, "eggsctl login").replace("HOST:PORT", "10.77.0.9:5000"));
    assert_eq!(laptop.ok(READ), sum);
}

fn a_host_gets_a_new_address(options: &str) {
    let site = Site::new();
    let server = site.machine("server", 1);
    let laptop = site.machine("laptop", 2);
    server.init(options);
    let sum = server.store();
    log_in(&laptop, &server);
    server.ok("systemctl stop eggsfs.target");
    give_new_address(&server);
    server.ok("systemctl start eggsfs.target");
    server.ok("grep 'does not have the address that it advertises' /run/*.log");

    server.refused(&format!("eggsctl host init {options}"), "add --advertise");
    let said = server.run("eggsctl status --timeout 1500ms").code(3).stderr;
    server.ok(&command_in(&said, "eggsctl host init"));
    server.ok("! grep -r 10.77.0.1 /etc/eggsfs");
    server.assert_whole(&sum, 3);
    follow_to_new_address(&laptop, &sum);
}

#[test]
fn single_process_host_works_after_its_address_changes() {
    a_host_gets_a_new_address(ONE_PROCESS);
}

#[test]
fn host_with_five_services_works_after_its_address_changes() {
    a_host_gets_a_new_address(&format!("--replicas 1 {DISKS}"));
}

#[test]
fn login_follows_cluster_to_a_new_address_and_is_not_used_for_another_cluster() {
    let site = Site::new();
    let server = site.machine("server", 1);
    let laptop = site.machine("laptop", 2);
    let up = "eggsctl up --data /srv/up --listen 0.0.0.0:5000 --closed --advertise";
    server.ok(&format!("{up} 10.77.0.1 -d >&2"));
    let sum = server.store();
    log_in(&laptop, &server);
    server.ok("eggsctl down --data /srv/up");
    give_new_address(&server);

    server.ok(&format!("({up} 10.77.0.1 > /run/up.log 2>&1 & echo $! > /run/up.pid)"));
    until("the start names the next step", TOO_LONG, || {
        server.ok("cat /run/up.log").contains("start again with --advertise").then_some(())
    });
    server.ok("kill $(cat /run/up.pid)");
    until("it has ended", TOO_LONG, || {
        (server.run("readlink /proc/$(cat /run/up.pid)/exe").code != Some(0)).then_some(())
    });
    server.ok(&format!("{up} 10.77.0.9 -d >&2"));
    follow_to_new_address(&laptop, &sum);

    server.ok("eggsctl up -d --data /srv/other --listen 10.77.0.9:6000 --closed >&2");
    laptop.refused("eggsctl ls / --shuckle 10.77.0.9:6000", "your login is for another cluster");
}

/// Simulates a reinstall by removing everything from the system disk. The service user gets a different ID,
/// which is simulated by changing the owner of the drives.
fn reinstall(server: &Machine) {
    server.ok("systemctl stop eggsfs.target && chown -R 4321:4321 /srv/0 /srv/1 /srv/2");
    server.ok("rm -r /etc/eggsfs /etc/systemd/system/eggs* /var/lib/eggsfs /run/home/.config");
    // Installing the package creates this directory.
    server.ok("install -d -m750 -o eggsfs -g eggsfs /var/lib/eggsfs");
}

const NOTHING_IS_SET_UP: &str = r#"test ! -e /etc/eggsfs && test -z "$(ls -A /var/lib/eggsfs)""#;

#[test]
fn a_reinstalled_system_is_told_to_restore() {
    let site = Site::new();
    let server = site.machine("server", 1);
    let laptop = site.machine("laptop", 2);
    server.init(ONE_PROCESS);
    let sum = server.store();
    log_in(&laptop, &server);
    server.ok("eggsctl backup now && cp /var/lib/eggsfs/secret /run/saved-secret");
    reinstall(&server);

    let restore = "eggsctl restore /srv/0 /srv/1 /srv/2 --data";
    server.refused(&format!("eggsctl host init {ONE_PROCESS} --dry-run"), restore);
    server.refused("eggsctl up --data /srv/up --disk /srv/0 /srv/1 /srv/2", restore);
    server.refused(
        "eggs-host --data /srv/own --disk /srv/0:FLASH --disk /srv/1:FLASH --disk /srv/2:FLASH",
        restore,
    );
    let said = server.run(&format!("eggsctl host init {ONE_PROCESS}")).code(1).stderr;
    server.ok(&format!("{NOTHING_IS_SET_UP} && test ! -e /srv/up && test ! -e /srv/own"));

    server.ok(&format!("{} --secret-file /run/saved-secret --yes", command_in(&said, "eggsctl restore")));
    server.init(ONE_PROCESS);
    server.ok("eggsctl gc run");
    server.assert_whole(&sum, 3);
    assert_eq!(laptop.ok(READ), sum);
}

#[test]
fn disks_of_another_cluster_cannot_join_but_can_be_restored_without_the_secret() {
    let site = Site::new();
    let server = site.machine("server", 1);
    let other = site.machine("other", 2);
    server.init(ONE_PROCESS);
    let sum = server.store();
    server.ok("eggsctl backup now");
    reinstall(&server);

    other.init(ONE_PROCESS);
    other.ok(
        "eggsctl up -d --data /srv/up --listen 127.0.0.1:6000 --disk /srv/8 && eggsctl down --data /srv/up",
    );
    other.refused("eggsctl disk add /srv/8", "eggsctl restore /srv/8 --data DIRECTORY");
    let join = format!("eggsctl host join {} {DISKS}", other.ok("eggsctl host invite").trim());
    let said = server.run(&join).code(1).stderr;
    server.ok(NOTHING_IS_SET_UP);

    let next = server.ok(&format!("{} --yes", command_in(&said, "eggsctl restore")));
    server.ok(&command_in(&next, "eggsctl host init"));
    server.ok("eggsctl gc run");
    server.assert_whole(&sum, 3);
}

#[test]
fn a_host_that_advertises_a_name_is_reached_by_ipv4_and_ipv6() {
    let site = Site::new();
    let server = site.machine("server", 1);
    let laptop = site.machine("laptop", 2);
    server.ok("ip addr add fd77::1/64 dev eth0 nodad && echo 10.77.0.1 server >> /etc/hosts");
    laptop.ok("ip addr add fd77::2/64 dev eth0 nodad && echo fd77::1 server >> /etc/hosts");
    server.init(ONE_PROCESS);
    server.ok("grep 'advertise = \"server:5000\"' /etc/eggsfs/host.toml");
    let sum = server.store();
    log_in(&laptop, &server);
    assert_eq!(laptop.ok(READ), sum);
    assert_eq!(laptop.ok("eggsctl cat /f --shuckle 10.77.0.1:5000 | cksum"), sum);
}

/// Starts MinIO on the machine, and creates the bucket `eggs`.
fn start_minio(server: &Machine) {
    // The machine has its own PATH, which does not include MinIO's directory.
    let path = std::env::var("PATH").unwrap();
    server.ok(&format!(
        "(PATH='{path}' {NO_METADATA} MINIO_ROOT_USER={ACCESS_KEY} MINIO_ROOT_PASSWORD={ACCESS_KEY} \
         MINIO_BROWSER=off MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off \
         minio server /srv/minio --quiet --address={MINIO} > /run/minio.log 2>&1 &)"
    ));
    server.ok(&format!(
        "curl -sSf --retry 60 --retry-delay 1 --retry-all-errors --aws-sigv4 aws:amz:us-east-1:s3 \
         -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -u {ACCESS_KEY}:{ACCESS_KEY} -X PUT http://{MINIO}/eggs"
    ));
}

/// Returns the command that writes the page's `cloud.env`, with the placeholders filled in.
fn cloud_env_command(page: &str, key: &str) -> String {
    let lines = page.lines().filter(|line| line.contains('=') && line.contains("YOUR-"));
    let variables = lines.map(str::trim).collect::<Vec<_>>().join(" ");
    let variables = variables
        .replace("YOUR-ENCRYPTION-KEY", key)
        .replace("YOUR-ACCESS-KEY", ACCESS_KEY)
        .replace("YOUR-SECRET-KEY", ACCESS_KEY)
        .replace("YOUR-REGION", "us-east-1")
        .replace("https://YOUR-PROVIDER", &format!("http://{MINIO}"));
    format!(r"(umask 077 && printf '%s\n' {variables} {NO_METADATA} > /etc/eggsfs/cloud.env)")
}

/// Runs step 6 of the home server guide against MinIO, and then both of its restores. The commands and the
/// contents of `cloud.env` are read from the page.
#[test]
fn cloud_backup_in_the_home_server_guide_restores_a_lost_machine() {
    let page = std::fs::read_to_string(checkout().join("docs/start/home-server.md")).unwrap();
    let (_, step) = page.split_once("\n## 6. ").expect("step 6");
    let command = |start: &str| {
        let typed = step.split('`').find(|code| code.starts_with(start)).expect(start);
        typed.replace("BUCKET", "eggs").replace("/disks/", "/srv/").replace("SECRET-COPY", "/run/secret")
    };
    let site = Site::new();
    let server = site.machine("server", 1);
    let run = |script: &str| server.ok(&format!("export {NO_METADATA} && {script}"));
    start_minio(&server);
    server.init("--replicas 1 --one-process --disk /srv/0:HDD /srv/1:HDD /srv/2:HDD");
    let sum = server.store();
    run("cp /var/lib/eggsfs/secret /run/secret");

    let key = run(&command("openssl rand"));
    let write_cloud_env = cloud_env_command(step, key.trim());
    run(&write_cloud_env);
    run(&command("eggsctl disk add"));
    run(&format!("{} --yes", command("eggsctl backup add")));

    // The first round loses only the system disk. The second round also loses all drives.
    for (lost_drives, restore, new_drives) in [
        ("", "eggsctl restore /disks/", ""),
        ("/srv/0 /srv/1 /srv/2", "eggsctl restore s3:", "--disk /srv/3:HDD /srv/4:HDD /srv/5:HDD"),
    ] {
        run(&command("eggsctl backup now"));
        run("systemctl stop eggsfs.target");
        run("rm -r /etc/eggsfs /etc/systemd/system/eggs* /run/home/.config");
        run(&format!("rm -r /var/lib/eggsfs {lost_drives}"));
        // Installing the package creates this directory.
        run("install -d -m750 -o eggsfs -g eggsfs /var/lib/eggsfs");
        run(&command("mkdir"));
        run(&write_cloud_env);
        let said = run(&format!("{} && {} --yes", command("set -a"), command(restore)));
        let init = said.lines().find(|line| line.starts_with("  eggsctl host init")).expect(&said);
        run(&format!("{init} --one-process {new_drives}"));
        assert_eq!(run(READ), sum);
        run("eggsctl gc run");
    }
}
