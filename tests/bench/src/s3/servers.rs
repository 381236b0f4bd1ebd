//! Starts each system under test. Peers are configured to sync as much as they can, listen on loopback and
//! send no usage reports. All other settings are their defaults.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use eggs_tests::{Process, reserve_port};

use super::endpoint::{BUCKET, Endpoint, OTHER_BUCKET, REGION, output, program};
use crate::Setup;
use crate::cluster::Cluster;

/// Dummy credentials, in the format that Garage requires.
pub const KEY_ID: &str = "GK0123456789abcdef01234567";
pub const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70123";
const START_MAX: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    Eggs,
    OneCopy,
    Limited,
    Minio,
    MinioParity,
    Garage,
    SeaweedFs,
    JuiceFs,
}

impl System {
    /// The systems measured in every row. EggsFS comes first.
    pub const USUAL: &[System] =
        &[System::Eggs, System::Minio, System::Garage, System::SeaweedFs, System::JuiceFs];
    pub const PEERS_THAT_SYNC: &[System] = &[System::Minio, System::Garage];

    pub fn name(self) -> &'static str {
        self.described().0
    }

    /// Describes the system's redundancy, and what it syncs before it replies.
    pub fn promise(self) -> &'static str {
        self.described().1
    }

    fn described(self) -> (&'static str, &'static str) {
        match self {
            System::Eggs => ("eggsfs", "any two disks may be lost; syncs contents and names"),
            System::OneCopy => ("one_copy", "EggsFS with one copy; syncs contents and names"),
            System::Limited => {
                ("limited", "EggsFS for a user who has only a grant; syncs contents and names")
            }
            System::Minio => ("minio", "one copy; syncs contents and their metadata, but no directory"),
            System::MinioParity => ("minio_parity", "any two of six disks may be lost; syncs as minio"),
            System::Garage => ("garage", "one copy; syncs contents and names"),
            System::SeaweedFs => ("seaweedfs", "one copy; syncs names in Redis, but in 4.18 no contents"),
            System::JuiceFs => ("juicefs", "one copy; syncs names in Redis, but no contents"),
        }
    }

    fn programs(self) -> &'static [&'static str] {
        match self {
            System::Eggs | System::OneCopy | System::Limited => &[],
            System::Minio | System::MinioParity => &["minio"],
            System::Garage => &["garage"],
            System::SeaweedFs => &["weed", "redis-server"],
            System::JuiceFs => &["juicefs", "redis-server"],
        }
    }
}

pub struct Servers {
    /// Endpoints of the systems that are installed.
    pub endpoints: Vec<(System, Endpoint)>,
    cluster: Cluster,
    _peers: Vec<Peer>,
}

impl Servers {
    /// Starts the systems, each with two empty buckets.
    pub async fn start(setup: &Setup, systems: impl Iterator<Item = System>) -> Result<Servers> {
        let data = setup.scratch.fresh("cluster")?;
        let address = reserve_port();
        let cluster = Cluster::start_with_gateway(&setup.eggsctl, &data, address)?;
        let mut endpoints = Vec::new();
        let mut peers = Vec::new();
        let (own, others): (BTreeSet<_>, BTreeSet<_>) =
            systems.partition(|system| system.programs().is_empty());
        for system in others {
            if let Some(missing) = system.programs().iter().find(|name| !is_installed(name)) {
                eprintln!("{missing} is not in PATH, so {} is left out", system.name());
                continue;
            }
            let mut peer = Peer::create(setup.scratch.fresh(system.name())?)?;
            endpoints.push((system, peer.start(system).with_context(|| system.name())?));
            peers.push(peer);
        }
        cluster.settle().await;
        let eggsctl = |words: &str| {
            let mut command = Command::new(&setup.eggsctl);
            command.env("EGGS_SHUCKLE", cluster.address()?).env("EGGS_SECRET_FILE", data.join("secret"));
            output(command.env_remove("EGGS_LOGIN_FILE").args(words.split(' ')))
        };
        for system in own {
            let name = system.name();
            eggsctl(&format!("mkdir /{name} /{name}/{BUCKET} /{name}/{OTHER_BUCKET}"))?;
            eggsctl(&format!(
                "user add {name} --role {}",
                if system == System::Limited { "none" } else { "writer" }
            ))?;
            match system {
                System::OneCopy => drop(eggsctl(&format!("policy set /{name} span=4K:inline,64M:mirror1"))?),
                System::Limited => drop(eggsctl(&format!("grant {name} /{name} writer"))?),
                _ => {}
            }
            let key = eggsctl(&format!("s3 key add {name} --root /{name} --json"))?;
            let processes = Vec::from_iter(cluster.pid());
            endpoints.push((system, Endpoint { processes, ..Endpoint::with_key(address, &key)? }));
        }
        Ok(Servers { endpoints, cluster, _peers: peers })
    }

