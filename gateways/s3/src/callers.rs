//! Caches access keys, with a client for each key in use that acts as the key's user. The cluster decides
//! what that user may do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{
    AccessKey, Client, Directory, Grant, InodeId, OpenAccessKey, PUBLISH_PAUSE, Program, Time,
};
use eggs_daemon::args::HostArgs;
use eggs_proto::names::ANONYMOUS_HISTORY;
use parking_lot::Mutex;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::error::InS3 as _;
use crate::full::RecentSpaceAdvice;
use crate::root_key::InstalledRootKey;
use crate::signature::Signer;

/// The id that stands for unsigned requests.
pub const ANONYMOUS: &str = "";
/// How long an access key is cached. A removed key therefore keeps working for this long.
pub const FRESH: Duration = Duration::from_secs(10);
/// The maximum age of a cached key in cases where a new grant should take effect immediately.
pub const VERY_FRESH: Duration = Duration::from_millis(100);
/// The maximum age of a cached access key that has its own root directory. Another directory can replace that
/// root, and `eggsctl publish` then empties the previous one.
const FRESH_ROOT: Duration = Duration::from_secs(1);
const _: () = assert!(FRESH_ROOT.as_millis() < PUBLISH_PAUSE.as_millis());
/// If the registry does not reply within this time, the cached access key continues to be used (WI-10).
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached keys, because each client has connections to many hosts. The key that has been
/// idle longest is evicted.
const KEYS_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Maximum number of concurrent lookups of uncached ids. A lookup that finds nothing keeps its slot for
/// `UNKNOWN_PAUSE`, which protects the registry.
const LOOKUPS_MAX: usize = 16;
const UNKNOWN_PAUSE: Duration = Duration::from_millis(50);

/// The authenticated sender of a request.
#[derive(Debug)]
pub struct Caller {
    pub key: OpenAccessKey,
    pub client: Client,
    /// The directory whose subdirectories are the key's buckets.
    pub root: Directory,
    /// The time since which the key's path has led to `root`. Unset for `/`, and if the path leads elsewhere.
    pub rooted_at: Time,
    pub space_advice: RecentSpaceAdvice,
}

impl Caller {
    /// Returns a directory and its ancestors, excluding `/`.
    pub async fn with_ancestors(&self, directory: InodeId) -> eggs_client::Result<Vec<u64>> {
        let lineage = Internal(&self.client).lineage(directory, InodeId::ROOT).await?;
        Ok(lineage.directories().iter().map(|directory| directory.0).collect())
    }
}

#[derive(Debug)]
struct CachedAccessKey {
    key: OpenAccessKey,
    asked: Instant,
    /// Whether the registry replied to the last query. Requests must not wait every second for an
    /// unresponsive registry.
    was_answered: bool,
    /// The key's client, created for the first request with a valid signature.
    client: Option<Client>,
    caller: Option<Arc<Caller>>,
}

type Slot = Arc<tokio::sync::Mutex<CachedAccessKey>>;
type Locked = tokio::sync::OwnedMutexGuard<CachedAccessKey>;

#[derive(Debug, Clone)]
pub struct Callers {
    gateway: Client,
    root_key: Option<Arc<InstalledRootKey>>,
    /// The cached keys by id, each with the time of its last use.
    known: Arc<Mutex<BTreeMap<String, (Slot, Instant)>>>,
    lookups: Arc<Semaphore>,
}

fn unknown(id: &str) -> S3Error {
    match id {
        ANONYMOUS => s3_error!(AccessDenied, "the request is not signed"),
        ANONYMOUS_HISTORY => {
            s3_error!(AccessDenied, "the request is not signed, and snapshots are not public")
        }
        _ => no_such_key(),
    }
}

fn no_such_key() -> S3Error {
    s3_error!(
        InvalidAccessKeyId,
        "the cluster has no such access key, and this gateway was not started with it as EGGS_S3_ACCESS_KEY"
    )
}

