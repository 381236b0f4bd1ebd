//! Real object storage servers on loopback, with dummy keys and usage reporting disabled. rclone serves as an
//! independent client.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::reserve_port;

/// A key id in the format that Garage requires.
const KEY_ID: &str = "GK0123456789abcdef01234567";
const ACCOUNT: &str = "eggs";
const REGION: &str = "us-east-1";
const START_MAX: Duration = Duration::from_secs(240);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Software {
    Minio,
    Garage,
    Azurite,
}

impl Software {
    fn program(self) -> &'static str {
        match self {
            Software::Minio => "minio",
            Software::Garage => "garage",
            Software::Azurite => "azurite-blob",
        }
    }

    /// Returns the name of the server or of rclone, whichever is first found to be missing from `PATH`.
    pub fn missing(self) -> Option<&'static str> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        [self.program(), "rclone"]
            .into_iter()
            .find(|name| !std::env::split_paths(&path).any(|folder| folder.join(name).is_file()))
    }
}

/// A server with one empty bucket, [`BucketServer::BUCKET`]. It is killed when dropped.
#[derive(Debug)]
pub struct BucketServer {
    software: Software,
    address: SocketAddr,
    folder: PathBuf,
    child: Child,
}

impl BucketServer {
    pub const BUCKET: &str = "eggs";
    /// A secret that is valid as both hexadecimal and Base64, so that all servers accept it.
    pub const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70123";

