//! Admission to a closed cluster: people, programs and new hosts.

use std::sync::atomic::Ordering;

use eggs_proto::names::user_name;
use eggs_proto::pb::registry_request;
use eggs_proto::{InodeId, Time, address, pb};

use crate::Client;
use crate::admin::invitation::Invitation;
use crate::connection::login::{Login, registry_addresses};
use crate::connection::requests::RegistryRequest;
use crate::error::{ClientError, Result};
use crate::types::{User, UserRole};

/// The sender of a client's requests, as a closed cluster knows it ([`Client::whoami`]).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The name of a user. It is `local user` for the one who runs the cluster on this host, and `daemon` with the cluster secret.
    pub name: String,
    /// `none`, `reader`, `writer` or `admin`, or `daemon` with the cluster secret.
    pub role: String,
}

/// What a user may do in the whole cluster. [`UserRole`] has those roles that can also be granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterRole {
    /// The user has only its [`Grant`](crate::Grant)s.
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
}

impl ClusterRole {
    /// The role as people type it, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            ClusterRole::None => "none",
            ClusterRole::Gateway => "gateway",
            ClusterRole::Everywhere(role) => role.name(),
        }
    }

    fn from_wire(role: pb::UserRole) -> ClusterRole {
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
    /// Adds a user, and returns its login. The cluster keeps only a hash of the login, so it cannot return it again. An open cluster
    /// needs no logins, but you can hand them out before you close it. Needs an admin or [`crate::Options::secret`], as all calls here.
    pub async fn add_user(&self, name: &str, role: UserRole) -> Result<Login> {
        self.add_user_as(name, role.into()).await
    }

    /// As [`Client::add_user`], also for gateways and for users without a role.
    pub async fn add_user_as(&self, name: &str, role: ClusterRole) -> Result<Login> {
        if !user_name(name) {
            let why = format!("'{name}' is not a valid user name: use up to 64 letters, digits and . _ - @");
            return Err(ClientError::Invalid(why));
        }
        let (addresses, secret) = (self.registry_addresses().await?, random()?);
        let secret_hash = blake3::hash(&secret).as_bytes().to_vec().into();
        let add =
            pb::AddUser { name: name.to_owned(), role: role.to_wire(), secret_hash, ..Default::default() };
        let authority = self.ask_authority(add).await?;
        Ok(Login { addresses, authority, name: name.to_owned(), secret })
    }

    /// Gives a user a new login, and returns it. The old one ends, and programs that use it are refused within seconds. The role, the
    /// grants and the access keys stay. Refused until all hosts run a later version than 0.3.0.
    pub async fn renew_user(&self, name: &str) -> Result<Login> {
        let addresses = self.registry_addresses().await?;
        let secret = random()?;
        let secret_hash = blake3::hash(&secret).as_bytes().to_vec().into();
        let authority = self
            .ask_authority(pb::RenewUser { name: name.to_owned(), secret_hash, ..Default::default() })
            .await?;
        Ok(Login { addresses, authority, name: name.to_owned(), secret })
    }

    /// Removes a user with its grants and access keys. The cluster does not accept the login any more, and refuses programs that use it within seconds.
    pub async fn remove_user(&self, name: &str) -> Result<()> {
        let op = registry_request::Op::RemoveUser(pb::RemoveUser { name: name.to_owned() });
        self.shared.tell_registry(op).await
    }

    /// Gives a user another role. The login stays valid, and programs that use it have the new role within seconds. Refused until all
    /// hosts run a later version than 0.2.0.
    pub async fn set_role(&self, name: &str, role: UserRole) -> Result<()> {
        self.set_cluster_role(name, role.into()).await
    }

    /// As [`Client::set_role`], also to take the role away. Grants stay as they are.
    pub async fn set_cluster_role(&self, name: &str, role: ClusterRole) -> Result<()> {
        let set = pb::SetRole { name: name.to_owned(), role: role.to_wire() };
        self.shared.ask_registry(set).await.map(drop)
    }

    /// Asks the cluster who this client is. Every role may. `None`: the cluster is open, and does not tell callers apart.
    pub async fn whoami(&self) -> Result<Option<Identity>> {
        let asking = self.shared.ask_registry(pb::Whoami {});
        let pb::Identity { name, role } = asking.await?;
        Ok((!role.is_empty()).then_some(Identity { name, role }))
    }

    /// All users, by name.
    pub async fn users(&self) -> Result<Vec<User>> {
        Ok(self.shared.ask_registry(pb::ListUsers {}).await?.users.into_iter().map(user).collect())
    }

    /// As [`Client::users`], but gateways and users without a role are told apart.
    pub async fn accounts(&self) -> Result<Vec<Account>> {
        let account = |user: pb::User| {
            let role = ClusterRole::from_wire(user.role());
            Account { name: user.name, role, added_at: Time(user.added_at) }
        };
        Ok(self.shared.ask_registry(pb::ListUsers {}).await?.users.into_iter().map(account).collect())
    }

    /// Makes an invitation, with which one new host can get the cluster secret within an hour. Refused if no other host can reach the
    /// registry.
    pub async fn invite_host(&self) -> Result<Invitation> {
        let (addresses, number) = (self.registry_addresses().await?, random()?);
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

    /// Closes the cluster for good: it then answers only those with a login or the cluster secret, and the local user that runs it.
    /// Refused while a host runs a version that would continue to answer every caller.
    pub async fn close_cluster(&self) -> Result<()> {
        self.shared.learn_access(self.shared.ask_registry(pb::Close {}).await?.access.as_ref());
        Ok(())
    }

    /// Whether the cluster has said that it is closed.
    pub fn is_closed(&self) -> bool {
        self.shared.is_closed.load(Ordering::Relaxed)
    }

    /// The login with which this client has connected, if any.
    pub fn login(&self) -> Option<&Login> {
        self.shared.login()
    }

    /// The role of this client's login. `None` if the client has no login, or if the cluster does not accept it.
    pub fn role(&self) -> Option<UserRole> {
        self.shared.role().map(UserRole::from_wire)
    }

    /// Whether this client's user has no role in a closed cluster. It gets only a part of the cluster's map.
    #[doc(hidden)]
    pub fn is_limited(&self) -> bool {
        self.is_closed() && self.shared.role() == Some(pb::UserRole::None)
    }

    /// Whether the cluster refuses every change of this client, in any directory.
    #[doc(hidden)]
    pub async fn may_only_read(&self) -> bool {
        let (shown, only_reads) = (self.shared.shown(), || self.is_closed() && self.shared.only_reads());
        only_reads() && (!self.shared.has_new_rights(shown).await || only_reads())
    }

    /// The same of one inode, for a user who writes in some areas and only reads in others. In doubt, this is false.
    #[doc(hidden)]
    pub async fn may_only_read_in(&self, inode: InodeId) -> bool {
        let (shown, shared) = (self.shared.shown(), &self.shared);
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

    /// The addresses at which other hosts reach the registry's replicas. Those that this client uses may work on this host only.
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
