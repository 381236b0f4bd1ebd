//! Protects backups during a drill. While the drill's hold lasts, the janitor removes no backup file, and
//! erases no block that the newest backups reference.
//!
//! The hold is short and is renewed periodically, so that a killed drill does not prevent space from being
//! freed for long.

use std::cell::Cell;
use std::time::Duration;

use eggs_client::Client;
use eggs_proto::pb::change_backups::Change;
use eggs_proto::{backups, pb};

use crate::error::{Error, Result};

const HOLD: Duration = Duration::from_secs(600);
const RENEWAL_PAUSE: Duration = Duration::from_secs(60);
/// Maximum time to wait for the janitor to acknowledge the hold that protects backups from deletion. The
/// janitor learns of the hold from the cluster map, and reports it in its next heartbeat.
const OBEYED_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct DrillHold<'a> {
    client: &'a Client,
    /// Expiry time of the drill's hold on the backups, as stored in `held_until` of [`pb::BackupSettings`].
    until: Cell<u64>,
}

impl<'a> DrillHold<'a> {
    pub async fn take(client: &'a Client) -> Result<DrillHold<'a>> {
        let hold = DrillHold { client, until: Cell::new(0) };
        hold.extend().await?;
        Ok(hold)
    }

    /// Waits until the janitor has acknowledged that it must not delete backups, and returns the first
    /// cluster map that shows the acknowledgement.
    pub async fn until_obeyed(&self) -> Result<pb::ClusterMapReply> {
        let until = self.until.get();
        let obeyed = async {
            loop {
                let map = self.client.cluster_map().await?;
                if backups::report(&map).is_some_and(|report| report.held_until >= until) {
                    return Ok(map);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(OBEYED_MAX, obeyed).await.unwrap_or(Err(Error::NoJanitor))
    }

    /// Periodically renews the hold that protects backups from deletion. Returns only when the hold has been
    /// lost.
    pub async fn keep(&self) -> Error {
        loop {
            tokio::time::sleep(RENEWAL_PAUSE).await;
            let renewed = async {
                self.check().await?;
                self.extend().await
            };
            match renewed.await {
                Ok(()) => {}
                // The hold on the backups lasts long enough to survive several failed renewals, and the next
                // check detects whether it has expired.
                Err(Error::Client(error)) => {
                    tracing::debug!(%error, "cannot renew the drill's hold on the backups yet");
                }
                Err(error) => return error,
            }
        }
    }

    /// Fails if the hold that protects backups from deletion has expired or was released.
    pub async fn check(&self) -> Result {
        // Read the expiry before fetching the map, because a concurrent renewal may set an expiry that the
        // map does not show yet.
        let until = self.until.get();
        let map = self.client.cluster_map().await?;
        let held_until = map.backup_settings.map_or(0, |settings| settings.held_until);
        if held_until >= until && map.now < until { Ok(()) } else { Err(Error::HoldEnded) }
    }

    /// Releases the hold that protects backups from deletion, and records the result of the drill.
    pub async fn end(self, drill: pb::BackupDrill) -> Result {
        self.client.change_backups(Change::EndDrill(drill)).await?;
        Ok(())
    }

    /// Releases the hold that protects backups from deletion, without recording a drill result.
    pub async fn release(self) {
        if let Err(error) = self.client.change_backups(Change::HoldNs(0)).await {
            tracing::debug!(%error, "cannot release the drill's hold on the backups: it will expire");
        }
    }

    async fn extend(&self) -> Result {
        let settings = self.client.change_backups(Change::HoldNs(HOLD.as_nanos() as u64)).await?;
        self.until.set(settings.held_until);
        Ok(())
    }
}