    /// Creates `folder` and starts the server in it.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(software: Software, folder: &Path) -> BucketServer {
        std::fs::create_dir_all(folder).expect("a folder");
        let address = reserve_port();
        let mut command = Command::new(software.program());
        match software {
            Software::Minio => {
                command.args([
                    "server",
                    "data",
                    "--quiet",
                    "--certs-dir=certs",
                    &format!("--address={address}"),
                ]);
                command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", Self::SECRET)]);
                command.envs(
                    ["MINIO_BROWSER", "MINIO_UPDATE", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")),
                );
            }
            Software::Garage => {
                let rpc = reserve_port();
                let secret = Self::SECRET;
                let settings = format!(
                    "metadata_dir = 'meta'\ndata_dir = 'data'\ndb_engine = 'sqlite'\nreplication_factor = 1\ncompression_level = 'none'\n\
                     rpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\nrpc_secret = '{secret}'\n\
                     [s3_api]\ns3_region = '{REGION}'\napi_bind_addr = '{address}'\n"
                );
                std::fs::write(folder.join("garage.toml"), settings).expect("settings");
                command.args(["--config=garage.toml", "server"]).env("RUST_LOG", "warn");
            }
            Software::Azurite => {
                command.args(["--blobHost", "127.0.0.1", "--blobPort", &address.port().to_string()]);
                command.args([
                    "--silent",
                    "--inMemoryPersistence",
                    "--disableTelemetry",
                    "--skipApiVersionCheck",
                ]);
                command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{}", Self::SECRET));
            }
        }
        let log = File::create(folder.join("log")).expect("a log");
        command.current_dir(folder).stdin(Stdio::null()).stdout(log.try_clone().expect("a log")).stderr(log);
        let child = command.spawn().unwrap_or_else(|error| panic!("{software:?}: {error}"));
        let mut server = BucketServer { software, address, folder: folder.to_owned(), child };
        let began = Instant::now();
        server.wait_until_it_listens(began);
        server.make_bucket(began);
        server
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// Waits before retrying a startup step that failed with `error`.
    fn pause(&self, began: Instant, error: &str) {
        assert!(began.elapsed() < START_MAX, "{:?} has not started: {error}\n{}", self.software, self.log());
        std::thread::sleep(Duration::from_millis(50));
    }

    fn wait_until_it_listens(&mut self, began: Instant) {
        while let Err(error) = TcpStream::connect(self.address) {
            if let Some(status) = self.child.try_wait().expect("the server's status") {
                panic!("{:?} at {} has ended with {status}\n{}", self.software, self.address, self.log());
            }
            self.pause(began, &error.to_string());
        }
    }

    fn make_bucket(&self, began: Instant) {
        let until_done = |command: &mut Command| loop {
            match command.output().expect("a program") {
                output if output.status.success() => {
                    return String::from_utf8_lossy(&output.stdout).into_owned();
                }
                output => self.pause(began, &String::from_utf8_lossy(&output.stderr)),
            }
        };
        if self.software != Software::Garage {
            until_done(self.rclone().args(["mkdir", &Self::remote("")]));
            return;
        }
        let garage = |words: &str| {
            until_done(
                Command::new("garage")
                    .current_dir(&self.folder)
                    .arg("--config=garage.toml")
                    .args(words.split(' ')),
            )
        };
        garage(&format!("layout assign --zone=z --capacity=100G {}", &garage("node id --quiet")[..16]));
        garage("layout apply --version=1");
        garage(&format!("key import --yes {KEY_ID} {}", Self::SECRET));
        garage(&format!("bucket create {}", Self::BUCKET));
        garage(&format!("bucket allow --read --write --owner {} --key={KEY_ID}", Self::BUCKET));
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn process_id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the URL that EggsFS uses for a path in the bucket.
    pub fn url(&self, path: &str) -> String {
        format!("{}://{}/{path}", if self.software == Software::Azurite { "az" } else { "s3" }, Self::BUCKET)
    }

    /// Returns the name that [`BucketServer::rclone`] uses for a path in the bucket.
    pub fn remote(path: &str) -> String {
        format!("server:{}/{path}", Self::BUCKET)
    }

    /// Returns the environment variables that point a program at `address`, which is the server's or a
    /// proxy's.
    pub fn variables(&self, address: SocketAddr) -> Vec<(&'static str, String)> {
        let url = format!("http://{address}");
        let secret = Self::SECRET.to_owned();
        if self.software == Software::Azurite {
            let endpoint = format!("{url}/{ACCOUNT}");
            return vec![
                ("AZURE_STORAGE_ACCOUNT", ACCOUNT.to_owned()),
                ("AZURE_STORAGE_KEY", secret),
                ("AZURE_STORAGE_ENDPOINT", endpoint),
            ];
        }
        let id = KEY_ID.to_owned();
        vec![
            ("AWS_ACCESS_KEY_ID", id),
            ("AWS_SECRET_ACCESS_KEY", secret),
            ("AWS_ENDPOINT_URL_S3", url),
            ("AWS_REGION", REGION.to_owned()),
        ]
    }

    /// Returns an rclone command in which the server is the remote `server:`.
    pub fn rclone(&self) -> Command {
        self.rclone_at(self.address)
    }

    /// Like `rclone`, but connects through a proxy at `address`.
    pub fn rclone_at(&self, address: SocketAddr) -> Command {
        let url = format!("http://{address}");
        let mut command = Command::new("rclone");
        let settings = match self.software {
            Software::Azurite => vec![("TYPE", "azureblob"), ("ACCOUNT", ACCOUNT), ("KEY", Self::SECRET)],
            _ => vec![
                ("TYPE", "s3"),
                ("PROVIDER", "Other"),
                ("REGION", REGION),
                ("ACCESS_KEY_ID", KEY_ID),
                ("SECRET_ACCESS_KEY", Self::SECRET),
            ],
        };
        command
            .envs(settings.into_iter().map(|(name, value)| (format!("RCLONE_CONFIG_SERVER_{name}"), value)));
        command.env(
            "RCLONE_CONFIG_SERVER_ENDPOINT",
            if self.software == Software::Azurite { format!("{url}/{ACCOUNT}") } else { url },
        );
        command.env("RCLONE_CONFIG", "/dev/null").env_remove("AWS_CA_BUNDLE");
        command
    }
}

impl Drop for BucketServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
