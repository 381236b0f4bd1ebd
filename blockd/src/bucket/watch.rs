//! Which block service a bucket is, whether it answers, how much it has, and whether it frees what is erased.
//!
//! The object `identity` names the cluster and the block service. Hosts that meet a new bucket at the same time write the same one. The key
//! of the certificates is not in the bucket: it follows from the cluster secret, and stays in the registry.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use eggs_blockd_core::Identity;
use eggs_blockd_core::owner::birthmarks;
use eggs_cloud::{ErrorKind, OldVersions};
use eggs_daemon::Secret;
use eggs_daemon::registry::Registry;
use eggs_proto::limits::{CLASS_CLOUD, HEARTBEAT_INTERVAL, LEVEL_NEEDS, LEVEL_TIERS};
use eggs_proto::{BlockServiceId, ClusterId, Time, flags, mac, pb};
use tokio::time::sleep;

use super::{BLOCKS, Bucket};

const IDENTITY: &str = "identity";
const IDENTITY_BYTES_MAX: u64 = 256;
const OF_ANOTHER: &str = "it belongs to another cluster, or to a newer version";
const FAILURE_DOMAIN: &str = "cloud";
/// How often identity and owner are read while the bucket answers, and while it does not. The first costs a few dollars a year.
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A bucket that does not answer for this long is down.
pub(super) const LOOK_MAX: Duration = Duration::from_secs(10);
/// The pause after the blocks were counted: at least this, and so much for each page of the listing.
const COUNT_PAUSE_MIN: Duration = Duration::from_secs(60);
const COUNT_PAUSE_PER_PAGE: Duration = Duration::from_secs(10);
/// The pause between looks for old versions doubles up to the second time while their result stays.
const VERSIONS_PAUSE_MIN: Duration = Duration::from_secs(1);
const VERSIONS_PAUSE_MAX: Duration = Duration::from_secs(300);
/// A look may list all blocks, so the pause is longer by one second for each this many.
const VERSIONS_PER_SECOND: u64 = 100;

fn identity_text(cluster: ClusterId, service: BlockServiceId) -> String {
    format!("EggsFS bucket 1\ncluster {cluster}\nservice {service}\n")
}

impl Bucket {
    /// Serves the bucket from now on.
    ///
    /// # Errors
    /// If it cannot be used, and the cluster does not know it. One that the cluster knows is reported as down until it is back.
    pub async fn watch(&self, registry: &Registry, secret: &Secret) -> Result<Infallible, String> {
        let address = self.objects.address();
        let map = loop {
            match registry.map(true).await {
                Ok(map)
                    if (LEVEL_TIERS..LEVEL_NEEDS).contains(&map.level) || !birthmarks(&map).is_empty() =>
                {
                    break map;
                }
                _ => sleep(HEARTBEAT_INTERVAL).await,
            }
        };
        let identity = self
            .identify(&map, registry.cluster(), secret)
            .await
            .map_err(|why| format!("{address}: {why}"))?;
        self.registry.get_or_init(|| registry.clone());
        self.learn_birthmarks(&map);
        self.note(self.look_at_all(&identity).await.err());
        let identity = self.identity.get_or_init(|| identity);
        tokio::select! {
            never = self.keep_looking(identity) => Ok(never),
            never = self.keep_counting() => Ok(never),
            never = self.keep_looking_for_versions() => Ok(never),
        }
    }

    async fn identify(
        &self,
        map: &pb::ClusterMapReply,
        cluster: ClusterId,
        secret: &Secret,
    ) -> Result<Identity, String> {
        let (path, buckets) = (
            self.objects.address().to_string(),
            map.block_services.iter().filter(|info| flags::is_bucket(info.flags)),
        );
        let known = buckets.clone().find(|info| info.path == path);
        let service = match known {
            Some(known) => BlockServiceId(known.id),
            None => self.find_or_write_identity(cluster, &path).await?,
        };
        let known = buckets.clone().find(|info| info.id == service.0);
        if let Some(known) = known {
            let mut state = self.state.lock();
            (state.used_bytes, state.blocks) = (known.used_bytes, known.blocks);
            // It may be a copy of a bucket that others still serve.
            state.refused_until = (known.path != path).then(Instant::now);
        }
        let key = known
            .and_then(|known| known.key[..].try_into().ok())
            .unwrap_or_else(|| mac::bucket_key(&secret.to_array(), service));
        let failure_domain = FAILURE_DOMAIN.to_owned();
        Ok(Identity {
            cluster,
            service,
            key,
            formatted_at: Time::ZERO,
            storage_class: CLASS_CLOUD,
            failure_domain,
        })
    }

