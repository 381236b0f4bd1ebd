//! Fetches the files of runs before they are asked for, several at a time, because each request to a bucket takes long.

use bytes::Bytes;
use eggs_backup_core::files::Name;
use eggs_backup_core::{Place, PlaceError};
use eggs_proto::pb;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};
use tokio::sync::Mutex;

use crate::progress::Progress;

/// Files that are on their way or wait, each of at most 4 MiB.
const FILES_IN_FLIGHT: usize = 8;

/// A place that is fastest if the files of its runs are read once and in order.
pub(crate) struct ReadAhead<'a, P> {
    place: &'a P,
    files: Mutex<LocalBoxStream<'a, (String, Result<Bytes, PlaceError>)>>,
}

impl<'a, P: Place> ReadAhead<'a, P> {
    /// `progress` counts the bytes that have come. The last file is fetched first: a cluster that runs replaces it within seconds.
    pub async fn new(place: &'a P, runs: &'a [pb::BackupRun], progress: &'a Progress) -> ReadAhead<'a, P> {
        let fetch = move |name: Name| async move {
            let name = name.to_string();
            let file = place.get(&name).await;
            progress.add(file.as_ref().map_or(0, |bytes| bytes.len() as u64));
            (name, file)
        };
        let last_name = runs.last().and_then(|run| Some(Name::of_part(run, run.files.checked_sub(1)?)));
        let last = OptionFuture::from(last_name.map(fetch)).await;
        let others = runs.iter().flat_map(Name::of_run).filter(move |name| Some(*name) != last_name);
        let files = stream::iter(others).map(fetch).buffered(FILES_IN_FLIGHT).chain(stream::iter(last));
        ReadAhead { place, files: Mutex::new(files.boxed_local()) }
    }
}

impl<P: Place> Place for ReadAhead<'_, P> {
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
