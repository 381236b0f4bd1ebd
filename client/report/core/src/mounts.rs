//! Mounts of the cluster on hosts.

use eggs_proto::pb;
use serde::Serialize;

use crate::age;

/// A directory of the cluster that is mounted on a host.
#[derive(Debug, Serialize)]
pub struct Mount {
    pub host: String,
    pub mountpoint: String,
    /// The mounted directory, as `HOST:PORT:/PATH`.
    pub source: String,
    pub read_only: bool,
    /// False if the mount has not reported for a while.
    pub alive: bool,
    pub last_seen_ms_ago: Option<u64>,
    pub process: u32,
    pub version: String,
    /// Number of requests from programs that are waiting for the cluster.
    pub waiting: u64,
    /// Number of errors that programs got, not counting ordinary rejections.
    pub errors: u64,
    pub last_error: String,
}

impl Mount {
    pub fn of(map: &pb::ClusterMapReply, info: &pb::MountInfo) -> Mount {
        let mount = info.mount.clone().unwrap_or_default();
        Mount {
            host: mount.host,
            mountpoint: mount.mountpoint,
            source: mount.source,
            read_only: mount.read_only,
            alive: info.alive,
            last_seen_ms_ago: age(map, info.last_seen),
            process: mount.process,
            version: mount.version,
            waiting: mount.waiting,
            errors: mount.errors,
            last_error: mount.last_error,
        }
    }
}
