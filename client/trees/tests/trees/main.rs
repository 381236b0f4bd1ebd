//! Tests the tree operations against a full in-process cluster.

mod copy;
mod large;
mod past;
mod read;
mod remove;
mod undelete;
mod vanished;

use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Client, CreateOptions, Options};
use eggs_embedded::{Cluster, Config};
use eggs_trees::{ClusterPath, Error, Event, Trees};
use parking_lot::Mutex;
use tempfile::TempDir;

eggs_testkit::isolate_process!();

struct World {
    client: Client,
    trees: Trees,
    /// All refusals that the observer has received.
    refused: Arc<Mutex<Vec<Error>>>,
    cluster: Cluster,
    /// Temporary directory that holds the cluster's data in `cluster/`.
    folder: TempDir,
}

impl World {
    async fn start() -> World {
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            data: folder.path().join("cluster"),
            listen: ([127, 0, 0, 1], eggs_testkit::reserve_port().port()).into(),
            disks: None,
            replicas: None,
            read_lease: false,
            janitor: None,
        };
        let cluster = Cluster::start(config).await.unwrap();
        let options =
            Options { timeout: Duration::from_secs(60), ..Options::new(cluster.address().to_string()) };
        let client = Client::connect(options).await.unwrap();
        let refused = Arc::new(Mutex::new(Vec::new()));
        let seen = refused.clone();
        let trees = Trees::new(&client).observer(move |event: Event<'_>| {
            if let Event::Refused(error) = event {
                seen.lock().push(error.clone());
            }
        });
        World { client, trees, refused, cluster, folder }
    }

    /// Creates files and their parent directories. Each file contains its own path.
    async fn files(&self, paths: &[&str]) {
        for file in paths {
            self.client.mkdir_all(path(file).parent().as_bytes()).await.unwrap();
            self.client.put_bytes(file, file.to_string().into(), &CreateOptions::default()).await.unwrap();
        }
    }

    async fn exists(&self, path: &str) -> bool {
        match self.client.stat(path).await {
            Err(error) if error.is_not_found() => false,
            found => found.map(|_| true).unwrap(),
        }
    }

    async fn stop(self) {
        self.cluster.stop().await;
        drop(self.folder);
    }
}

fn path(text: &str) -> ClusterPath {
    text.parse().unwrap()
}