    pub fn stop(self) {
        self.cluster.stop();
    }
}

/// The processes of another system. They are killed when it is dropped.
pub struct Peer {
    pub folder: PathBuf,
    processes: Vec<Process>,
}

impl Peer {
    /// Creates the folder in which the peer's programs run.
    pub fn create(folder: PathBuf) -> Result<Peer> {
        std::fs::create_dir(&folder)?;
        Ok(Peer { folder, processes: Vec::new() })
    }

    fn start(&mut self, system: System) -> Result<Endpoint> {
        let address = reserve_port();
        match system {
            System::Minio => self.minio(address, "data")?,
            System::MinioParity => self.minio(address, "disk{1...6}")?,
            System::Garage => self.garage(address)?,
            System::SeaweedFs => self.seaweedfs(address)?,
            _ => self.juicefs(address)?,
        }
        let processes = self.processes.iter().map(Process::id).collect();
        let endpoint = Endpoint { address, key_id: KEY_ID.to_owned(), secret: SECRET.to_owned(), processes };
        let sample = self.folder.join("sample");
        std::fs::write(&sample, [b'x'; 64 << 10])?;
        for bucket in [BUCKET, OTHER_BUCKET] {
            self.until(|| output(endpoint.s5cmd().args(["mb", &format!("s3://{bucket}")])))?;
            // SeaweedFS creates a bucket's volumes when the first object is written.
            let first = format!("s3://{bucket}/first");
            self.until(|| output(endpoint.s5cmd().arg("cp").arg(&sample).arg(&first)))?;
        }
        Ok(endpoint)
    }

