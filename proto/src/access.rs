//! Access control: callers, roles, and what operations require.
//!
//! An open cluster serves every caller, but some operations require the cluster secret. A closed cluster
//! authenticates its callers, and each operation requires a [`Role`], either cluster-wide or through a grant
//! in an area (ADR 0055). Servers enforce these rules (WI-9), and clients use them to decide when to send the
//! secret. The requirements of the individual operations are in [`operations`](crate::operations) and
//! [`permission`](crate::permission).

use std::sync::Arc;

use crate::ids::InodeId;
use crate::pass::Pass;
use crate::pb::{self, UserRole};

/// The role of a caller in a closed cluster. Each role includes the rights of the roles before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// An unauthenticated caller, who may only request access, or a user who has only grants.
    #[default]
    Stranger,
    Reader,
    Writer,
    Admin,
    /// A daemon of the cluster, or any other caller that has the cluster secret.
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

    /// Converts a user's role. Returns `None` if the role is unspecified.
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

/// Descriptions of operations for "permission denied" messages. Each is shared by several operations.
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

/// The end of the error message for a caller whose grants cover only other access areas.
pub const IN_AREA: &str = "has no such grant here";

/// The permissions that an operation requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// The role required in a closed cluster.
    pub role: Role,
    /// Whether the cluster secret is required in an open cluster.
    pub secret: bool,
}

impl Needs {
    pub const STRANGER: Needs = Needs { role: Role::Stranger, secret: false };
    pub const READER: Needs = Needs { role: Role::Reader, secret: false };
    pub const WRITER: Needs = Needs { role: Role::Writer, secret: false };
    /// Requires an admin in a closed cluster. An open cluster allows every caller, as in 0.1.0.
    pub const ADMIN: Needs = Needs { role: Role::Admin, secret: false };
    /// Requires the cluster's operator: an admin in a closed cluster, or the cluster secret in an open
    /// cluster.
    pub const OPERATOR: Needs = Needs { role: Role::Admin, secret: true };
    pub const DAEMON: Needs = Needs { role: Role::Daemon, secret: true };

    /// Combines the requirements of two operations.
    #[must_use]
    pub fn and(self, other: Needs) -> Needs {
        Needs { role: self.role.max(other.role), secret: self.secret || other.secret }
    }
}

/// The sender of a request, as identified by the port that received the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// Any caller of an open cluster.
    Anybody,
    Known {
        /// The user's name, or another description of the caller, for the audit log.
        name: Arc<str>,
        /// The caller's cluster-wide role.
        role: Role,
        /// The user's number from the access token (pass), or 0 if the caller has no token.
        number: u64,
        grants: Arc<[pb::Grant]>,
        /// `id`, `ways` and `is_lowered` have the same meaning as in [`Pass`](crate::pass::Pass).
        id: u64,
        ways: Arc<[u64]>,
        is_lowered: bool,
    },
}

/// Returns the highest role that `grants` give on an inode that belongs to these access `areas`.
pub fn granted(grants: &[pb::Grant], areas: &[u64]) -> Role {
    let covering = grants.iter().filter(|grant| grant.area == 0 || areas.contains(&grant.area));
    covering.map(role_of).max().unwrap_or(Role::Stranger)
}

fn role_of(grant: &pb::Grant) -> Role {
    Role::of_user(grant.role()).unwrap_or(Role::Stranger)
}

impl Caller {
    /// Creates a caller that has a cluster-wide role but no user's access token (pass).
    pub fn known(name: &str, role: Role) -> Caller {
        Pass { name: name.to_owned(), role, ..Pass::default() }.caller()
    }

    /// Returns the caller's name if the caller is a user in the registry. No user has the number 0.
    pub fn user(&self) -> Option<&str> {
        match self {
            Caller::Known { name, number: 1.., .. } => Some(name),
            _ => None,
        }
    }

    /// Returns an id that identifies the user regardless of its rights, until the user gets a new login.
    /// Below feature level 4 this is the user's number. Returns 0 for callers that are not users.
    pub fn id(&self) -> u64 {
        match self {
            Caller::Anybody => 0,
            Caller::Known { id: 0, number, .. } => *number,
            Caller::Known { id, .. } => *id,
        }
    }

    /// Returns the current and former ancestor directories of the caller's access areas, in ascending order.
    pub fn ways(&self) -> &[u64] {
        match self {
            Caller::Anybody => &[],
            Caller::Known { ways, .. } => ways,
        }
    }

    pub fn is_on_way(&self, directory: InodeId) -> bool {
        self.ways().binary_search(&directory.0).is_ok()
    }

    /// Returns whether the caller's access token (pass) has fewer rights than the user's login would get.
    pub fn is_lowered(&self) -> bool {
        matches!(self, Caller::Known { is_lowered: true, .. })
    }

    /// Returns whether the caller is known to have all the rights of its user. Only such a caller may hand
    /// out rights that outlast its access token (pass). A token without an id does not record whether its
    /// rights were reduced.
    pub fn is_whole_user(&self) -> bool {
        matches!(self, Caller::Known { id: 1.., is_lowered: false, .. })
    }

    /// Returns whether the caller is an unauthenticated caller of a closed cluster.
    pub fn is_stranger(&self) -> bool {
        matches!(self, Caller::Known { role: Role::Stranger, number: 0, .. })
    }

    pub fn grants(&self) -> &[pb::Grant] {
        match self {
            Caller::Anybody => &[],
            Caller::Known { grants, .. } => grants,
        }
    }

    /// Returns whether a grant gives the caller at least `role` in some access area.
    pub fn has_grant(&self, role: Role) -> bool {
        self.grants().iter().any(|grant| role_of(grant) >= role)
    }

    /// Returns the caller's role on an inode that belongs to these access `areas`. For an empty list, returns
    /// the role that the caller has everywhere.
    pub fn role_in(&self, areas: &[u64]) -> Role {
        match self {
            Caller::Anybody => Role::Admin,
            Caller::Known { role, grants, .. } => granted(grants, areas).max(*role),
        }
    }

    /// Builds the error for a caller that lacks `role` on an inode.
    pub fn refusal_in_area(name: &str, error: pb::Error, role: Role) -> pb::Error {
        let message = format!("permission denied: this needs the role {}, and {name} {IN_AREA}", role.name());
        pb::Error { message, ..error }
    }

    /// Returns whether the caller meets `needs` cluster-wide. `has_secret` indicates that the request's
    /// header contains the cluster secret.
    pub fn may(&self, needs: Needs, has_secret: bool) -> bool {
        has_secret
            || match self {
                Caller::Anybody => !needs.secret,
                Caller::Known { role, .. } => *role >= needs.role,
            }
    }

    /// Returns the caller's name, as recorded in history. Empty in an open cluster.
    pub fn name(&self) -> Arc<str> {
        match self {
            Caller::Anybody => Arc::default(),
            Caller::Known { name, .. } => Arc::clone(name),
        }
    }

    /// Returns whether the caller's access token (pass) shows that it has the cluster secret.
    pub fn is_daemon(&self) -> bool {
        matches!(self, Caller::Known { role: Role::Daemon, .. })
    }

    /// Builds the error for a caller that does not meet `needs`: the service's `error`, with a message that
    /// names the missing role. In an open cluster `error` is returned unchanged, because it already says that
    /// the secret is missing. `purpose` describes the operation, for example "writing files".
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
    fn open_cluster_requires_secret_and_closed_cluster_requires_role() {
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
    fn permission_error_names_the_missing_role() {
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
