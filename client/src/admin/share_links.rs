//! Share links, which show a file or a directory in a browser, without a login.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::{BASE32_DNSSEC, BASE64URL_NOPAD};
use eggs_proto::limits::SHARE_LINK_LIFETIME_MAX;
use eggs_proto::{InodeId, Time, pb};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::Client;
use crate::admin::grants::stored_path;
use crate::admin::users::random;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::types::Resolved;

/// Number of random bytes in a token.
const TOKEN_BYTES: usize = 24;
/// Number of random bytes in a password. This is too many to guess, so failed attempts need no limit.
const PASSWORD_BYTES: usize = 10;
/// Suffix of the token of a link that has a password.
const PASSWORD_MARK: &str = ".p";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const DEFAULT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// A share link as it appears in listings. The link's URL is not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareLink {
    pub id: String,
    /// The shared directory, or the parent of the shared file.
    pub directory: InodeId,
    /// The name of the shared file. Empty if a directory is shared.
    pub file: Vec<u8>,
    /// The shared path at the time the link was created. Empty if the path is longer than 1,024 bytes.
    pub path: Vec<u8>,
    /// The user who created the link. `None` if it was created by the local user or with the cluster secret.
    pub user: Option<String>,
    /// The instant that the link shows. `None` if the link always shows the current state.
    pub at: Option<Time>,
    pub made_at: Time,
    pub expires_at: Time,
}

/// A newly created share link.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NewShareLink {
    pub link: ShareLink,
    /// The path part of the link's URL, such as `/s/TOKEN/report.pdf`. The path is a secret, and works on
    /// every registry host.
    pub route: String,
    /// The password that visitors must enter, if [`ShareOptions::password`] was set. The password is not
    /// stored.
    pub password: Option<String>,
    /// The time after which the shared contents may be garbage collected, if that is before the link expires.
    /// A link does not itself retain history.
    pub kept_until: Option<Time>,
}

/// The settings of a new [`ShareLink`].
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct ShareOptions {
    lifetime: Duration,
    at: Time,
    has_password: bool,
}

impl Default for ShareOptions {
    fn default() -> ShareOptions {
        ShareOptions { lifetime: DEFAULT_LIFETIME, at: Time::ZERO, has_password: false }
    }
}

impl ShareOptions {
    /// How long the link works, up to 366 days. Default: seven days.
    pub fn lifetime(self, lifetime: Duration) -> Self {
        ShareOptions { lifetime, ..self }
    }

    /// Sets the instant that the link shows. By default, or if `at` is unset, the link always shows the
    /// current state.
    pub fn at(self, at: Time) -> Self {
        ShareOptions { at, ..self }
    }

    /// Sets whether the link gets a random password, which can be sent through a separate channel. Default:
    /// no.
    pub fn password(self, has_password: bool) -> Self {
        ShareOptions { has_password, ..self }
    }
}

/// # Administration: share links
impl Client {
    /// Creates a link to a directory, or to the name of a file. The link only works while this client's user
    /// may read the target.
    pub async fn share(&self, path: impl AsRef<[u8]>, options: ShareOptions) -> Result<NewShareLink> {
        let ShareOptions { lifetime, at, has_password } = options;
        if lifetime < Duration::from_secs(1) || lifetime > SHARE_LINK_LIFETIME_MAX {
            return Err(ClientError::Invalid(
                "a link's lifetime must be between one second and 366 days".to_owned(),
            ));
        }
        let view = self.at(at);
        let path = view.real_path(path).await?;
        let found = view.lookup(&path).await?;
        if found.metadata.special_file().is_some() {
            let reason = "only files and directories can be shared";
            return Err(ClientError::refused(Refusal::Invalid, reason, String::from_utf8_lossy(&path)));
        }
        let (directory, name) = if found.inode.is_directory() {
            (found.inode, &b""[..])
        } else {
            (found.directory, path.rsplit(|&byte| byte == b'/').next().unwrap_or_default())
        };
        // Require read access to the whole directory, because otherwise the link would expose anything that
        // its creator is later granted in it.
        if !self.reads_all_of(directory).await? {
            let reason = "permission denied: you may read only a part of it; share the directories that you were granted";
            return Err(ClientError::refused(
                Refusal::PermissionDenied,
                reason,
                String::from_utf8_lossy(&path),
            ));
        }
        let expires_at = self.date().saturating_add(lifetime);
        let kept_until = self.kept_until(&found, at).await?.filter(|until| *until < expires_at);
        let mut token = BASE64URL_NOPAD.encode(&random()?[..TOKEN_BYTES]);
        let mut password = None;
        if has_password {
            token.push_str(PASSWORD_MARK);
            password = Some(BASE32_DNSSEC.encode(&random()?[..PASSWORD_BYTES]));
        }
        let link = pb::ShareLink {
            token_hash: token_hash(&token, password.as_deref().unwrap_or_default()),
            directory: directory.0,
            name: Bytes::copy_from_slice(name),
            at: at.0,
            expires_at: expires_at.0,
            path: stored_path(&path).into(),
            ..Default::default()
        };
        let added = self.shared.ask_registry(link).await?.links.pop();
        let link = from_wire(added.ok_or_else(|| ClientError::other_reply("a link"))?);
        // End the URL with the name, so that `curl -O` and `wget` save the file under that name.
        Ok(NewShareLink { link, route: format!("/s/{token}/{}", in_url(name)), password, kept_until })
    }