    pub fn minio(&mut self, address: SocketAddr, disks: &str) -> Result<()> {
        let mut command = self.command(&format!("minio server {disks} --quiet --address={address}"));
        // MinIO needs `MINIO_CI_CD` to accept several disks on the root filesystem.
        command
            .envs(["MINIO_BROWSER", "MINIO_UPDATE", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")))
            .env("MINIO_CI_CD", "on");
        self.spawn(command.envs((disks != "data").then_some(("MINIO_STORAGE_CLASS_STANDARD", "EC:2"))));
        Ok(())
    }

    fn garage(&mut self, address: SocketAddr) -> Result<()> {
        let rpc = reserve_port();
        let settings = format!(
            "metadata_dir = 'meta'\ndata_dir = 'data'\nmetadata_fsync = true\ndata_fsync = true\n\
             replication_factor = 1\ncompression_level = 'none'\n\
             rpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = '{REGION}'\napi_bind_addr = '{address}'\n"
        );
        std::fs::write(self.folder.join("garage.toml"), settings)?;
        self.spawn(self.command("garage --config=garage.toml server").env("RUST_LOG", "warn"));
        let garage = |words: &str| {
            self.until(|| output(&mut self.command(&format!("garage --config=garage.toml {words}"))))
        };
        garage(&format!("layout assign --zone=z --capacity=1T {:.16}", garage("node id --quiet")?))?;
        garage("layout apply --version=1")?;
        garage(&format!("key import --yes {KEY_ID} {SECRET}"))?;
        garage(&format!("key allow --create-bucket {KEY_ID}")).map(drop)
    }

    /// Starts SeaweedFS with its metadata in Redis, because its own metadata store never syncs. The gateway
    /// of version 4.18 ignores the `fsync` setting for contents.
    fn seaweedfs(&mut self, address: SocketAddr) -> Result<()> {
        let settings = format!("[redis2]\nenabled = true\naddress = '{}'\n", self.redis()?);
        std::fs::write(self.folder.join("filer.toml"), settings)?;
        let [master, master_rpc, volume, volume_rpc, filer, filer_rpc, s3_rpc] =
            [(); 7].map(|()| reserve_port().port());
        let mut server = self.command(&format!(
            "weed -logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=1024 \
             -master.port={master} -master.port.grpc={master_rpc} -volume.port={volume} -volume.port.grpc={volume_rpc} -volume.max=0 \
             -filer -filer.port={filer} -filer.port.grpc={filer_rpc} -filer.localSocket=filer.sock \
             -s3 -s3.port={} -s3.port.grpc={s3_rpc} -s3.port.iceberg=0 -s3.localSocket=s3.sock",
            address.port()
        ));
        self.spawn(server.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)]));
        self.until(|| Ok(TcpStream::connect(address)?))?;
        let commands = self.folder.join("commands");
        std::fs::write(&commands, "fs.configure -locationPrefix=/ -fsync -apply\n")?;
        let shell = format!(
            "weed shell -master=127.0.0.1:{master}.{master_rpc} -filer=127.0.0.1:{filer}.{filer_rpc}"
        );
        output(self.command(&shell).stdin(File::open(commands)?)).map(drop)
    }

    fn juicefs(&mut self, address: SocketAddr) -> Result<()> {
        let names = format!("redis://{}/1", self.redis()?);
        let mut format =
            self.command(&format!("juicefs --no-agent format --storage=file {names} juicefs --bucket"));
        output(format.arg(self.folder.join("data/")))?;
        self.spawn(&mut self.command(&format!(
            "juicefs --no-agent gateway --no-usage-report --no-banner --multi-buckets --log=gateway.log --metrics=127.0.0.1:0 \
             --cache-size=0 --cache-dir=cache --backup-meta=0 {names} {address}"
        )));
        Ok(())
    }

    fn redis(&mut self) -> Result<SocketAddr> {
        let address = reserve_port();
        self.redis_at(address)?;
        Ok(address)
    }

    pub fn redis_at(&mut self, address: SocketAddr) -> Result<()> {
        // In protected mode, Redis would refuse clients from another network namespace.
        let words = format!(
            "redis-server --bind {} --port {} --protected-mode no --appendonly yes --appendfsync always",
            address.ip(),
            address.port()
        );
        self.spawn(self.command(&words).args(["--save", ""]));
        self.until(|| Ok(TcpStream::connect(address)?)).map(drop)
    }

    pub fn command(&self, words: &str) -> Command {
        let (name, arguments) = words.split_once(' ').unwrap_or((words, ""));
        let mut command = program(name);
        command.args(arguments.split_whitespace()).current_dir(&self.folder).env("HOME", &self.folder);
        // The JuiceFS gateway is based on MinIO.
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)]);
        command
    }

    pub fn spawn(&mut self, command: &mut Command) {
        let name = command.get_program().display().to_string();
        self.processes.push(Process::spawn(&name, command));
    }

    /// Repeats `work` until the server has started.
    pub fn until<T>(&self, work: impl Fn() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            match work() {
                Err(_) if began.elapsed() < START_MAX => std::thread::sleep(Duration::from_millis(200)),
                done => {
                    return done.with_context(|| {
                        self.processes.iter().map(Process::said).collect::<Vec<_>>().join("\n")
                    });
                }
            }
        }
    }
}

fn is_installed(name: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .any(|folder| folder.join(name).is_file())
}
