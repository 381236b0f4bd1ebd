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
    let script = folder.join("server");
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
    command.arg(script).arg(folder.join("volume"));
    command.args(["--console-address", ":9001", "--address", &address.to_string()]);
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
    command.env("MINIO_ROOT_USER", &key.id).env("MINIO_CONFIG_ENV_FILE", variables);
    command.env("MINIO_DEFAULT_BUCKETS", "by-variable");
    let up = Up::ready(Process::spawn("server", &mut command), &folder.path().join("volume/.eggsfs"));
    runtime().block_on(async { until_upgraded(&up.client().await).await });
    let ctl = up.ctl().with_secret(up.data().join("secret")).in_folder(folder.path());
    assert_eq!(ctl.names("/"), ["by-mkdir", "by-variable"]);
    Cluster { up, ctl, address, key, folder }
}

#[test]
fn volume_with_minios_data_is_rejected() {
    let folder = scratch();
    fs::create_dir_all(folder.path().join("volume/.minio.sys")).unwrap();
    let refusal = run(&mut server(folder.path(), reserve_port()), b"", TOO_LONG).code(2);
    assert!(refusal.stderr.contains("has MinIO's data"), "{}", refusal.stderr);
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
