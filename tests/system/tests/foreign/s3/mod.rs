//! Tests of the S3 gateway with third-party programs. Each program gets an endpoint on loopback, a key, and
//! no other settings.
//!
//! `xtask/src/test/needs.rs` lists the programs. `EGGS_TEST_PYTHON` names a Python that has the modules of
//! `requirements.txt`, `EGGS_TEST_S3FS_PYTHON` a Python with the modules of `requirements-s3fs.txt`, and
//! `EGGS_TEST_NODE_MODULES` a directory with the modules of `javascript/package.json`.

mod beside_minio;
mod browsers;
mod clients;
mod compat;
mod crowd;
mod doors;
mod from_minio;
mod guard;
mod history_space;
mod little_memory;
mod model;
mod programs;
mod renewal;
mod root_key;
mod sdk;
mod suites;

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use eggs_tests::{
    Ctl, Process, TOO_LONG, Up, binary, checkout, program, reserve_port, run, runtime, scratch,
    until_upgraded, write_private,
};

/// Timeout for a whole test suite, long enough for any machine.
const SUITE_TOO_LONG: Duration = Duration::from_secs(900);

/// Options that make the collector and the eraser run frequently.
const QUICK: [&str; 2] = ["--collect-interval=200ms", "--garbage-interval=1s"];

/// An access key.
struct Key {
    id: String,
    secret: String,
}

impl Key {
    /// Creates a key. `words` are the arguments to `eggsctl s3 key add`.
    fn add(ctl: &Ctl, words: &str) -> Key {
        let key = ctl.run(format!("s3 key add --json {words}").split(' ')).code(0).json();
        let field = |name: &str| key[name].as_str().unwrap().to_owned();
        Key { id: field("access_key_id"), secret: field("secret_access_key") }
    }
}

/// A closed `eggsctl up --s3` cluster with no buckets. Data that no policy retains is collected within
/// seconds.
struct Cluster {
    up: Up,
    /// An `eggsctl` that uses the cluster's secret.
    ctl: Ctl,
    /// Address of the gateway in `up`.
    address: SocketAddr,
    /// Access key for the clients. Initially belongs to the user `tester`, a writer.
    key: Key,
    folder: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Cluster {
        Cluster::start_with(&QUICK, &[])
    }

    /// Starts a cluster, passing the options and variables to `up`.
    fn start_with(options: &[&str], variables: &[(&str, String)]) -> Cluster {
        let folder = scratch();
        let address = reserve_port();
        let s3 = format!("--s3={address}");
        let data = folder.path().join("data");
        let mut command = Up::command(&data, &["--closed", &s3]);
        command.args(options).env("EGGS_TEST_GRACE_SECONDS", "10").envs(variables.iter().cloned());
        let up = Up::ready(Process::spawn("up", &mut command), &data);
        runtime().block_on(async { until_upgraded(&up.client().await).await });
        let ctl = up.ctl().with_secret(up.data().join("secret")).in_folder(folder.path());
        let key = Key::add(&ctl, "tester --role writer");
        Cluster { up, ctl, address, key, folder }
    }

    /// Gives all programs the key of an admin, who may change the policies of buckets.
    fn with_admin_key(self) -> Cluster {
        Cluster { key: Key::add(&self.ctl, "keeper --role admin"), ..self }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts `eggs-s3` with the login of a gateway, and waits until it is ready.
    fn gateway(&self, address: SocketAddr, options: &[&str]) -> Process {
        Cluster::start_gateway(&mut self.gateway_command(address, options))
    }

    fn gateway_command(&self, address: SocketAddr, options: &[&str]) -> Command {
        let login = self.path("gateway.login");
        if !login.exists() {
            write_private(&login, &self.ctl.run(["user", "add", "gateway", "--gateway"]).code(0).text());
        }
        let mut command = program("eggs-s3");
        command.current_dir(self.folder.path()).arg("--login-file").arg(login).args(options);
        command.args([&format!("--listen={address}"), "--metrics-listen=127.0.0.1:0"]);
        command
    }

    fn start_gateway(command: &mut Command) -> Process {
        let gateway = Process::spawn("eggs-s3", command);
        gateway.wait_for("ready", TOO_LONG, |line| line.contains("ready address=").then_some(()));
        gateway
    }

    /// Returns a command whose environment has the access key and the address of the gateway in `up`.
    fn client(&self, name: impl AsRef<OsStr>) -> Command {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut command = Command::new(name);
        command.current_dir(self.folder.path()).env_clear().env("PATH", path).env("HOME", self.path(""));
        command.env("AWS_ENDPOINT_URL", format!("http://{}", self.address)).envs([
            ("AWS_ACCESS_KEY_ID", self.key.id.as_str()),
            ("AWS_SECRET_ACCESS_KEY", &self.key.secret),
            ("AWS_REGION", "us-east-1"),
            ("AWS_DEFAULT_REGION", "us-east-1"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ]);
        command
    }

    /// Returns a `client` command for Python. Scripts can also run `$EGGSCTL`, with the cluster's secret.
    fn python(&self) -> Command {
        let python = std::env::var_os("EGGS_TEST_PYTHON").expect("EGGS_TEST_PYTHON names a Python");
        let mut python = self.client(python);
        python.arg("-B").env("EGGSCTL", binary("eggsctl")).env("EGGS_SHUCKLE", self.up.address().to_string());
        python.env("EGGS_SECRET_FILE", self.up.data().join("secret"));
        python
    }

    /// Returns a `python` command that runs pytest.
    fn pytest(&self) -> Command {
        let mut python = self.python();
        python.args(["-m", "pytest", "--quiet", "--tb=short", "-p", "no:cacheprovider"]);
        python.arg("--basetemp").arg(self.path("pytest"));
        python
    }
}

/// Returns the path of a file in this module's source directory.
fn beside(name: &str) -> PathBuf {
    checkout().join("tests/system/tests/foreign/s3").join(name)
}

/// Runs a program that must exit with 0, and returns its output.
fn passes(command: &mut Command) -> String {
    let outcome = run(command, b"", SUITE_TOO_LONG);
    assert_eq!(outcome.code, Some(0), "{}\n{}", outcome.text(), outcome.stderr);
    outcome.text()
}
