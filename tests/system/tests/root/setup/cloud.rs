//! Runs step 6 of the home server guide against MinIO, and then both of its restores. The commands and the
//! contents of `cloud.env` are read from the page.

use eggs_tests::checkout;

use super::{Machine, Site};

const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED=true";
/// MinIO's dummy access key, which is also its secret key.
const ACCESS_KEY: &str = "eggs-test";
/// The address is in the machine's own network namespace, so the fixed port is always free.
const MINIO: &str = "127.0.0.1:9000";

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
        assert_eq!(run("eggsctl cat /f | cksum"), sum);
        run("eggsctl gc run");
    }
}
