//! Checks purges for users with grants, who cannot see all that needs an entry (GC-13, ADR 0057).
//!
//! The registry runs the check of the client library, as a client with the cluster secret.

use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ClientError, ClusterSecret};
use eggs_daemon::Secret;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{RegistryError, ServiceError, pb};
use tokio::sync::{OnceCell, Semaphore};

/// Further checks are refused as busy.
const CHECKS_MAX: usize = 256;
/// For one request to a shard. The caller asks again.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Purges {
    advertised: String,
    client: OnceCell<Client>,
    running: Semaphore,
}

impl Purges {
    pub fn new(advertised: &str) -> Purges {
        Purges {
            advertised: advertised.to_owned(),
            client: OnceCell::new(),
            running: Semaphore::new(CHECKS_MAX),
        }
    }

    /// The answer names only the snapshots that are `visible`.
    pub async fn check(
        &self,
        secret: &Secret,
        op: &pb::CheckPurge,
        visible: &[pb::Pin],
    ) -> Result<pb::PurgeCheck, pb::Error> {
        if op.entries.len() > BATCH_OPS_MAX {
            return Err(RegistryError::Malformed.with(format_args!("{} entries", op.entries.len())));
        }
        let _running = self.running.try_acquire().map_err(|_| RegistryError::Busy.with("too many purges"))?;
        let connect = || {
            let secret = ClusterSecret::new(secret.to_bytes());
            Client::builder().address(&self.advertised).secret(secret).timeout(TIMEOUT).connect()
        };
        let client = self.client.get_or_try_init(connect).await.map_err(|error| failed(&error))?;
        Upkeep::new(client).check_purge(op, visible).await.map_err(|error| failed(&error))
    }
}

/// The error may name what the user must not see, so only the log has it.
fn failed(error: &ClientError) -> pb::Error {
    tracing::info!(%error, "cannot check a purge");
    let code = if error.is_unreachable() { RegistryError::Busy } else { RegistryError::Malformed };
    code.with("cannot find out what is still needed")
}
