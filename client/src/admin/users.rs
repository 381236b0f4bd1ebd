//! Admits users, programs and new hosts to a closed cluster.

use std::sync::atomic::Ordering;

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::names::user_name;
use eggs_proto::pb::registry_request;
use eggs_proto::{InodeId, Time, address, pb};

use crate::Client;
use crate::admin::invitation::Invitation;
use crate::connection::login::{Login, registry_addresses};
use crate::connection::requests::RegistryRequest;
use crate::error::{ClientError, Refusal, Result};
use crate::types::{User, UserRole};

const SETTINGS: &str = "users with a uid or an expiry";

/// A client's identity in a closed cluster ([`Client::whoami`]).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The user's name. This is `local user` for the account that runs the cluster on this host, and `daemon`
    /// for a client with the cluster secret.
    pub name: String,
    /// The role: `none`, `reader`, `writer` or `admin`, or `daemon` for a client with the cluster secret.
    pub role: String,
}

/// A user's cluster-wide role. [`UserRole`] contains the roles that can also be granted on a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterRole {
    /// The user has no rights except through [`Grant`](crate::Grant)s.
    None,
    /// An S3 gateway. It acts for the users of access keys, and has no rights of its own.
    Gateway,
    Everywhere(UserRole),
}

/// A user of the cluster ([`Client::accounts`]).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Account {
    pub name: String,
    pub role: ClusterRole,
    pub added_at: Time,
    /// The uid and gid of the files that the user creates.
    pub owner: Option<(u32, u32)>,
    /// When the user's login, access keys and share links expire.
    pub expires_at: Option<Time>,
    /// When the user's login or one of the user's keys was last used. Uses in the last 15 minutes are lost
    /// when the registry changes leader.
    pub used_at: Option<Time>,
}

/// When a user's login, access keys and share links expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expiry {
    Never,
    At(Time),
}

/// Changes to a user's settings. Settings that are not specified stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct UserSettings {
    owner: Option<pb::Owner>,
    clears_owner: bool,
    expiry: Option<Expiry>,
}

impl UserSettings {
    /// Sets the uid and gid of the files that the user creates. By default, a new user has neither.
    pub fn owner(self, owner: Option<(u32, u32)>) -> Self {
        let owner = owner.map(|(uid, gid)| pb::Owner { uid, gid });
        UserSettings { owner, clears_owner: owner.is_none(), ..self }
    }

    /// Sets when the user expires. By default, a new user never expires.
    pub fn expiry(self, expiry: Expiry) -> Self {
        UserSettings { expiry: Some(expiry), ..self }
    }
}

impl Expiry {
    fn to_wire(self) -> u64 {
        match self {
            Expiry::Never => 0,
            Expiry::At(time) => time.0.max(1),
        }
    }
}

impl ClusterRole {
    /// Returns the role's name as users type it, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            ClusterRole::None => "none",
            ClusterRole::Gateway => "gateway",
            ClusterRole::Everywhere(role) => role.name(),
        }
    }

    pub(super) fn from_wire(role: pb::UserRole) -> ClusterRole {
        match role {
            pb::UserRole::None => ClusterRole::None,
            pb::UserRole::Gateway => ClusterRole::Gateway,
            role => UserRole::from_wire(role).into(),
        }
    }

    fn to_wire(self) -> i32 {
        match self {
            ClusterRole::None => pb::UserRole::None.into(),
            ClusterRole::Gateway => pb::UserRole::Gateway.into(),
            ClusterRole::Everywhere(role) => role.to_wire(),
        }
    }
}

impl From<UserRole> for ClusterRole {
    fn from(role: UserRole) -> ClusterRole {
        ClusterRole::Everywhere(role)
    }
}

/// # Administration: users
impl Client {
    /// Adds a user and returns the user's login. The cluster keeps only a hash of the login, so it cannot
    /// return the login again. An open cluster needs no logins, but you can hand them out before you close
    /// it. Like the other methods that manage users, requires an admin or [`crate::Options::secret`].
    pub async fn add_user(&self, name: &str, role: UserRole) -> Result<Login> {
        self.add_user_as(name, role.into()).await
    }

    /// Like [`Client::add_user`], but can also add gateways and users without a role.
    pub async fn add_user_as(&self, name: &str, role: ClusterRole) -> Result<Login> {
        self.add_user_with(name, role, &UserSettings::default()).await
    }

