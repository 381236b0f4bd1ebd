//! The daemons of three hosts, each a process of its own.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use eggs_client::Options;
use eggs_proto::flags::writable;
use eggs_proto::limits::SHARDS;
use eggs_proto::pb;

use super::network::{HOSTS, Network, address};
use crate::cluster::{Cluster, secret};
use crate::process::{self, Process};

/// What runs on each host, in the order of its ports.
const PARTS: [&str; 4] = ["shuckle", "shard", "crossdir", "blockd"];
const FIRST_PORT: u16 = 5000;
/// Enough in all for the six blocks of RS(4,2).
const DISKS_PER_HOST: usize = 3;
/// The registry evens out what the hosts lead until they differ by less.
const UNEVEN_LEADERS: usize = 3;
/// A start that takes longer has failed.
const START_MAX: Duration = Duration::from_secs(120);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// It may be known to everybody, because only these namespaces reach the cluster.
const SECRET: &str = "be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c4be9c\n";

/// A cluster of three hosts. Its processes are killed when it is dropped.
pub struct Hosts {
    pub cluster: Cluster,
    _daemons: Vec<Daemon>,
}

struct Daemon {
    name: String,
    log: PathBuf,
    child: Process,
}

impl Hosts {
    /// Starts the daemons of a folder on all hosts, and waits until the cluster is whole.
    pub async fn start(network: &Network, programs: &Path, data: &Path) -> Result<Hosts> {
        std::fs::create_dir(data)?;
        let file = data.join("secret");
        std::fs::write(&file, SECRET)?;
        std::fs::set_permissions(&file, Permissions::from_mode(0o600))?;
        let shuckles: Vec<String> =
            (0..HOSTS).map(|host| format!("{}:{FIRST_PORT}", address(host))).collect();
        let mut daemons = Vec::new();
        for host in 0..HOSTS {
            let folder = data.join(format!("host-{}", host + 1));
            std::fs::create_dir(&folder)?;
            for (port, part) in (FIRST_PORT..).zip(PARTS) {
                let mut command = Command::new(programs.join(format!("eggs-{part}")));
                command.arg("--listen").arg(format!("{}:{port}", address(host)));
                command.arg("--host").arg(format!("host-{}", host + 1)).arg("--secret-file").arg(&file);
                add_options(&mut command, part, &folder, &shuckles.join(","));
                let (name, log) =
                    (format!("{part} of host {}", host + 1), folder.join(format!("{part}.log")));
                let output = File::create(&log)?;
                command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
                let child = network.on_host(host, || process::spawn(&mut command))?;
                daemons.push(Daemon { name, log, child });
            }
        }
        let processes = daemons.iter().map(|daemon| daemon.child.0.id()).collect();
        let cluster = Cluster::of_hosts(shuckles, processes, secret(data)?);
        tokio::select! {
            whole = wait_until_whole(&cluster) => whole?,
            ended = last_words(&mut daemons) => bail!("{ended}"),
        }
        Ok(Hosts { cluster, _daemons: daemons })
    }
}

fn add_options(command: &mut Command, part: &str, folder: &Path, shuckles: &str) {
    match part {
        "shuckle" => command.args(["--replicas", &HOSTS.to_string(), "--peers", shuckles]),
        _ => command.args(["--shuckle", shuckles]),
    };
    if part != "blockd" {
        command.arg("--data").arg(folder.join(part));
        return;
    }
    for disk in 0..DISKS_PER_HOST {
        let mut disk = folder.join(format!("disk-{disk}")).into_os_string();
        disk.push(":FLASH");
        command.arg("--disk").arg(disk);
    }
}

/// Waits until one of them has ended, and returns what it said last.
async fn last_words(daemons: &mut [Daemon]) -> String {
    loop {
        for daemon in daemons.iter_mut() {
            if let Ok(Some(status)) = daemon.child.0.try_wait() {
                let log = std::fs::read_to_string(&daemon.log).unwrap_or_default();
                let said = log.lines().next_back().unwrap_or_default();
                return format!("{} ended with {status}: {said}", daemon.name);
            }
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

async fn wait_until_whole(cluster: &Cluster) -> Result<()> {
    let client = cluster.client_with(|options| Options { timeout: START_MAX, ..options }).await?;
    let whole = client.wait_for(START_MAX, |map| is_whole(map).then_some(())).await?;
    client.close().await;
    whole.with_context(|| format!("three hosts are no whole cluster after {} s", START_MAX.as_secs()))
}

/// Whether every group has all its replicas, every host leads a third of the shards, and every disk takes blocks.
fn is_whole(map: &pb::ClusterMapReply) -> bool {
    let mut led = BTreeMap::<u64, usize>::new();
    for shard in map.groups.iter().filter(|place| place.group < u32::from(SHARDS)) {
        *led.entry(shard.leader).or_default() += 1;
    }
    let (least, most) = (led.values().min().copied(), led.values().max().copied());
    let is_even = least.zip(most).is_some_and(|(least, most)| most - least < UNEVEN_LEADERS);
    let is_replicated = |place: &pb::GroupPlace| place.alive && place.voters.len() == HOSTS;
    let disks = map.block_services.iter().filter(|disk| writable(disk.flags)).count();
    led.len() == HOSTS
        && led.values().sum::<usize>() == usize::from(SHARDS)
        && is_even
        && map.groups.iter().all(is_replicated)
        && disks == HOSTS * DISKS_PER_HOST
}
