//! Monitors a bucket: its block service id, its availability, its usage, and whether erasing a block frees
//! the space.
//!
//! The object `identity` names the cluster and the block service. Hosts that start using a new bucket at the
//! same time write the same identity. The certificate key is not stored in the bucket: it is derived from the
//! cluster secret and kept in the registry. A restored registry has no keys, so its hosts derive a new one.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use eggs_blockd_core::fence::{FenceDecision, decide, is_listed};
use eggs_blockd_core::owner::birthmarks;
use eggs_blockd_core::{DiskOwner, Identity};
use eggs_cloud::OldVersions;
use eggs_daemon::Secret;
use eggs_daemon::registry::Registry;
use eggs_proto::backups::is_read_only;
use eggs_proto::limits::{CLASS_CLOUD, HEARTBEAT_INTERVAL, LEVEL_0_4_0, LEVEL_TIERS};
use eggs_proto::{BlockServiceId, Time, flags, mac, pb};
use tokio::time::sleep;

use super::identity::{self, IDENTITY, PROBE_TIMEOUT, Unusable};
use super::key::KEY;
use super::{BLOCKS, BucketBlockService, BucketKey, Coding, owner};

const FAILURE_DOMAIN: &str = "cloud";
/// Interval between reads of the bucket's `identity` and `owner` objects while the bucket is reachable. These
/// reads cost a few dollars a year. `POLL_INTERVAL_WHILE_DOWN` applies while the bucket is down.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL_WHILE_DOWN: Duration = Duration::from_secs(1);
/// Minimum interval between two listings that count the bucket's blocks. The interval is also at least
/// `COUNT_PAUSE_PER_PAGE` for each page of the listing.
const COUNT_PAUSE_MIN: Duration = Duration::from_secs(60);
const COUNT_PAUSE_PER_PAGE: Duration = Duration::from_secs(10);
/// Initial pause between checks of whether the bucket retains old versions of erased objects. The pause
/// doubles, up to `VERSIONS_PAUSE_MAX`, while the result stays the same.
const VERSIONS_PAUSE_MIN: Duration = Duration::from_secs(1);
const VERSIONS_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause between checks for old object versions grows by one second for every this many blocks in the
/// bucket, because a check may list all blocks.
const VERSIONS_PER_SECOND: u64 = 100;

/// The expected values against which the object `identity` is checked.
#[derive(Debug)]
pub(super) struct ExpectedIdentity {
    service: BlockServiceId,
    ours: DiskOwner,
    /// Whether the registry listed the block service when this process started.
    is_listed: bool,
    is_borrowed: bool,
    key: Option<BucketKey>,
}

/// Whether this cluster owns a bucket that it knows, has lost the bucket to a restored cluster, or may only
/// read it.
#[derive(Debug)]
pub(super) enum BucketStanding {
    /// This cluster owns the bucket. `restores` is the restore count in the bucket's identity.
    Ours { restores: u32 },
    /// A restored cluster has taken the bucket over from this cluster. Holds a human-readable explanation.
    TakenOver(String),
    /// This cluster was restored in read-only mode, so it reads the bucket without owning it.
    Borrowed,
}