    /// Like [`Client::add_user_as`], with settings. Settings are rejected until all hosts run a version later
    /// than 0.3.0.
    pub async fn add_user_with(
        &self,
        name: &str,
        role: ClusterRole,
        settings: &UserSettings,
    ) -> Result<Login> {
        if *settings != UserSettings::default() {
            self.check_upgraded(SETTINGS).await?;
        }
        if !user_name(name) {
            let why = format!("'{name}' is not a valid user name: use up to 64 letters, digits and . _ - @");
            return Err(ClientError::Invalid(why));
        }
        let addresses = self.registry_addresses().await?;
        let secret = random()?;
        let secret_hash = blake3::hash(&secret).as_bytes().to_vec().into();
        let expires_at = settings.expiry.map_or(0, Expiry::to_wire);
        let add = pb::AddUser {
            name: name.to_owned(),
            role: role.to_wire(),
            secret_hash,
            owner: settings.owner,
            expires_at,
        };
        let authority = self.ask_authority(add).await?;
        Ok(Login { addresses, authority, name: name.to_owned(), secret })
    }

    /// Issues a new login for a user and returns it. The old login stops working within seconds, even in
    /// running programs, and so do the links and access keys that the user created. The role, the grants and
    /// other keys are kept. Fails until all hosts run a version later than 0.3.0.
    pub async fn renew_user(&self, name: &str) -> Result<Login> {
        self.renew_user_with(name, None).await
    }

    /// Like [`Client::renew_user`], but can also set a new expiry. An expired user needs a new expiry.
    pub async fn renew_user_with(&self, name: &str, expiry: Option<Expiry>) -> Result<Login> {
        let addresses = self.registry_addresses().await?;
        let secret = random()?;
        let secret_hash = blake3::hash(&secret).as_bytes().to_vec().into();
        let renew =
            pb::RenewUser { name: name.to_owned(), secret_hash, expires_at: expiry.map(Expiry::to_wire) };
        let authority = self.ask_authority(renew).await?;
        Ok(Login { addresses, authority, name: name.to_owned(), secret })
    }

    /// Changes a user's settings without changing the login. Extending the expiry reactivates an expired
    /// user.
    pub async fn change_user(&self, name: &str, settings: &UserSettings) -> Result<()> {
        self.check_upgraded(SETTINGS).await?;
        let &UserSettings { owner, clears_owner, expiry } = settings;
        let set = pb::SetUser {
            name: name.to_owned(),
            owner,
            clears_owner,
            expires_at: expiry.map(Expiry::to_wire),
        };
        self.shared.ask_registry(set).await.map(drop)
    }

    /// Returns a user's current pass (access token), or `None` if the user was removed, has expired, or has a
    /// new login. Requires the cluster secret.
    #[doc(hidden)]
    pub async fn pass_of(&self, name: &str, id: u64) -> Result<Option<pb::Pass>> {
        match self.shared.ask_registry(pb::PassOf { name: name.to_owned(), id }).await {
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => Ok(None),
            pass => pass.map(Some),
        }
    }

    /// Fails unless all hosts are upgraded, because hosts running 0.3.0 would ignore or not recognize the
    /// feature that `what` names.
    pub(super) async fn check_upgraded(&self, what: &str) -> Result<()> {
        if self.shared.map().has_level_0_4_0 || self.cluster_map().await?.level >= LEVEL_0_4_0 {
            return Ok(());
        }
        let why = format!("{what} are not possible until all hosts are upgraded");
        Err(ClientError::refused(Refusal::Other, why, "cluster"))
    }

    /// Removes a user with all grants and access keys. The cluster stops accepting the login, and within
    /// seconds rejects the programs that are using it.
    pub async fn remove_user(&self, name: &str) -> Result<()> {
        let op = registry_request::Op::RemoveUser(pb::RemoveUser { name: name.to_owned() });
        self.shared.tell_registry(op).await
    }

    /// Changes a user's role. The login stays valid, and programs that use it get the new role within
    /// seconds. Fails until all hosts run a version later than 0.2.0.
    pub async fn set_role(&self, name: &str, role: UserRole) -> Result<()> {
        self.set_cluster_role(name, role.into()).await
    }

    /// Like [`Client::set_role`], but can also remove the role. Grants are unchanged.
    pub async fn set_cluster_role(&self, name: &str, role: ClusterRole) -> Result<()> {
        let set = pb::SetRole { name: name.to_owned(), role: role.to_wire() };
        self.shared.ask_registry(set).await.map(drop)
    }

    /// Returns this client's identity as the cluster sees it. Any role may call this. Returns `None` if the
    /// cluster is open, and so does not identify callers.
    pub async fn whoami(&self) -> Result<Option<Identity>> {
        let asking = self.shared.ask_registry(pb::Whoami {});
        let pb::Identity { name, role } = asking.await?;
        Ok((!role.is_empty()).then_some(Identity { name, role }))
    }

    /// Returns all users, sorted by name.
    pub async fn users(&self) -> Result<Vec<User>> {
        Ok(self.shared.ask_registry(pb::ListUsers {}).await?.users.into_iter().map(user).collect())
    }

