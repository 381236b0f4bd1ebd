//! Provides the dashboard with this replica's view of the cluster.

use eggs_daemon::BoxFuture;
use eggs_proto::{ClusterId, pb};

use crate::Registry;

impl eggs_dashboard::Registry for Registry {
    fn cluster(&self) -> Option<ClusterId> {
        Registry::cluster(self)
    }

    fn map(&self) -> BoxFuture<'_, Result<(pb::ClusterMapReply, Option<String>), String>> {
        Box::pin(async {
            self.known().await.map(|known| (known.map, known.trouble)).map_err(|error| error.message)
        })
    }
}
