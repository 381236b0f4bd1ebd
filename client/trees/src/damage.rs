//! Finds the files at the destination of a sync that have lost data. The sync replaces them, although they
//! look like their originals.

use eggs_client::internal::Internal;
use eggs_client::{Client, DamageSearch, KnownDamage};
use eggs_proto::InodeId;
use tokio::sync::{OnceCell, Semaphore};

use crate::run::OperationRun;
use crate::{Error, Event, Result};

/// Maximum number of files checked concurrently. Each check buffers 8 MiB of data, plus the parity of that
/// data in the worst case.
const FILES_AT_ONCE: usize = 8;

/// Checks the files of one cluster during one sync.
#[derive(Debug)]
pub(crate) struct DamageCheck {
    client: Client,
    search: DamageSearch,
    known: OnceCell<KnownDamage>,
    turns: Semaphore,
}

impl DamageCheck {
    /// Creates a check that reads whole files if `checksum` is set. Otherwise it considers only damage that
    /// the cluster already knows about.
    pub(crate) fn new(client: &Client, checksum: bool) -> DamageCheck {
        let search = if checksum { DamageSearch::Thorough } else { DamageSearch::Known };
        DamageCheck {
            client: client.clone(),
            search,
            known: OnceCell::new(),
            turns: Semaphore::new(FILES_AT_ONCE),
        }
    }

    async fn known(&self) -> &KnownDamage {
        // Ignore errors, so that a sync also works while the registry is offline.
        let ask = || async { Internal(&self.client).known_damage().await.unwrap_or_default() };
        self.known.get_or_init(ask).await
    }

    /// Returns false if no file needs a check, as in a plain sync to a healthy cluster.
    pub(crate) async fn is_needed(&self) -> bool {
        self.search == DamageSearch::Thorough || !self.known().await.is_empty()
    }

    /// Returns whether a file has lost data. A file that cannot be checked is reported, and counts as intact.
    pub(crate) async fn is_damaged(&self, run: &OperationRun, file: InodeId, path: &str) -> Result<bool> {
        if !self.is_needed().await {
            return Ok(false);
        }
        let _turn = self.turns.acquire().await;
        let error = match Internal(&self.client).has_lost_data(file, self.known().await, self.search).await {
            Ok(is_damaged) => return Ok(is_damaged),
            // The file was purged after it was listed.
            Err(error) if error.is_not_found() => return Ok(false),
            Err(error) => Error::of_contents(&self.client, file, path, error).await,
        };
        if error.is_final() {
            return Err(error);
        }
        run.report(Event::Skipped(&error.reworded(|why| format!("not checked for damage: {why}"))))?;
        Ok(false)
    }
}