    /// Like [`Client::users`], but distinguishes gateways and users without a role.
    pub async fn accounts(&self) -> Result<Vec<Account>> {
        let account = |user: pb::User| {
            let role = ClusterRole::from_wire(user.role());
            Account {
                name: user.name,
                role,
                added_at: Time(user.added_at),
                owner: user.owner.map(|owner| (owner.uid, owner.gid)),
                expires_at: (user.expires_at != 0).then_some(Time(user.expires_at)),
                used_at: (user.used_at != 0).then_some(Time(user.used_at)),
            }
        };
        Ok(self.shared.ask_registry(pb::ListUsers {}).await?.users.into_iter().map(account).collect())
    }

    /// Creates an invitation, which one new host can exchange for the cluster secret within an hour. Fails if
    /// no other host can reach the registry.
    pub async fn invite_host(&self) -> Result<Invitation> {
        let addresses = self.registry_addresses().await?;
        let number = random()?;
        if addresses.iter().all(|address| address::is_local(address)) {
            let why = format!(
                "only this host can reach the registry at {}, so no other host can join: start the cluster with --listen and an \
                 address of this host",
                addresses.join(", ")
            );
            return Err(ClientError::Invalid(why));
        }
        let invite = pb::Invite { number_hash: blake3::hash(&number).as_bytes().to_vec().into() };
        let authority = self.ask_authority(invite).await?;
        Ok(Invitation { addresses, authority, number })
    }

    /// Closes the cluster permanently. A closed cluster serves only callers with a login or the cluster
    /// secret, and the local user that runs it. Fails while any host runs a version that would continue to
    /// serve every caller.
    pub async fn close_cluster(&self) -> Result<()> {
        self.shared.learn_access(self.shared.ask_registry(pb::Close {}).await?.access.as_ref());
        Ok(())
    }

    /// Returns whether the cluster has reported that it is closed.
    pub fn is_closed(&self) -> bool {
        self.shared.is_closed.load(Ordering::Relaxed)
    }

    /// The login with which this client has connected, if any.
    pub fn login(&self) -> Option<&Login> {
        self.shared.login()
    }

    /// The role of this client's login. `None` if the client has no login, or if the cluster does not accept
    /// it.
    pub fn role(&self) -> Option<UserRole> {
        self.shared.role().map(UserRole::from_wire)
    }

    /// The uid and gid of this client's user, if it has any. Sends no request.
    pub fn owner(&self) -> Option<(u32, u32)> {
        self.shared.owner().map(|owner| (owner.uid, owner.gid))
    }

    /// Returns whether this client's user has no role in a closed cluster. Such a user receives only part of
    /// the cluster map.
    #[doc(hidden)]
    pub fn is_limited(&self) -> bool {
        self.is_closed() && self.shared.role() == Some(pb::UserRole::None)
    }

    /// Returns whether the cluster would reject all writes from this client, in every directory.
    #[doc(hidden)]
    pub async fn may_only_read(&self) -> bool {
        let shown = self.shared.shown();
        let only_reads = || self.is_closed() && self.shared.only_reads();
        only_reads() && (!self.shared.has_new_rights(shown).await || only_reads())
    }

    /// Returns whether this client has only read access to one inode, for a user who may write in some trees
    /// (access areas) and only read in others. Returns false if that cannot be determined.
    #[doc(hidden)]
    pub async fn may_only_read_in(&self, inode: InodeId) -> bool {
        let shown = self.shared.shown();
        let shared = &self.shared;
        if !self.is_closed() || !shared.reads_more_than_it_writes() {
            return false;
        }
        shared.forget_attributes(inode);
        let Ok(stat) = shared.ask_about(inode, pb::Stat { inode: inode.0, at: 0 }).await else {
            return false;
        };
        let areas = stat.attributes.unwrap_or_default().areas;
        !shared.writes_in(&areas) && (!shared.has_new_rights(shown).await || !shared.writes_in(&areas))
    }

    /// Returns the addresses at which other hosts can reach the registry's replicas. The addresses that this
    /// client uses may only work on this host.
    async fn registry_addresses(&self) -> Result<Vec<String>> {
        let mut addresses = registry_addresses(&self.cluster_map().await?);
        if addresses.is_empty() {
            addresses.clone_from(&self.shared.options.shuckle);
        }
        Ok(addresses)
    }

    async fn ask_authority(&self, request: impl RegistryRequest<Reply = pb::Authority>) -> Result<[u8; 32]> {
        let authority = self.shared.ask_registry(request).await?;
        authority.key_hash[..].try_into().map_err(|_| ClientError::other_reply("the cluster's authority"))
    }
}

fn user(user: pb::User) -> User {
    let role = UserRole::from_wire(user.role());
    User { name: user.name, role, added_at: Time(user.added_at) }
}

/// A random secret.
pub(super) fn random() -> Result<[u8; 32]> {
    let mut bytes = [0; 32];
    let no_entropy = |error: getrandom::Error| {
        ClientError::local("random numbers", std::io::Error::other(error.to_string()))
    };
    getrandom::fill(&mut bytes).map_err(no_entropy)?;
    Ok(bytes)
}
