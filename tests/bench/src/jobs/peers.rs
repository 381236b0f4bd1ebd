//! The other filesystems that the suite starts itself, so that they get the same delays as the cluster.
//!
//! Their servers run in the network namespace of the cluster, which has no route to other machines and in
//! which their default ports are free. Usage reports are disabled.

use std::fs::File;
use std::net::{Ipv4Addr, TcpStream};

use anyhow::Result;
use clap::ValueEnum;
use eggs_tests::Readiness;

use super::place::{Kind, Place};
use crate::cluster::Scratch;
use crate::mount::mounted::Mounted;
use crate::s3::endpoint::output;
use crate::s3::servers::{KEY_ID, Peer, SECRET};

const REDIS_PORT: u16 = 6379;
const MINIO_PORT: u16 = 9000;
const FILER_PORT: u16 = 8888;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "lower")]
pub enum PeerSystem {
    /// JuiceFS with contents in MinIO, and metadata in Redis with `appendfsync always`
    JuiceFsMinio,
    /// SeaweedFS with `fs.configure -fsync`; its metadata store does not sync
    SeaweedFs,
}

/// The servers of another filesystem. They are killed when this is dropped.
pub struct PeerServers {
    suffix: String,
    peer: Peer,
    /// The command line that mounts the filesystem at `mount`, in the peer's folder.
    mount_words: String,
}

impl PeerServers {
    pub fn start(system: PeerSystem, scratch: &Scratch, ip: Ipv4Addr) -> Result<PeerServers> {
        let name = format!("{system:?}").to_lowercase();
        let mut peer = Peer::create(scratch.fresh(&name)?)?;
        let mount_words = match system {
            PeerSystem::JuiceFsMinio => start_juicefs(&mut peer, ip)?,
            PeerSystem::SeaweedFs => start_seaweedfs(&mut peer, ip)?,
        };
        Ok(PeerServers { suffix: format!("_{name}"), peer, mount_words })
    }

    /// Mounts the filesystem from the calling thread's network namespace.
    pub fn mount(&self) -> Result<Place> {
        let mountpoint = self.peer.folder.join("mount");
        let mounted = Mounted::start(self.peer.command(&self.mount_words), &mountpoint, Readiness::Answers)?;
        Ok(Place::new(&self.suffix, Kind::Peer(Some(Box::new(mounted))), &mountpoint))
    }
}

/// Starts MinIO and Redis, formats a volume, and returns the command line that mounts it.
fn start_juicefs(peer: &mut Peer, ip: Ipv4Addr) -> Result<String> {
    peer.minio((ip, MINIO_PORT).into(), "data")?;
    peer.redis_at((ip, REDIS_PORT).into())?;
    let names = format!("redis://{ip}:{REDIS_PORT}/1");
    let format = format!(
        "juicefs --no-agent format --storage=minio --bucket=http://{ip}:{MINIO_PORT}/juicefs \
         --access-key={KEY_ID} --secret-key={SECRET} {names} juicefs"
    );
    peer.until(|| output(&mut peer.command(&format)))?;
    Ok(format!(
        "juicefs --no-agent mount --no-usage-report --no-syslog --log=mount.log --metrics=127.0.0.1:0 \
         --cache-size=0 --cache-dir=cache --backup-meta=0 {names} mount"
    ))
}

/// Starts SeaweedFS, and returns the command line that mounts it.
fn start_seaweedfs(peer: &mut Peer, ip: Ipv4Addr) -> Result<String> {
    peer.spawn(&mut peer.command(&format!(
        "weed -logtostderr server -dir=. -ip={ip} -ip.bind={ip} -master.telemetry=false \
         -master.volumeSizeLimitMB=1024 -volume.max=0 -filer -filer.localSocket=filer.sock"
    )));
    peer.until(|| Ok(TcpStream::connect((ip, FILER_PORT))?))?;
    let commands = peer.folder.join("commands");
    std::fs::write(&commands, "fs.configure -locationPrefix=/ -fsync -apply\n")?;
    let shell = format!("weed shell -master={ip}:9333 -filer={ip}:{FILER_PORT}");
    peer.until(|| output(peer.command(&shell).stdin(File::open(&commands)?)))?;
    // The first write creates the volumes, which must not count as part of a job.
    let first = format!("curl --disable -sSf --upload-file commands http://{ip}:{FILER_PORT}/first");
    peer.until(|| output(&mut peer.command(&first)))?;
    Ok(format!(
        "weed -logtostderr mount -filer={ip}:{FILER_PORT} -dir=mount -cacheDir=cache -localSocket=mount.sock"
    ))
}