impl BucketBlockService {
    /// Starts serving the bucket, and keeps monitoring it.
    ///
    /// # Errors
    /// Fails if the bucket's key is missing or wrong, or if the bucket is unusable and unknown to the
    /// cluster. A bucket that the cluster knows is instead reported as down until it is back.
    pub async fn watch(&self, registry: &Registry, secret: &Secret) -> Result<Infallible, String> {
        let address = self.objects.address();
        let map = loop {
            match registry.map(true).await {
                Ok(map)
                    if (LEVEL_TIERS..LEVEL_0_4_0).contains(&map.level) || !birthmarks(&map).is_empty() =>
                {
                    break map;
                }
                _ => sleep(HEARTBEAT_INTERVAL).await,
            }
        };
        let key = BucketKey::from_environment()?;
        let ours = DiskOwner::of_map(registry.cluster(), &map);
        let identified = Box::pin(self.identify(&map, ours, secret, key.as_ref())).await;
        let identity = identified.map_err(|why| format!("{address}: {why}"))?;
        let service = identity.service;
        self.expected.get_or_init(|| ExpectedIdentity {
            service,
            ours,
            is_listed: is_listed(&map, service),
            is_borrowed: is_read_only(&map),
            key,
        });
        self.registry.get_or_init(|| registry.clone());
        self.update_fingerprints(&map);
        match self.refresh_owner().await {
            Err(why @ (Unusable::KeyMissing | Unusable::WrongKey)) => {
                return Err(format!("{address}: {why}"));
            }
            looked => self.note(looked),
        }
        self.identity.get_or_init(|| identity);
        tokio::select! {
            never = self.poll_owner() => Ok(never),
            never = self.keep_counting() => Ok(never),
            never = self.poll_old_versions() => Ok(never),
        }
    }

    async fn identify(
        &self,
        map: &pb::ClusterMapReply,
        ours: DiskOwner,
        secret: &Secret,
        bucket_key: Option<&BucketKey>,
    ) -> Result<Identity, Unusable> {
        let path = self.objects.address().to_string();
        let buckets = map.block_services.iter().filter(|info| flags::is_bucket(info.flags));
        let known = buckets.clone().find(|info| info.path == path);
        let service = match known {
            Some(known) => BlockServiceId(known.id),
            None if is_read_only(map) => identity::read(&self.objects).await?.service,
            None => self.find_or_write_identity(map, ours, bucket_key).await?,
        };
        let known = buckets.clone().find(|info| info.id == service.0);
        if let Some(known) = known {
            let mut state = self.state.lock();
            (state.used_bytes, state.blocks) = (known.used_bytes, known.blocks);
            // If the bucket's address has changed, do not serve it until the cluster accepts it, because it
            // may be a copy of a bucket that other hosts still serve.
            state.refused_until = (known.path != path).then(Instant::now);
        }
        let key = known
            .and_then(|known| known.key[..].try_into().ok())
            .unwrap_or_else(|| mac::bucket_key(&secret.to_array(), service));
        let failure_domain = FAILURE_DOMAIN.to_owned();
        Ok(Identity {
            cluster: ours.cluster,
            service,
            key,
            formatted_at: Time::ZERO,
            storage_class: CLASS_CLOUD,
            failure_domain,
        })
    }

    /// Returns the block service id from the bucket's identity, creating the identity if there is none. A
    /// bucket that was copied to another address keeps its id.
    async fn find_or_write_identity(
        &self,
        map: &pb::ClusterMapReply,
        ours: DiskOwner,
        key: Option<&BucketKey>,
    ) -> Result<BlockServiceId, Unusable> {
        let found = match identity::read(&self.objects).await {
            Err(Unusable::NoIdentity) => identity::create(&self.objects, ours.cluster, key).await?,
            found => found?,
        };
        match decide(found.owner, ours, is_listed(map, found.service)) {
            FenceDecision::Use | FenceDecision::TakeOver => Ok(found.service),
            FenceDecision::Refuse => Err(Unusable::Failed(found.owner.refusal(ours.cluster))),
        }
    }

    /// Checks that the bucket is reachable, has the expected identity, and has not been taken over.
    pub(super) async fn look(&self) -> Result<(), Unusable> {
        match Box::pin(self.check_identity()).await? {
            BucketStanding::Ours { .. } | BucketStanding::Borrowed => Ok(()),
            BucketStanding::TakenOver(why) => Err(Unusable::Failed(why)),
        }
    }