    /// Returns the time until which the `keep` policy or a snapshot is guaranteed to retain the instant `at`,
    /// or `None` if it is retained forever.
    async fn kept_until(&self, found: &Resolved, at: Time) -> Result<Option<Time>> {
        let keep = found.policies.retention.as_ref().and_then(|retention| retention.kept.as_ref()?.keep_ns);
        let Some(keep) = keep.filter(|_| !at.is_unset()) else { return Ok(None) };
        let mut until = at.saturating_add(Duration::from_nanos(keep));
        for snapshot in self.snapshots().await?.iter().filter(|snapshot| snapshot.instant == at) {
            let Some(end) = snapshot.until else { return Ok(None) };
            until = until.max(end);
        }
        Ok(Some(until))
    }

    /// Returns the active links, oldest first. A cluster admin gets all links, and other users get their own.
    pub async fn share_links(&self) -> Result<Vec<ShareLink>> {
        let listed = self.shared.ask_registry(pb::ListShareLinks::default()).await?;
        Ok(listed.links.into_iter().map(from_wire).collect())
    }

    /// Revokes a link immediately. Downloads in progress stop within ten seconds.
    pub async fn revoke_share_link(&self, id: &str) -> Result<()> {
        let invalid = |_| ClientError::Invalid("a link id must be 16 hexadecimal digits".to_owned());
        let id = u64::from_str_radix(id, 16).map_err(invalid)?;
        self.shared.ask_registry(pb::RemoveShareLink { id, ..Default::default() }).await.map(drop)
    }

    /// Returns the link for a token and the pass (access token) for reading it, or `None` if the link is
    /// unknown or no longer valid. Requires the cluster secret.
    #[doc(hidden)]
    pub async fn open_share_link(&self, token: &str) -> Result<Option<(pb::ShareLink, pb::Pass)>> {
        Internal(self).open_share_link(token, "").await
    }
}

impl Internal<'_> {
    /// Returns whether the share link with this token also requires a password.
    pub fn needs_password(token: &str) -> bool {
        token.ends_with(PASSWORD_MARK)
    }

    /// Like [`Client::open_share_link`], for a link that may have a password. A wrong password is treated
    /// like an unknown link.
    pub async fn open_share_link(
        &self,
        token: &str,
        password: &str,
    ) -> Result<Option<(pb::ShareLink, pb::Pass)>> {
        let open = pb::OpenShareLink { token_hash: token_hash(token, password) };
        let opened = if_found(self.0.shared.ask_registry(open).await)?;
        Ok(opened.and_then(|mut opened| opened.links.pop().zip(opened.pass)))
    }
}

/// Hashes a token together with its password. The password acts as a part of the token that is not in the
/// URL, so even a registry without password support cannot open the link without it.
fn token_hash(token: &str, password: &str) -> Bytes {
    // A slash separates token and password unambiguously, because a token taken from a URL cannot contain
    // one.
    let whole = if password.is_empty() { token.to_owned() } else { format!("{token}/{password}") };
    Bytes::copy_from_slice(blake3::hash(whole.as_bytes()).as_bytes())
}

/// Percent-encodes a name for use as a URL path segment.
#[doc(hidden)]
pub fn in_url(name: &[u8]) -> String {
    percent_encode(name, ESCAPED).to_string()
}

fn from_wire(link: pb::ShareLink) -> ShareLink {
    ShareLink {
        id: format!("{:016x}", link.id),
        directory: InodeId(link.directory),
        file: link.name.to_vec(),
        path: link.path.to_vec(),
        user: Some(link.user).filter(|user| !user.is_empty()),
        at: Some(Time(link.at)).filter(|at| !at.is_unset()),
        made_at: Time(link.made_at),
        expires_at: Time(link.expires_at),
    }
}