    /// A bucket that was copied to another address keeps its block service.
    async fn find_or_write_identity(
        &self,
        cluster: ClusterId,
        address: &str,
    ) -> Result<BlockServiceId, String> {
        let Some(text) = self.read_identity().await? else {
            let objects = self.objects.within(LOOK_MAX);
            if !objects.list(BLOCKS, None).await.map_err(|error| error.to_string())?.objects.is_empty() {
                return Err(format!("it has objects in {BLOCKS}, but no object {IDENTITY}"));
            }
            let service = mac::bucket_id(cluster, address);
            let text = vec![identity_text(cluster, service).into()];
            return objects
                .put(IDENTITY, text, &Default::default())
                .await
                .map(|()| service)
                .map_err(|error| error.to_string());
        };
        let service = text.lines().find_map(|line| line.strip_prefix("service ")?.parse().ok());
        service
            .filter(|&service| text == identity_text(cluster, service))
            .ok_or_else(|| OF_ANOTHER.to_owned())
    }

    async fn read_identity(&self) -> Result<Option<String>, String> {
        self.read_text(IDENTITY, IDENTITY_BYTES_MAX).await.map_err(|error| error.to_string())
    }

    pub(super) async fn read_text(&self, path: &str, bytes_max: u64) -> eggs_cloud::Result<Option<String>> {
        match self.objects.within(LOOK_MAX).read(path, 0, bytes_max).await {
            Ok((_, pieces)) => Ok(Some(String::from_utf8_lossy(&pieces.concat()).into_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Checks that the bucket answers, and is the same.
    pub(super) async fn look(&self) -> Result<(), String> {
        self.look_for(self.identity.get().ok_or("it is being opened")?).await
    }

    async fn look_for(&self, identity: &Identity) -> Result<(), String> {
        match self.read_identity().await? {
            Some(text) if text == identity_text(identity.cluster, identity.service) => Ok(()),
            Some(_) => Err(OF_ANOTHER.to_owned()),
            None => Err(format!("its object {IDENTITY} is missing: it was emptied, or is another bucket")),
        }
    }

    async fn look_at_all(&self, identity: &Identity) -> Result<(), String> {
        self.look_for(identity).await?;
        self.look_at_owner().await
    }

    async fn keep_looking(&self, identity: &Identity) -> Infallible {
        let mut probe = Some(identity_text(identity.cluster, identity.service));
        loop {
            let is_down = self.state.lock().problem.is_some();
            if let Some(text) = probe.take_if(|_| !is_down && self.check_owner().is_ok()) {
                self.objects.within(LOOK_MAX).try_conditions(IDENTITY, text.into()).await;
            }
            sleep(if is_down { LOOK_AGAIN } else { LOOK_EVERY }).await;
            self.refresh_birthmarks().await;
            self.note(self.look_at_all(identity).await.err());
        }
    }

    fn note(&self, problem: Option<String>) {
        let bucket = self.objects.address();
        match (std::mem::replace(&mut self.state.lock().problem, problem.clone()), &problem) {
            (before, Some(why)) if before != problem => tracing::error!(%bucket, why, "bucket is down"),
            (Some(_), None) => tracing::info!(%bucket, "bucket is back"),
            _ => {}
        }
    }

    async fn keep_looking_for_versions(&self) -> Infallible {
        let mut pause = VERSIONS_PAUSE_MIN;
        loop {
            let before = self.state.lock().erased_blocks;
            let found = match self.objects.old_versions(BLOCKS, IDENTITY).await {
                Ok(OldVersions::Freed) => pb::ErasedBlocks::Freed,
                Ok(OldVersions::PerhapsKept) => pb::ErasedBlocks::PerhapsKept,
                Ok(OldVersions::Kept) => pb::ErasedBlocks::Kept,
                // `keep_looking` reports a bucket that is away.
                Err(_) => before,
            };
            self.state.lock().erased_blocks = found;
            pause = if found == before { VERSIONS_PAUSE_MAX.min(pause * 2) } else { VERSIONS_PAUSE_MIN };
            let for_listing = Duration::from_secs(self.state.lock().blocks / VERSIONS_PER_SECOND);
            sleep(pause + for_listing).await;
        }
    }

    async fn keep_counting(&self) -> Infallible {
        loop {
            let (began, mut page, mut pages, mut counted) = (Instant::now(), String::new(), 0, (0, 0));
            while let Ok(listed) = self.list(page).await {
                pages += 1;
                counted = listed
                    .objects
                    .iter()
                    .fold(counted, |(blocks, bytes), object| (blocks + 1, bytes + object.size));
                page = listed.next_page;
                if page.is_empty() {
                    let mut state = self.state.lock();
                    (state.blocks, state.used_bytes) = counted;
                    break;
                }
            }
            sleep(COUNT_PAUSE_MIN.max(COUNT_PAUSE_PER_PAGE * pages).saturating_sub(began.elapsed())).await;
        }
    }
}
