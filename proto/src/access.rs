//! Who may do what.
//!
//! An open cluster answers everybody, and some operations need the cluster secret. A closed one knows who asks, and each operation
//! needs a [`Role`], in the cluster or by a grant in an area (ADR 0055). Servers decide by this (WI-9), and clients know by it when to show
//! the secret. The operations themselves are in [`operations`](crate::operations) and [`permission`](crate::permission).

use std::sync::Arc;

use crate::ids::InodeId;
use crate::pass::Pass;
use crate::pb::{self, UserRole};

/// What a caller of a closed cluster may do. Each role may also do what those before it may.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The cluster does not know the caller, who may ask for its way in. Or it is a user who has only grants.
    #[default]
    Stranger,
    Reader,
    Writer,
    Admin,
    /// A daemon of the cluster, or whoever else has its secret.
    Daemon,
}

impl Role {
    pub fn name(self) -> &'static str {
        match self {
            Role::Stranger => "stranger",
            Role::Reader => "reader",
            Role::Writer => "writer",
            Role::Admin => "admin",
            Role::Daemon => "daemon",
        }
    }

    /// The role of a user; `None` if it is none that users have.
    pub fn of_user(role: UserRole) -> Option<Role> {
        match role {
            UserRole::Unspecified => None,
            UserRole::None | UserRole::Gateway => Some(Role::Stranger),
            UserRole::Reader => Some(Role::Reader),
            UserRole::Writer => Some(Role::Writer),
            UserRole::Admin => Some(Role::Admin),
        }
    }
}

/// What operations are for, in the words of refusals. Several operations share each.
pub(crate) mod purpose {
    pub const READ: &str = "reading";
    pub const WRITE: &str = "writing files";
    pub const CHANGE_DIRECTORIES: &str = "changing directories";
    pub const PURGE: &str = "purging";
    pub const SHARE: &str = "setting the policy share";
    pub const SET_QUOTAS: &str = "setting quotas";
    pub const LOCK: &str = "locking files";
    pub const CHANGE_KEYS: &str = "changing keys";
    pub const KEEP_PAST: &str = "changing retention";
    pub const CHANGE_CLUSTER: &str = "changing the cluster";
    pub const MAINTAIN: &str = "the cluster's own work";
}

/// How the refusal ends if a caller's grants are for other areas.
pub const IN_AREA: &str = "has no such grant here";

/// What an operation needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// In a closed cluster.
    pub role: Role,
    /// In an open cluster: the cluster secret.
    pub secret: bool,
}

impl Needs {
    pub const STRANGER: Needs = Needs { role: Role::Stranger, secret: false };
    pub const READER: Needs = Needs { role: Role::Reader, secret: false };
    pub const WRITER: Needs = Needs { role: Role::Writer, secret: false };
    /// Everybody in an open cluster, as in 0.1.0.
    pub const ADMIN: Needs = Needs { role: Role::Admin, secret: false };
    /// Whoever runs the cluster.
    pub const OPERATOR: Needs = Needs { role: Role::Admin, secret: true };
    pub const DAEMON: Needs = Needs { role: Role::Daemon, secret: true };

    /// What both together need.
    #[must_use]
    pub fn and(self, other: Needs) -> Needs {
        Needs { role: self.role.max(other.role), secret: self.secret || other.secret }
    }
}

/// Who has sent a request, as far as the port knows that received it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// The cluster is open.
    Anybody,
    Known {
        /// For the audit log: the name of a user, or what else is known.
        name: Arc<str>,
        /// In the cluster.
        role: Role,
        /// That of the user, as its pass says. 0 without a pass.
        number: u64,
        grants: Arc<[pb::Grant]>,
        /// These as in [`Pass`](crate::pass::Pass).
        id: u64,
        ways: Arc<[u64]>,
        is_lowered: bool,
    },
}

/// The highest role that grants give in an inode that lists `areas`.
pub fn granted(grants: &[pb::Grant], areas: &[u64]) -> Role {
    let covering = grants.iter().filter(|grant| grant.area == 0 || areas.contains(&grant.area));
    covering.map(role_of).max().unwrap_or(Role::Stranger)
}

fn role_of(grant: &pb::Grant) -> Role {
    Role::of_user(grant.role()).unwrap_or(Role::Stranger)
}

impl Caller {
    /// One that has a role in the cluster, and no pass of a user.
    pub fn known(name: &str, role: Role) -> Caller {
        Pass { name: name.to_owned(), role, ..Pass::default() }.caller()
    }

    /// The name of the caller, if it is a user of the registry. No user has the number 0.
    pub fn user(&self) -> Option<&str> {
        match self {
            Caller::Known { name, number: 1.., .. } => Some(name),
            _ => None,
        }
    }

    /// Identifies a user whatever its rights are, until it gets a new login. Below level 4 this is its number. 0 for other callers.
    pub fn id(&self) -> u64 {
        match self {
            Caller::Anybody => 0,
            Caller::Known { id: 0, number, .. } => *number,
            Caller::Known { id, .. } => *id,
        }
    }