    /// Reads the bucket's `identity` object, and takes the bucket over if this cluster was restored from the
    /// cluster that owns it (BK-5).
    pub(super) async fn check_identity(&self) -> Result<BucketStanding, Unusable> {
        let expected =
            self.expected.get().ok_or_else(|| Unusable::Failed("it is being opened".to_owned()))?;
        let mut found = identity::read(&self.objects).await?;
        let verdict = decide(found.owner, expected.ours, expected.is_listed);
        let is_foreign =
            verdict == FenceDecision::Refuse && !found.owner.has_taken_over() && !expected.is_borrowed;
        if found.service != expected.service || is_foreign {
            return Err(Unusable::Unknown);
        }
        self.learn_coding(&Coding::of(&found, expected.key.as_ref())?, expected)?;
        match verdict {
            _ if expected.is_borrowed => return Ok(BucketStanding::Borrowed),
            FenceDecision::Refuse => {
                return Ok(BucketStanding::TakenOver(found.owner.refusal(expected.ours.cluster)));
            }
            FenceDecision::TakeOver => {
                found.owner = expected.ours;
                identity::write(&self.objects, &found).await?;
                let bucket = self.objects.address();
                tracing::info!(%bucket, "bucket was taken over from the pre-restore cluster");
                for path in owner::outdated(&self.objects, found.owner.restores).await? {
                    self.objects.within(PROBE_TIMEOUT).delete(path).await?;
                }
            }
            FenceDecision::Use => {}
        }
        let restores = found.owner.restores;
        self.state.lock().seen = Some(found);
        Ok(BucketStanding::Ours { restores })
    }

    /// Records the bucket's coding (its encryption) when it is first seen, and fails if it changes later
    /// (BL-14).
    fn learn_coding(&self, found: &Coding, expected: &ExpectedIdentity) -> Result<(), Unusable> {
        let known = self.coding.get_or_init(|| {
            if expected.key.is_some() && !found.is_encrypted() {
                let bucket = self.objects.address();
                tracing::warn!(%bucket, "bucket is not encrypted, because it was first used without {KEY}");
            }
            found.clone()
        });
        if known == found {
            Ok(())
        } else {
            Err(Unusable::Failed(format!("the encryption settings in its object {IDENTITY} were changed")))
        }
    }

    async fn poll_owner(&self) -> Infallible {
        let mut has_probed = false;
        loop {
            let is_down = self.state.lock().problem.is_some();
            let seen = self.state.lock().seen.clone();
            if let Some(seen) = seen.filter(|_| !has_probed && !is_down && self.check_owner().is_ok()) {
                has_probed = true;
                self.objects.within(PROBE_TIMEOUT).try_conditions(IDENTITY, seen.encode().into()).await;
            }
            sleep(if is_down { POLL_INTERVAL_WHILE_DOWN } else { POLL_INTERVAL }).await;
            self.refresh_fingerprints().await;
            self.note(self.refresh_owner().await);
        }
    }

    fn note(&self, looked: Result<(), Unusable>) {
        let problem = looked.err().map(|why| why.to_string());
        let bucket = self.objects.address();
        match (std::mem::replace(&mut self.state.lock().problem, problem.clone()), &problem) {
            (before, Some(why)) if before != problem => tracing::error!(%bucket, why, "bucket is down"),
            (Some(_), None) => tracing::info!(%bucket, "bucket is back"),
            _ => {}
        }
    }

    async fn poll_old_versions(&self) -> Infallible {
        let mut pause = VERSIONS_PAUSE_MIN;
        loop {
            let before = self.state.lock().erased_blocks;
            let found = match self.objects.old_versions(BLOCKS, IDENTITY).await {
                Ok(OldVersions::Freed) => pb::ErasedBlocks::Freed,
                Ok(OldVersions::PerhapsKept) => pb::ErasedBlocks::PerhapsKept,
                Ok(OldVersions::Kept) => pb::ErasedBlocks::Kept,
                // Keep the previous result. If the bucket is unreachable, `poll_owner` reports that.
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
            let began = Instant::now();
            let mut page = String::new();
            let mut pages = 0;
            let mut counted = (0, 0);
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
