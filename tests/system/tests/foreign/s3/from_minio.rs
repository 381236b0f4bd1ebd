//! Applications that were set up for MinIO. The gateway is started as the container image starts it, with
//! MinIO's command line and variables. The tests themselves are in the Python files that are named here.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use eggs_testkit::{BucketServer, Software};
use eggs_tests::{
    Process, TOO_LONG, Up, binary, checkout, program, reserve_port, run, runtime, scratch, until_upgraded,
};

use super::beside_minio::add_minio;
use super::{Cluster, Key, beside, passes};

/// Returns the image's command `server`, for the volume `folder/volume`.
fn server(folder: &Path, address: SocketAddr) -> Command {
    let mut command = script(folder, "server");
    command.arg(folder.join("volume"));
    command.args(["--console-address", ":9001", "--address", &address.to_string()]);
    command
}

/// Returns a command that runs the image's script under one of its names.
fn script(folder: &Path, name: &str) -> Command {
    let script = folder.join(name);
    fs::copy(checkout().join("deploy/container/minio.sh"), &script).unwrap();
    let mut command = Command::new("sh");
    for (name, value) in program("eggsctl").get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let path =
        format!("{}:{}", binary("eggsctl").parent().unwrap().display(), std::env::var("PATH").unwrap());
    command.env("PATH", path).env("EGGS_LISTEN", reserve_port().to_string());
    command.arg(script);
    command
}

fn start_as_minio() -> Cluster {
    let folder = scratch();
    let address = reserve_port();
    let key = Key { id: "minio-root".to_owned(), secret: "minio-passphrase".to_owned() };
    fs::create_dir_all(folder.path().join("volume/by-mkdir")).unwrap();
    let mut command = server(folder.path(), address);
    let variables = folder.path().join("variables");
    fs::write(&variables, format!("# A comment\n\nexport MINIO_ROOT_PASSWORD=\"{}\"\r\n", key.secret))
        .unwrap();
    let user = folder.path().join("user");
    fs::write(&user, format!(" {} \r\n", key.id)).unwrap();
    command.env("MINIO_ROOT_USER_FILE", user).env("MINIO_CONFIG_ENV_FILE", variables);
    command.env("MINIO_DEFAULT_BUCKETS", "by-variable");
    let up = Up::ready(Process::spawn("server", &mut command), &folder.path().join("volume/.eggsfs"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl().with_secret(up.data().join("secret")).in_folder(folder.path());
    assert_eq!(ctl.names("/"), ["by-mkdir", "by-variable"]);
    Cluster { up, ctl, address, key, folder }
}

#[test]
fn minios_data_and_several_drives_are_rejected() {
    let folder = scratch();
    fs::create_dir_all(folder.path().join("old/.minio.sys")).unwrap();
    for (volumes, message) in [
        ("old", "has MinIO's data"),
        ("one two", "only one data directory"),
        ("drive{1...4}", "several drives"),
    ] {
        let mut by_arguments = script(folder.path(), "server");
        by_arguments.args(volumes.split(' ')).arg(format!("--address={}", reserve_port()));
        let mut by_variable = server(folder.path(), reserve_port());
        by_variable.env("MINIO_VOLUMES", volumes);
        for mut command in [by_arguments, by_variable] {
            let refusal = run(command.current_dir(folder.path()), b"", TOO_LONG).code(2);
            assert!(refusal.stderr.contains(message), "{volumes}: {}", refusal.stderr);
        }
    }
}

#[test]
fn minios_spellings_of_options_are_translated() {
    let folder = scratch();
    // In place of `eggsctl`, this program prints its arguments.
    std::os::unix::fs::symlink("/bin/echo", folder.path().join("eggsctl")).unwrap();
    fs::create_dir_all(folder.path().join("settings/certs")).unwrap();
    fs::write(folder.path().join("settings/certs/public.crt"), "").unwrap();
    let mut command = script(folder.path(), "minio");
    command.args(
        "--quiet --config-dir settings server -address :9100 volume --json=true --idle-timeout 1m".split(' '),
    );
    command.current_dir(folder.path()).envs([
        ("PATH", format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap()).as_str()),
        ("MINIO_DOMAIN", "s3.test:9100,http://other,192.0.2.1"),
        ("MINIO_API_CORS_ALLOW_ORIGIN", "*.example.com, app.test,http://[::1]:3000"),
    ]);
    assert_eq!(
        run(&mut command, b"", TOO_LONG).code(0).text().trim(),
        "up --closed --data volume/.eggsfs --s3 0.0.0.0:9100 \
         --s3-cors-origin http://*.example.com,https://*.example.com --s3-cors-origin http://[::1]:3000 \
         --s3-domain s3.test \
         --s3-tls-certificate settings/certs/public.crt --s3-tls-key settings/certs/private.key"
    );
}

#[test]
fn incomplete_credentials_never_become_the_default_ones() {
    let folder = scratch();
    fs::write(folder.path().join("empty"), "\n").unwrap();
    fs::write(folder.path().join("script"), "MINIO_ROOT_USER=admin\nsource other\n").unwrap();
    for (name, value, message) in [
        ("MINIO_CONFIG_ENV_FILE", "missing", "is not a file"),
        ("MINIO_CONFIG_ENV_FILE", "script", "line 2 of script"),
        ("MINIO_ROOT_USER_FILE", "missing", "does not exist"),
        ("MINIO_SECRET_KEY_FILE", "empty", "is empty"),
        ("MINIO_ACCESS_KEY", "admin", "set both"),
        ("MINIO_ROOT_PASSWORD", "passphrase", "set both"),
    ] {
        let mut command = server(folder.path(), reserve_port());
        let refusal = run(command.current_dir(folder.path()).env(name, value), b"", TOO_LONG).code(2);
        assert!(refusal.stderr.contains(message), "{name}: {}", refusal.stderr);
    }
}

#[test]
fn bucket_policies_map_to_grants_and_keys_have_chosen_secrets() {
    let cluster = start_as_minio();
    passes(cluster.pytest().arg(beside("policies.py")));
    cluster.ctl.assert_clean();
}

#[test]
fn documented_setups_work_with_both_minio_and_eggsfs() {
    let folder = scratch();
    let minio = BucketServer::start(Software::Minio, folder.path());
    let cluster = start_as_minio();
    let mut pytest = cluster.pytest();
    add_minio(&mut pytest, &minio);
    passes(pytest.arg(beside("applications.py")));
    cluster.ctl.assert_clean();
}
