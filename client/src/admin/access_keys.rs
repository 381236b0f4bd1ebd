//! S3 access keys: the calls for admins, and the calls for gateways.

use std::fmt;
use std::sync::Arc;

use eggs_proto::names::{
    ACCESS_KEY_BYTES, ACCESS_KEY_PREFIX, ANONYMOUS_HISTORY, CHOSEN_KEY_BYTES_MAX, CHOSEN_SECRET_BYTES_MIN,
    chosen_access_key_id, chosen_secret,
};
use eggs_proto::properties::USUAL_UMASK;
use eggs_proto::{InodeId, Time, pb};
use eggs_wire::Trust;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::admin::grants::{self, Grant, stored_path};
use crate::admin::users::random;
use crate::connection::passes::PassSource;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::types::{Options, UserRole};

/// An access key, with which programs act as a user through S3.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessKey {
    pub id: String,
    pub user: String,
    /// The directory whose children are the key's buckets.
    pub root: InodeId,
    /// The path of `root` when the key was created. Empty if it is longer than 1,024 bytes.
    pub root_path: Vec<u8>,
    /// The owner and the group of new files.
    pub uid: u32,
    pub gid: u32,
    /// The permission bits that new files and directories do not get.
    pub umask: u32,
    pub read_only: bool,
    pub added_at: Time,
}

/// The settings of a new [`AccessKey`].
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct NewAccessKey {
    root: Option<Vec<u8>>,
    owner: (u32, u32),
    umask: Option<u32>,
    read_only: bool,
    id: Option<String>,
    secret: Option<ChosenSecret>,
}

/// A secret that debug output omits.
#[derive(Clone)]
struct ChosenSecret(String);

impl fmt::Debug for ChosenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

impl NewAccessKey {
    /// The key's id, which needs a chosen [`secret`](Self::secret) and a cluster admin. Default: a random id.
    pub fn id(self, id: impl Into<String>) -> Self {
        NewAccessKey { id: Some(id.into()), ..self }
    }

    /// The key's secret, of 8 to 128 bytes. Default: a secret that the cluster generates.
    pub fn secret(self, secret: impl Into<String>) -> Self {
        NewAccessKey { secret: Some(ChosenSecret(secret.into())), ..self }
    }

    /// Checks the chosen id and secret, without contacting the cluster.
    pub fn check(&self) -> Result<()> {
        let problem = match (&self.id, &self.secret) {
            (Some(_), None) => "a key with a chosen id needs a chosen secret too".to_owned(),
            (Some(id), _) if !chosen_access_key_id(id) => format!(
                "the id of a key must have 1 to {CHOSEN_KEY_BYTES_MAX} ASCII characters, without spaces or any of / , = :"
            ),
            (_, Some(ChosenSecret(secret))) if !chosen_secret(secret) => format!(
                "the secret of a key must be one line of {CHOSEN_SECRET_BYTES_MIN} to {CHOSEN_KEY_BYTES_MAX} bytes"
            ),
            _ => return Ok(()),
        };
        Err(ClientError::Invalid(problem))
    }

    /// The directory whose children are the buckets. Default: `/`.
    pub fn root(self, path: impl AsRef<[u8]>) -> Self {
        NewAccessKey { root: Some(path.as_ref().to_vec()), ..self }
    }

    /// The owner and the group of new files. Default: 0 and 0, which means the user's own ids if the user has
    /// any.
    pub fn owner(self, uid: u32, gid: u32) -> Self {
        NewAccessKey { owner: (uid, gid), ..self }
    }

    /// The permission bits that new files and directories do not get, unless their directory has a default
    /// ACL. Default: 0o022.
    pub fn umask(self, umask: u32) -> Self {
        NewAccessKey { umask: Some(umask & 0o777).filter(|umask| *umask != USUAL_UMASK), ..self }
    }

    /// Whether the key is read-only, regardless of its user's permissions. Default: false.
    pub fn read_only(self, read_only: bool) -> Self {
        NewAccessKey { read_only, ..self }
    }
}

/// An access key as a gateway sees it, with its secret and grants.
#[doc(hidden)]
#[derive(Clone)]
pub struct OpenAccessKey {
    pub key: AccessKey,
    pub secret: String,
    /// The user's grants. A cluster-wide role appears here as a grant on `/`.
    pub grants: Vec<Grant>,
    pass: pb::Pass,
}

/// An open cluster does not check access tokens (passes), so the gateway must check permissions with these
/// methods.
impl OpenAccessKey {
    pub fn may_read(&self) -> bool {
        !self.grants.is_empty()
    }

    pub fn may_write(&self) -> bool {
        self.grants.iter().any(|grant| matches!(grant.role, UserRole::Writer | UserRole::Admin))
    }
}

/// Omits the secret and the access token (pass) from the output.
impl fmt::Debug for OpenAccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenAccessKey")
            .field("key", &self.key)
            .field("grants", &self.grants)
            .finish_non_exhaustive()
    }
}

