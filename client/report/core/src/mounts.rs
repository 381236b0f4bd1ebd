//! Mounts of the cluster on hosts.

use eggs_proto::pb;
use serde::Serialize;

use crate::age;

/// A directory of the cluster that programs of a host use as one of their own.
#[derive(Debug, Serialize)]
pub struct Mount {
    pub host: String,
    pub mountpoint: String,
    /// `HOST:PORT:/PATH`.
    pub source: String,
    pub read_only: bool,
    /// False if it has not reported for a while.
    pub alive: bool,
    pub last_seen_ms_ago: Option<u64>,
    pub process: u32,
    pub version: String,
    /// Requests of programs that wait for the cluster.
    pub waiting: u64,
    /// Errors that programs got, beside refusals.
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
