//! Prefetches the files of a backup's runs (record sequences), several at a time, because requests to a
//! bucket have high latency.

use bytes::Bytes;
use eggs_backup_core::files::BackupFileName;
use eggs_backup_core::{BackupStorage, PlaceError};
use eggs_proto::pb;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};
use tokio::sync::Mutex;

use crate::progress::RestoreProgress;

/// Maximum number of files that are being fetched or waiting to be read. Each file is at most 4 MiB.
const FILES_IN_FLIGHT: usize = 8;

/// Wraps a backup folder and prefetches the files of the given record sequences (runs). Reads are fastest if
/// each file is requested once and in order.
pub(crate) struct PrefetchingPlace<'a, P> {
    place: &'a P,
    files: Mutex<LocalBoxStream<'a, (String, Result<Bytes, PlaceError>)>>,
}

impl<'a, P: BackupStorage> PrefetchingPlace<'a, P> {
    /// Starts prefetching the files of `runs`, and adds the fetched bytes to `progress`. The last file is
    /// fetched first, because a running cluster replaces it within seconds.
    pub async fn new(
        place: &'a P,
        runs: &'a [pb::BackupRun],
        progress: &'a RestoreProgress,
    ) -> PrefetchingPlace<'a, P> {
        let fetch = move |name: BackupFileName| async move {
            let name = name.to_string();
            let file = place.get(&name).await;
            progress.add(file.as_ref().map_or(0, |bytes| bytes.len() as u64));
            (name, file)
        };
        let last_name =
            runs.last().and_then(|run| Some(BackupFileName::of_part(run, run.files.checked_sub(1)?)));
        let last = OptionFuture::from(last_name.map(fetch)).await;
        let others =
            runs.iter().flat_map(BackupFileName::of_run).filter(move |name| Some(*name) != last_name);
        let files = stream::iter(others).map(fetch).buffered(FILES_IN_FLIGHT).chain(stream::iter(last));
        PrefetchingPlace { place, files: Mutex::new(files.boxed_local()) }
    }
}

impl<P: BackupStorage> BackupStorage for PrefetchingPlace<'_, P> {
    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        let next = self.files.lock().await.next().await;
        match next {
            Some((fetched, file)) if fetched == name => file,
            _ => self.place.get(name).await,
        }
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), PlaceError> {
        self.place.put(name, bytes).await
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        self.place.list().await
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        self.place.delete(names).await
    }
}