/// Returns the time since which the access key's root path has led to its root directory. Another directory
/// may have taken the root's place, which changes the contents of all objects.
async fn rooted_at(client: &Client, key: &AccessKey) -> S3Result<Time> {
    if key.root == InodeId::ROOT {
        return Ok(Time::ZERO);
    }
    let names = key.root_path.split(|&byte| byte == b'/').filter(|name| !name.is_empty());
    let names = names.map(Bytes::copy_from_slice).collect::<Vec<_>>();
    let top = client.names_in(InodeId::ROOT, "/").s3()?.at(Time::ZERO);
    match top.reach(names, false).await {
        Ok(reached) if reached.inode == key.root => Ok(reached.named_at),
        Err(error) if error.is_unreachable() => Err(error).s3(),
        _ => Ok(Time::ZERO),
    }
}

impl Callers {
    pub fn new(gateway: Client, root_key: Option<InstalledRootKey>) -> Callers {
        Callers {
            gateway,
            root_key: root_key.map(Arc::new),
            known: Arc::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }

    fn root_key(&self, id: &str) -> Option<&InstalledRootKey> {
        self.root_key.as_deref().filter(|root| root.key.id == id)
    }

    /// Returns the key in the cluster for a signature that was verified with this id and secret.
    pub async fn signer(&self, id: &str, secret: &SecretKey) -> S3Result<Signer> {
        if let Some(root) = self.root_key(id) {
            return Ok(Signer { id: root.stored.id.clone(), added_at: Some(root.stored.added_at) });
        }
        let known = self.key(id, FRESH).await?;
        // The key may have been replaced since its secret was read.
        if known.key.secret != secret.expose() {
            return Err(no_such_key());
        }
        Ok(Signer { id: id.to_owned(), added_at: Some(known.key.key.added_at) })
    }

    /// Returns the key that has signed a request. Fails if another key has taken its id.
    async fn key_of(&self, signer: &Signer, age_max: Duration) -> S3Result<Locked> {
        let known = self.key(&signer.id, age_max).await?;
        if signer.added_at.is_some_and(|added_at| added_at != known.key.key.added_at) {
            return Err(no_such_key());
        }
        Ok(known)
    }

    /// Whether the registry answers, and still has the root key.
    pub async fn is_ready(&self) -> bool {
        let asked = async {
            let _place = self.lookups.acquire().await;
            self.gateway
                .open_access_key(self.root_key.as_ref().map_or(ANONYMOUS, |root| &root.stored.id))
                .await
        };
        matches!(timeout(REGISTRY_TIMEOUT, asked).await, Ok(Ok(key)) if key.is_some() || self.root_key.is_none())
    }

    /// Returns the caller with this access key, based on what the registry reported at most `age_max` ago.
    pub async fn caller(&self, signer: &Signer, age_max: Duration) -> S3Result<Arc<Caller>> {
        let mut known = self.key_of(signer, age_max).await?;
        if let Some(caller) = &known.caller {
            return Ok(Arc::clone(caller));
        }
        let key = known.key.clone();
        let client = match &known.client {
            Some(client) => client.clone(),
            None => self.connect(&key).await?,
        };
        known.client = Some(client.clone());
        client.renew_pass(&key);
        let root = match key.key.root {
            InodeId::ROOT => client.names_in(InodeId::ROOT, "/"),
            root => client.directory_inode(root).await,
        };
        let root = match root {
            Err(error) if error.is_not_found() => {
                Err(s3_error!(AccessDenied, "this access key's root directory no longer exists"))
            }
            root => root.s3(),
        }?;
        let rooted_at = rooted_at(&client, &key.key).await?;
        Ok(Arc::clone(known.caller.insert(Arc::new(Caller {
            key,
            client,
            root,
            rooted_at,
            space_advice: RecentSpaceAdvice::default(),
        }))))
    }

    /// Creates a client for the key's user. The client appears in `eggsctl top`.
    async fn connect(&self, key: &OpenAccessKey) -> S3Result<Client> {
        let client = self.gateway.connect_with_key(key).await.s3()?;
        let host = HostArgs { host: None }.name().unwrap_or_default();
        client.report_activity(&host, Program::Named("S3".to_owned()));
        Ok(client)
    }

    /// Returns the identity with which a caller reads snapshots. Unsigned requests use a separate identity,
    /// because a deleted file in a public directory is not public (S3-8).
    pub async fn for_history(&self, caller: &Arc<Caller>) -> S3Result<Arc<Caller>> {
        if caller.key.key.id != ANONYMOUS {
            return Ok(Arc::clone(caller));
        }
        let signer = Signer { id: ANONYMOUS_HISTORY.to_owned(), added_at: None };
        let public = self.caller(&signer, FRESH).await?;
        if public.key.may_read() { Ok(public) } else { Err(unknown(ANONYMOUS_HISTORY)) }
    }

    /// Returns the grants that apply to unsigned requests.
    pub async fn public_grants(&self) -> S3Result<Vec<Grant>> {
        match self.key(ANONYMOUS, VERY_FRESH).await {
            Ok(known) => Ok(known.key.grants.clone()),
            // The anonymous user exists only once it has a grant.
            Err(error) if *error.code() == S3ErrorCode::AccessDenied => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    async fn key(&self, id: &str, age_max: Duration) -> S3Result<Locked> {
        let slot = self.known.lock().get_mut(id).map(|(slot, used)| {
            *used = Instant::now();
            Arc::clone(slot)
        });
        let Some(slot) = slot else { return Ok(self.look_up(id).await?.lock_owned().await) };
        let mut known = slot.lock_owned().await;
        let follows_root = known.key.key.root != InodeId::ROOT && known.was_answered;
        let age_max = if follows_root { age_max.min(FRESH_ROOT) } else { age_max };
        if known.asked.elapsed() >= age_max {
            let answer = timeout(REGISTRY_TIMEOUT, self.gateway.open_access_key(id)).await;
            known.was_answered = matches!(answer, Ok(Ok(_)));
            match answer {
                Ok(Ok(Some(key))) => {
                    // A new key with the same id may belong to another user.
                    if key.key.added_at != known.key.key.added_at {
                        known.client = None;
                    }
                    known.key = key;
                    known.caller = None;
                }
                Ok(Ok(None)) => {
                    self.known.lock().remove(id);
                    return Err(unknown(id));
                }
                // The gateway's own login was removed.
                Ok(Err(error)) if error.refusal() == Some(eggs_client::Refusal::PermissionDenied) => {
                    return Err(error).s3();
                }
                _ => tracing::warn!("the registry is not responding; using cached access keys"),
            }
            known.asked = Instant::now();
        }
        Ok(known)
    }

    async fn look_up(&self, id: &str) -> S3Result<Slot> {
        let Ok(Ok(place)) = timeout(FRESH, Arc::clone(&self.lookups).acquire_owned()).await else {
            return Err(s3_error!(SlowDown, "too many concurrent requests with unknown access keys"));
        };
        let Some(key) = self.gateway.open_access_key(id).await.s3()? else {
            tokio::spawn(async move {
                sleep(UNKNOWN_PAUSE).await;
                drop(place);
            });
            return Err(unknown(id));
        };
        let mut all = self.known.lock();
        let now = Instant::now();
        if all.len() >= KEYS_MAX {
            let oldest = all.values().map(|(_, used)| *used).min();
            all.retain(|_, (_, used)| Some(*used) != oldest);
        }
        let new = Arc::new(
            CachedAccessKey { key, asked: now, was_answered: true, client: None, caller: None }.into(),
        );
        Ok(Arc::clone(&all.entry(id.to_owned()).or_insert((new, now)).0))
    }

    /// Forgets idle keys. Requests that still run keep their clients.
    pub fn sweep(&self) {
        self.known.lock().retain(|_, (_, used)| used.elapsed() < IDLE_MAX);
    }
}

/// The access key of a long-running request, which is checked again while the request runs.
#[derive(Debug, Clone)]
pub struct KeyInUse {
    pub callers: Callers,
    pub signer: Signer,
}

impl KeyInUse {
    /// Fails if the access key was removed or replaced. The cluster would not notice, because requests carry
    /// the access token (pass) of the key's user.
    pub async fn check(&self) -> S3Result<()> {
        self.callers.key_of(&self.signer, FRESH).await.map(drop)
    }
}

#[async_trait::async_trait]
impl S3Auth for Callers {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        if let Some(root) = self.root_key(id) {
            return Ok(root.key.secret.clone());
        }
        // The ids that stand for unsigned requests have an empty secret, and must never verify a signature.
        if !eggs_proto::names::chosen_access_key_id(id) {
            return Err(no_such_key());
        }
        Ok(self.key(id, FRESH).await?.key.secret.as_str().into())
    }
}