/// # Administration: access keys
impl Client {
    /// Creates a key for a user, and returns it with its secret, which cannot be retrieved later. Cluster
    /// admins may use the calls in this group for every key, and other users for their own keys. A key that a
    /// user has created for themselves expires with that user's login.
    pub async fn add_access_key(&self, user: &str, new: &NewAccessKey) -> Result<(AccessKey, String)> {
        new.check()?;
        let chosen = new.secret.as_ref().map(|ChosenSecret(secret)| secret);
        let path = new.root.as_deref().unwrap_or(b"/");
        let mut id = format!("{ACCESS_KEY_PREFIX}{}", data_encoding::BASE32.encode(&random()?));
        id.truncate(ACCESS_KEY_BYTES);
        let key = pb::AccessKey {
            id: new.id.clone().unwrap_or(id),
            user: user.to_owned(),
            root: self.directory(path).await?.inode().0,
            root_path: stored_path(path).into(),
            uid: new.owner.0,
            gid: new.owner.1,
            read_only: new.read_only,
            added_at: 0,
            umask: new.umask,
            is_self_made: false,
            chosen_secret: chosen.cloned().unwrap_or_default().into(),
        };
        let added = self.shared.ask_registry(pb::AddAccessKey { key: Some(key) }).await?;
        let key = added.key.unwrap_or_default();
        // Older registries ignore the fields that they do not know, and only admins get the id that they
        // send.
        let problem = if key.umask != new.umask {
            Some("an access key cannot have a umask until all hosts are upgraded")
        } else if chosen.is_some_and(|chosen| *chosen != added.secret) {
            Some("an access key cannot have a chosen secret until all hosts are upgraded")
        } else if new.id.as_ref().is_some_and(|id| *id != key.id) {
            Some("only an admin of the cluster can choose the id of an access key")
        } else {
            None
        };
        if let Some(problem) = problem {
            self.remove_access_key(&key.id).await?;
            return Err(ClientError::refused(Refusal::Other, problem, user));
        }
        Ok((from_wire(key), added.secret))
    }

    /// Removes a key. Gateways refuse it within ten seconds.
    pub async fn remove_access_key(&self, id: &str) -> Result<()> {
        self.shared.ask_registry(pb::RemoveAccessKey { id: id.to_owned() }).await.map(drop)
    }

    /// Returns the keys of one user, or all keys that the caller may see, sorted by user and age.
    pub async fn access_keys(&self, user: Option<&str>) -> Result<Vec<AccessKey>> {
        let list = pb::ListAccessKeys { user: user.unwrap_or_default().to_owned() };
        let mut keys = self.shared.ask_registry(list).await?.keys;
        keys.sort_by(|one, other| (&one.user, one.added_at).cmp(&(&other.user, other.added_at)));
        Ok(keys.into_iter().map(from_wire).collect())
    }

    /// Fetches a key with its secret. The client must have a gateway login or the cluster secret. The empty
    /// id stands for unsigned requests. Returns `None` if the key does not exist.
    #[doc(hidden)]
    pub async fn open_access_key(&self, id: &str) -> Result<Option<OpenAccessKey>> {
        if !id.is_empty() && id != ANONYMOUS_HISTORY && !chosen_access_key_id(id) {
            return Ok(None);
        }
        let open = if_found(self.shared.get_access_key(id, self.options().timeout).await)?;
        Ok(open.map(|pb::OpenAccessKey { key, secret, pass, grants }| OpenAccessKey {
            key: from_wire(key.unwrap_or_default()),
            secret,
            grants: grants::from_wire(grants.unwrap_or_default()),
            pass: pass.unwrap_or_default(),
        }))
    }

    /// Returns a new client that acts as the user of an access key. The new client renews its access tokens
    /// (passes) through this client.
    #[doc(hidden)]
    pub fn connect_with_key<'a>(&'a self, key: &'a OpenAccessKey) -> BoxFuture<'a, Result<Client>> {
        Box::pin(async move {
            let gateway = Arc::clone(&self.shared);
            let trust = gateway.trust.as_ref().map(|trust| Trust::of_login(trust.authority()));
            let trust = trust.ok_or_else(|| ClientError::Invalid("a gateway needs a login".to_owned()))?;
            let options = Options { secret: None, ..gateway.options.clone() };
            let source = PassSource::Key { gateway, id: key.key.id.clone(), user: key.key.user.clone() };
            let shared = Arc::new(ClientShared::new(options, self.cluster_id(), Some(trust), Some(source)));
            shared.take_pass(&key.pass);
            shared.renew_routes(&mut *shared.routes.lock().await, shared.options.timeout).await?;
            Ok(Client::new(shared))
        })
    }

    /// Makes a client from [`connect_with_key`](Self::connect_with_key) use the new access token (pass) that
    /// came with fetching its access key again.
    #[doc(hidden)]
    pub fn renew_pass(&self, key: &OpenAccessKey) {
        self.shared.take_pass(&key.pass);
    }
}

fn from_wire(key: pb::AccessKey) -> AccessKey {
    let pb::AccessKey { id, user, root, root_path, uid, gid, read_only, added_at, umask, .. } = key;
    let umask = umask.unwrap_or(USUAL_UMASK) & 0o777;
    let root = InodeId(root);
    let root_path = root_path.to_vec();
    let added_at = Time(added_at);
    AccessKey { id, user, root, root_path, uid, gid, umask, read_only, added_at }
}
