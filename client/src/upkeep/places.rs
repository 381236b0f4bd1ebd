//! Access to the folder `backup` of a disk or a bucket, through its block service.
//!
//! Block services accept these requests only from daemons. A place (backup location) therefore has its own
//! connection, which is always encrypted and presents the pass (access token) derived from the cluster
//! secret, even in an open cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_backup_core::place::DELETE_MAX;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_proto::pb::backup_files_request::Op;
use eggs_proto::{BlockError, BlockServiceId, ServiceError as _, pb};
use eggs_wire::{Channel, entropy, reason};
use eggs_wire_core::retry::Backoff;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tonic::Code;

use crate::connection::peer::BLOCKS;
use crate::contents::blocks;
use crate::upkeep::Upkeep;
use crate::{Client, ClusterSecret};

/// Timeout of one attempt, and the time after which no further attempt is started. The limit for a bucket is
/// longer, because its service retries its own requests in the meantime.
const DISK_PATIENCE: Duration = Duration::from_secs(30);
const BUCKET_PATIENCE: Duration = Duration::from_secs(120);
/// Number of attempts for one request. A bucket gets one more attempt for each additional host.
const ATTEMPTS: usize = 4;
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A place (disk or bucket) that stores backups in a running cluster. Clones share their connection.
#[derive(Debug, Clone)]
pub struct ServedPlace {
    client: Client,
    service: BlockServiceId,
    /// The most recently used host, and the connection to it.
    last: Arc<Mutex<Option<(String, Channel)>>>,
}

/// Why an attempt has failed.
enum PlaceAttemptError {
    /// A transient failure: another attempt, or another host of a bucket, may succeed.
    Transient(String),
    Permanent(PlaceError),
}

impl Upkeep {
    /// Returns a handle to the backups on a disk or in a bucket. Sends no request.
    pub fn backup_place(&self, id: BlockServiceId) -> ServedPlace {
        ServedPlace { client: self.client.clone(), service: id, last: Arc::default() }
    }
}

impl ServedPlace {
    /// Sends a request, with retries. Every request is safe to repeat, because backup files never change.
    fn ask(&self, op: Op) -> BoxFuture<'_, Result<pb::BackupFilesReply, PlaceError>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            let began = Instant::now();
            let mut backoff = Backoff::between(PAUSE_MIN, PAUSE_MAX);
            let mut failures = 0;
            loop {
                let map = shared.map();
                let hosts = map.hosts_of(self.service);
                let patience = if map.is_bucket(self.service) { BUCKET_PATIENCE } else { DISK_PATIENCE };
                let tried = match self.choose(&hosts, failures) {
                    Some(host) => self.attempt(host, op.clone(), patience).await,
                    None => Err(PlaceAttemptError::Transient(format!(
                        "{} is not in the cluster map",
                        self.service
                    ))),
                };
                let why = match tried {
                    Ok(reply) => return Ok(reply),
                    Err(PlaceAttemptError::Permanent(error)) => return Err(error),
                    Err(PlaceAttemptError::Transient(why)) => why,
                };
                failures += 1;
                // Try a second host of a bucket even if the first host was unresponsive for the whole
                // timeout.
                let is_late = began.elapsed() >= patience && failures >= hosts.len().min(2);
                if is_late || failures >= ATTEMPTS + hosts.len().saturating_sub(1) {
                    return Err(PlaceError::Failed(why));
                }
                tokio::time::sleep(backoff.pause(entropy())).await;
                shared.renew_within(map.fetched, PAUSE_MAX).await;
            }
        })
    }

    /// Returns the most recently used host, or the next host after a failure.
    fn choose<'a>(&self, hosts: &[&'a str], failures: usize) -> Option<&'a str> {
        let last = self.last.lock().as_ref().and_then(|(last, _)| hosts.iter().position(|host| host == last));
        let index = last.map_or(0, |last| last + usize::from(failures > 0));
        hosts.get(index).or(hosts.first()).copied()
    }

    fn channel(&self, host: &str) -> Result<Channel, String> {
        if let Some((_, channel)) = self.last.lock().as_ref().filter(|(last, _)| last == host) {
            return Ok(channel.clone());
        }
        let shared = &self.client.shared;
        let trust = shared.options.secret.as_ref().and_then(ClusterSecret::trust);
        let trust = trust.ok_or("permission denied: backups need the cluster secret")?.as_if_closed();
        let dialed = shared.peer(host).map_err(|error| error.to_string())?.dialed;
        let channel =
            eggs_wire::connect(&dialed, &BLOCKS, Some(&trust)).map_err(|error| error.to_string())?;
        *self.last.lock() = Some((host.to_owned(), channel.clone()));
        Ok(channel)
    }

    async fn attempt(
        &self,
        host: &str,
        op: Op,
        patience: Duration,
    ) -> Result<pb::BackupFilesReply, PlaceAttemptError> {
        let failed = |why| PlaceAttemptError::Permanent(PlaceError::Failed(why));
        let mut client = blocks::client(self.channel(host).map_err(failed)?);
        let header = Some(self.client.shared.header());
        let request = pb::BackupFilesRequest { header, block_service: self.service.0, op: Some(op) };
        let mut reply = match tokio::time::timeout(patience, client.backup(request)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) => {
                let why = format!("{host}: {}", reason(&status));
                let is_refused = matches!(status.code(), Code::PermissionDenied | Code::OutOfRange);
                return Err(if is_refused { failed(why) } else { PlaceAttemptError::Transient(why) });
            }
            Err(_) => {
                return Err(PlaceAttemptError::Transient(format!(
                    "{host}: no reply in {} s",
                    patience.as_secs()
                )));
            }
        };
        let Some(error) = reply.error.take() else { return Ok(reply) };
        Err(match BlockError::from_code(error.code) {
            Some(BlockError::UnknownBlock) => PlaceAttemptError::Permanent(PlaceError::Missing),
            Some(BlockError::Corrupt) => PlaceAttemptError::Permanent(PlaceError::Corrupt),
            Some(BlockError::Busy | BlockError::UnknownBlockService | BlockError::Io) => {
                PlaceAttemptError::Transient(error.message)
            }
            _ => failed(error.message),
        })
    }
}

impl BackupStorage for ServedPlace {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), PlaceError> {
        let file = pb::BackupFile { name: name.to_owned(), crc: crc32fast::hash(&bytes), data: bytes };
        if self.ask(Op::Put(file)).await?.has_other_bytes { Err(PlaceError::Exists) } else { Ok(()) }
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        Ok(self.ask(Op::Get(name.to_owned())).await?.data)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        let mut names = Vec::new();
        let mut page = String::new();
        loop {
            let reply = self.ask(Op::List(page)).await?;
            names.extend(reply.names);
            page = reply.next_page;
            if page.is_empty() {
                return Ok(names);
            }
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        for names in names.chunks(DELETE_MAX) {
            self.ask(Op::Delete(pb::BackupNames { names: names.to_vec() })).await?;
        }
        Ok(())
    }
}