    /// The directories that lead or led to its areas, in ascending order.
    pub fn ways(&self) -> &[u64] {
        match self {
            Caller::Anybody => &[],
            Caller::Known { ways, .. } => ways,
        }
    }

    pub fn is_on_way(&self, directory: InodeId) -> bool {
        self.ways().binary_search(&directory.0).is_ok()
    }

    /// Whether its pass has less than its user's login would get.
    pub fn is_lowered(&self) -> bool {
        matches!(self, Caller::Known { is_lowered: true, .. })
    }

    /// Whether it is known to have all rights of a user. Only such a caller may hand out rights that outlast its pass. A pass without an
    /// id cannot tell whether it was lowered.
    pub fn is_whole_user(&self) -> bool {
        matches!(self, Caller::Known { id: 1.., is_lowered: false, .. })
    }

    /// Whether the cluster is closed and does not know it.
    pub fn is_stranger(&self) -> bool {
        matches!(self, Caller::Known { role: Role::Stranger, number: 0, .. })
    }

    pub fn grants(&self) -> &[pb::Grant] {
        match self {
            Caller::Anybody => &[],
            Caller::Known { grants, .. } => grants,
        }
    }

    /// Whether a grant gives it this role in some area.
    pub fn has_grant(&self, role: Role) -> bool {
        self.grants().iter().any(|grant| role_of(grant) >= role)
    }

    /// Its role in an inode that lists `areas`. With an empty list: the role that it has everywhere.
    pub fn role_in(&self, areas: &[u64]) -> Role {
        match self {
            Caller::Anybody => Role::Admin,
            Caller::Known { role, grants, .. } => granted(grants, areas).max(*role),
        }
    }

    /// The answer if it lacks `role` in an inode.
    pub fn refusal_in_area(name: &str, error: pb::Error, role: Role) -> pb::Error {
        let message = format!("permission denied: this needs the role {}, and {name} {IN_AREA}", role.name());
        pb::Error { message, ..error }
    }

    /// Whether it may do what needs this in the whole cluster. `has_secret`: the request has the cluster secret in its header.
    pub fn may(&self, needs: Needs, has_secret: bool) -> bool {
        has_secret
            || match self {
                Caller::Anybody => !needs.secret,
                Caller::Known { role, .. } => *role >= needs.role,
            }
    }

    /// Who it is, for the past. Empty in an open cluster.
    pub fn name(&self) -> Arc<str> {
        match self {
            Caller::Anybody => Arc::default(),
            Caller::Known { name, .. } => Arc::clone(name),
        }
    }

    /// Whether it has the cluster secret, as its pass says.
    pub fn is_daemon(&self) -> bool {
        matches!(self, Caller::Known { role: Role::Daemon, .. })
    }

    /// The answer if it may not do this: the service's `error`, with the role that is missing. In an open cluster it is the secret that
    /// is missing, as `error` says already. `purpose`: what the operation is for, as in "writing files".
    pub fn refusal(&self, error: pb::Error, purpose: &str, needs: Needs) -> pb::Error {
        let Caller::Known { name, role, number, .. } = self else { return error };
        let needed = match needs.role {
            Role::Daemon => "the cluster secret".to_owned(),
            role => format!("the role {}", role.name()),
        };
        let has = match role {
            Role::Stranger if *number != 0 => "has no role in the cluster".to_owned(),
            Role::Admin => "is an admin".to_owned(),
            role => format!("is a {}", role.name()),
        };
        let message = format!("permission denied: {purpose} needs {needed}, and {name} {has}");
        pb::Error { message, ..error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_cluster_asks_for_the_secret_and_a_closed_one_for_a_role() {
        let known = |role| Caller::known("x", role);
        for needs in [Needs::READER, Needs::WRITER, Needs::ADMIN] {
            assert!(Caller::Anybody.may(needs, false), "{needs:?}");
            assert!(!known(Role::Stranger).may(needs, false), "{needs:?}");
        }
        for needs in [Needs::OPERATOR, Needs::DAEMON] {
            assert!(!Caller::Anybody.may(needs, false) && Caller::Anybody.may(needs, true), "{needs:?}");
        }
        assert!(known(Role::Admin).may(Needs::OPERATOR, false));
        assert!(!known(Role::Admin).may(Needs::DAEMON, false));
        assert!(
            known(Role::Writer).may(Needs::READER, false) && !known(Role::Writer).may(Needs::ADMIN, false)
        );
        assert!(known(Role::Stranger).may(Needs::DAEMON, true));
        assert_eq!(Needs::READER.and(Needs::OPERATOR), Needs::OPERATOR);
    }

    #[test]
    fn a_refusal_says_what_is_missing() {
        let words = |role, needs| {
            let caller = Caller::known("rita", role);
            caller.refusal(pb::Error::default(), purpose::WRITE, needs).message
        };
        assert_eq!(
            words(Role::Reader, Needs::WRITER),
            "permission denied: writing files needs the role writer, and rita is a reader"
        );
        let admin = words(Role::Admin, Needs::DAEMON);
        assert!(admin.ends_with("needs the cluster secret, and rita is an admin"), "{admin}");
    }
}
