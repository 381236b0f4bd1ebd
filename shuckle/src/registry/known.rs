//! A replica's view of the cluster, for the dashboard and for metrics. A replica that does not lead asks the
//! leader.

use std::time::Duration;

use eggs_consensus::Views;
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, Time, pb};
use eggs_shuckle_core::{Health, WriteId};

use super::{Registry, storage, unanswered};
use crate::service::GROUP;
use crate::state::Known;

/// How long a page waits for the leader's map.
const ASK_MAX: Duration = Duration::from_millis(1500);

impl Registry {
    /// Returns the current cluster state for the dashboard, using the leader's map, whether the leader is
    /// local or remote. If there is no leader, returns the last known map with the reason.
    ///
    /// # Errors
    /// If this shuckle is not part of a cluster yet, or is stopping.
    pub async fn known(&self) -> Result<Known, pb::Error> {
        let cluster = self.cluster().ok_or_else(pb::Error::no_cluster)?;
        // A shuckle that has joined but is still waiting for its replica has less information.
        let hello = self.hello().await.unwrap_or_default();
        let (map, trouble) = match self.current_map().await {
            Ok(map) => (map, None),
            Err(error) => (self.last_map().await?, Some(error.message)),
        };
        let mounts = if trouble.is_none() { self.mounts().await } else { Vec::new() };
        Ok(Known { mounts, ..self.knows(cluster, &hello, map, trouble) })
    }

    /// Returns the cluster as this leader knows it, for its metrics, or `None` if this replica does not lead.
    pub(crate) async fn known_here(&self) -> Option<Known> {
        let cluster = self.cluster()?;
        let hello = self.hello().await.ok()?;
        let op = pb::ClusterMap::default();
        let map = self.finished(&*self.map_here(op).await.ok()?, op);
        Some(Known { mounts: self.mounts().await, ..self.knows(cluster, &hello, map, None) })
    }

    fn knows(
        &self,
        cluster: ClusterId,
        hello: &pb::HelloReply,
        map: pb::ClusterMapReply,
        trouble: Option<String>,
    ) -> Known {
        Known {
            cluster,
            created_at: Time(hello.created_at),
            uptime: self.inner.stopwatch.now().since(self.inner.started),
            leads: self.leads(),
            leader: self.inner.shell.consensus.leader_address(GROUP).unwrap_or_default(),
            now: Time(map.now),
            map,
            mounts: Vec::new(),
            trouble,
        }
    }

    async fn current_map(&self) -> Result<pb::ClusterMapReply, pb::Error> {
        let error = match self.map(pb::ClusterMap::default()).await {
            Ok(map) => return Ok(map),
            Err(error) => error,
        };
        let Some(joined) = self.inner.joined.get() else { return Err(error) };
        match tokio::time::timeout(ASK_MAX, joined.registry.map(false)).await {
            Ok(Ok(map)) => Ok(map),
            Ok(Err(_)) | Err(_) => {
                let why = self.inner.shell.quorum.missing(GROUP).await;
                let why = why.unwrap_or_else(|| "none of its replicas is the leader".to_owned());
                Err(pb::Error { message: format!("the registry is unavailable: {why}"), ..error })
            }
        }
    }

    /// Returns the mounts that the leader knows, on whichever host it runs. The list is empty if the leader
    /// does not reply, or runs an earlier version.
    async fn mounts(&self) -> Vec<pb::MountInfo> {
        match self.ask_leader(Op::ListMounts(pb::ListMounts {})).await {
            Some(Answer::ListMounts(list)) => list.mounts,
            _ => Vec::new(),
        }
    }

    /// Returns the peer caches that the leader knows of, across all logins.
    pub(crate) async fn caches(&self) -> Vec<pb::PeerCache> {
        match self.ask_leader(Op::ListCaches(pb::ListCaches { all: true, ..Default::default() })).await {
            Some(Answer::Caches(list)) => list.caches,
            _ => Vec::new(),
        }
    }

    async fn ask_leader(&self, op: Op) -> Option<Answer> {
        if self.leads() {
            self.run(op, WriteId::NONE, None, None).await.ok()
        } else if let Some(joined) = self.inner.joined.get() {
            let asked = tokio::time::timeout(ASK_MAX, joined.registry.call(op)).await;
            asked.ok().and_then(Result::ok)
        } else {
            None
        }
    }

    /// Returns the last map that was received, or else one built from the local rows.
    pub(crate) async fn last_map(&self) -> Result<pb::ClusterMapReply, pb::Error> {
        if let Some(map) = self.inner.joined.get().map(|joined| joined.map.get()).filter(|map| map.now != 0) {
            return Ok((*map).clone());
        }
        let now = self.inner.stopwatch.now();
        let patience = self.inner.patience;
        let rows = self.inner.shell.consensus.local(move |views: &Views<'_>, _| {
            let health = Health::new(now, patience);
            views.local(GROUP).map_or(Ok(pb::ClusterMapReply::default()), |view| health.map(view, now, false))
        });
        rows.await.map_err(|error| unanswered(GROUP, error.into()))?.map_err(|error| storage(&error))
    }
}
