//! Sets up an access key and initial buckets from the gateway's settings, so that a container needs no setup
//! script.
//!
//! The cluster never stores this secret. The gateway checks signatures with that secret, and then
//! acts with an ordinary key of the user [`USER`]. Starting with a different secret therefore invalidates the
//! previous one. The ordinary key has the same id, so that the cluster rejects another key with that id.

use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use eggs_client::{AccessKey, Client, NewAccessKey, UserRole};
use eggs_proto::InodeId;
use eggs_proto::limits::{LEVEL_0_6_0, LEVEL_AREAS};
use eggs_proto::names::{CHOSEN_SECRET_BYTES_MIN, chosen_access_key_id};
use ring::rand::{SecureRandom as _, SystemRandom};
use s3s::auth::SecretKey;

const USER: &str = "s3-root";
/// The environment variable for the secret. There is no flag for it, because all users can read a command
/// line.
const SECRET_VARIABLE: &str = "EGGS_S3_SECRET_KEY";

#[derive(Debug, Clone, Args)]
pub struct RootKeyArgs {
    /// An access key of your choice, with all rights in all buckets. Its secret is in the variable
    /// EGGS_S3_SECRET_KEY, or in a file
    #[arg(long, env = "EGGS_S3_ACCESS_KEY", hide_env_values = true, value_name = "ID")]
    s3_access_key: Option<String>,
    /// File that contains this access key
    #[arg(long, env = "EGGS_S3_ACCESS_KEY_FILE", value_name = "FILE")]
    s3_access_key_file: Option<PathBuf>,
    /// File that contains the access key's secret
    #[arg(long, env = "EGGS_S3_SECRET_KEY_FILE", value_name = "FILE")]
    s3_secret_key_file: Option<PathBuf>,
    /// Buckets for the access key, created at each start if they are missing
    #[arg(long, env = "EGGS_S3_BUCKETS", value_name = "NAME,…", value_delimiter = ',')]
    s3_buckets: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct RootKey {
    pub id: String,
    pub secret: SecretKey,
    buckets: Vec<String>,
}

/// A root key, with the key that represents it in the cluster.
#[derive(Debug)]
pub struct InstalledRootKey {
    pub key: RootKey,
    pub stored: AccessKey,
}

impl RootKeyArgs {
    /// Returns the flags for a process with a different working directory and the same environment.
    pub fn to_flags(&self) -> std::io::Result<Vec<std::ffi::OsString>> {
        let mut flags =
            self.s3_access_key.iter().map(|id| format!("--s3-access-key={id}").into()).collect::<Vec<_>>();
        flags.extend(self.s3_buckets.iter().map(|name| format!("--s3-buckets={name}").into()));
        for (flag, file) in [
            ("--s3-access-key-file", &self.s3_access_key_file),
            ("--s3-secret-key-file", &self.s3_secret_key_file),
        ] {
            if let Some(file) = file {
                flags.extend([flag.into(), std::path::absolute(file)?.into()]);
            }
        }
        Ok(flags)
    }

    /// Reads and validates the key. Errors never include the secret.
    pub fn read(&self) -> Result<Option<RootKey>, String> {
        let id = from_file_or(self.s3_access_key_file.as_deref(), self.s3_access_key.clone())?;
        let secret = from_file_or(self.s3_secret_key_file.as_deref(), std::env::var(SECRET_VARIABLE).ok())?;
        let names = self.s3_buckets.iter().map(|name| name.trim().to_owned());
        let buckets = names.filter(|name| !name.is_empty()).collect::<Vec<_>>();
        if id.is_empty() && secret.is_empty() && buckets.is_empty() {
            return Ok(None);
        }
        if !chosen_access_key_id(&id) {
            return Err("EGGS_S3_ACCESS_KEY or --s3-access-key must be set to a name without spaces or any of / , = :"
                .to_owned());
        }
        if secret.len() < CHOSEN_SECRET_BYTES_MIN {
            return Err(format!(
                "{SECRET_VARIABLE} or --s3-secret-key-file must contain a secret of at least {CHOSEN_SECRET_BYTES_MIN} characters"
            ));
        }
        if let Some(name) = buckets.iter().find(|name| !s3s::path::check_bucket_name(name)) {
            return Err(format!(
                "{name:?} is not a valid bucket name: it must have 3 to 63 lowercase letters, digits, dots and dashes"
            ));
        }
        Ok(Some(RootKey { id, secret: secret.into(), buckets }))
    }
}

/// Returns the file's contents if a file is given, and otherwise `value` or an empty string.
fn from_file_or(file: Option<&Path>, value: Option<String>) -> Result<String, String> {
    let Some(file) = file else { return Ok(value.unwrap_or_default()) };
    let text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

impl RootKey {
    /// Creates the user, its key and the buckets if they are missing. Needs the cluster secret.
    pub async fn install(&self, client: &Client) -> eggs_client::Result<InstalledRootKey> {
        if client.accounts().await?.iter().all(|user| user.name != USER) {
            client.add_user_as(USER, UserRole::Admin.into()).await?;
        }
        let own = client.own_attributes(0o755);
        let stored = self.stored_key(client, (own.uid, own.gid)).await?;
        for bucket in &self.buckets {
            match client.mkdir_all_with(format!("/{bucket}"), Some(own)).await {
                Err(error) if error.is_unreachable() => return Err(error),
                // A full cluster must still serve its other buckets.
                Err(error) => tracing::warn!(bucket, %error, "cannot create a bucket"),
                Ok(_) => {}
            }
        }
        Ok(InstalledRootKey { key: self.clone(), stored })
    }

    /// Returns the key that represents the root key in the cluster, and adds it if it is missing. `owner` is
    /// the uid and gid for the first such key.
    async fn stored_key(&self, client: &Client, owner: (u32, u32)) -> eggs_client::Result<AccessKey> {
        let keys = client.access_keys(None).await?;
        let is_usable = |key: &&AccessKey| key.user == USER && !key.read_only && key.root == InodeId::ROOT;
        let oldest = keys.iter().find(is_usable);
        let (uid, gid) = oldest.map_or(owner, |key| (key.uid, key.gid));
        let mut new = NewAccessKey::default().owner(uid, gid);
        let may_have_id = match keys.iter().find(|key| key.id == self.id) {
            Some(key) if is_usable(&key) => return Ok(key.clone()),
            Some(AccessKey { id, user, .. }) => {
                tracing::warn!(
                    id,
                    user,
                    "this gateway ignores a user's access key, because EGGS_S3_ACCESS_KEY has the same id"
                );
                false
            }
            // These feature levels have access keys, but no chosen ids. A new cluster skips them.
            None => !(LEVEL_AREAS..LEVEL_0_6_0).contains(&client.cluster_map().await?.level),
        };
        if may_have_id {
            new = new.id(&self.id).secret(unknown_secret());
        } else if let Some(key) = oldest {
            return Ok(key.clone());
        }
        Ok(client.add_access_key(USER, &new).await?.0)
    }
}

/// Returns a secret for a key that must never sign a request.
fn unknown_secret() -> String {
    let mut bytes = [0; 20];
    SystemRandom::new().fill(&mut bytes).expect("the operating system provides random bytes");
    HEXLOWER.encode(&bytes)
}
