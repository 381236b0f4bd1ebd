//! Errors of cluster changes and waits.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_client::ClientError;
use eggs_proto::GroupId;
use eggs_shuckle_core::{kind_name, kind_of};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a change to the cluster, or from waiting for a change to finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("not finished after {:.0} s: {left}; the operation continues in the background", after.as_secs_f64())]
    TimedOut { after: Duration, left: String },
    #[error("not all shards have reported how their files are spread")]
    SpreadUnknown,
    #[error("{0}: it has no replicas yet: too few hosts have registered")]
    NoGroup(GroupId),
    #[error("{host}: no such host; the known hosts are {}", known.iter().cloned().collect::<Vec<_>>().join(", "))]
    NoHost { host: String, known: BTreeSet<String> },
    #[error("{host}: this host has no {} store, so it cannot hold {group}", kind_name(kind_of(*group).unwrap_or_default()))]
    NoStore { host: String, group: GroupId },
    #[error("{group}: it has no replica on {host}: it is on {hosts}")]
    NoReplica { group: GroupId, host: String, hosts: String },
    #[error("{group}: {host} already has a replica of it")]
    HasReplica { group: GroupId, host: String },
    #[error("{0}: its only replica cannot be removed: move it instead")]
    OnlyReplica(GroupId),
    /// The cluster or another caller has changed the requested replicas or leader of a group.
    #[error("{0}")]
    Overruled(String),
    #[error("{0}: no such disk")]
    NoDisk(String),
    #[error("{0}: no disks found on a host with this name")]
    NoDiskOnHost(String),
    #[error("{0}: several disks use this directory: specify the disk id, or HOST:/DIRECTORY")]
    AmbiguousDisk(String),
    /// The disk is still readable, so it should be drained instead of removed.
    #[error("{0}: it is still readable")]
    DiskReadable(String),
    #[error(
        "{0} disks would be removed at the same time: files with too little parity would be lost, even if one of the disks could be brought back online"
    )]
    SeveralDisks(usize),
    #[error("{0}: the cluster does not serve this bucket")]
    BucketNotServed(String),
    #[error("{bucket}: it is down: {why}")]
    BucketDown { bucket: String, why: String },
    #[error("no backup was created: {0}")]
    BackupFailed(String),
}
