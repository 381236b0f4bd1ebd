//! The users of the cluster.

use axum::Json;
use axum::routing::get;
use eggs_client::{ClusterRole, UserRole};
use eggs_proto::access::Role;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{DONE, Done, Input, Params, Routes};
use crate::caller::Caller;
use crate::error::Result;
use crate::text::Instant;

pub(super) fn routes() -> Routes {
    Routes::new().route("/users", get(list).post(add).put(set_role).delete(remove))
}

/// A role that a grant or a link can have.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TypedRole {
    Reader,
    Writer,
    Admin,
}

#[derive(Deserialize)]
struct User {
    name: String,
    role: RoleInCluster,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum RoleInCluster {
    None,
    #[serde(untagged)]
    Everywhere(TypedRole),
}

impl From<RoleInCluster> for ClusterRole {
    fn from(role: RoleInCluster) -> ClusterRole {
        match role {
            RoleInCluster::None => ClusterRole::None,
            RoleInCluster::Everywhere(role) => role.of_user().into(),
        }
    }
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

impl TypedRole {
    pub fn role(self) -> Role {
        match self {
            TypedRole::Reader => Role::Reader,
            TypedRole::Writer => Role::Writer,
            TypedRole::Admin => Role::Admin,
        }
    }

    pub fn of_user(self) -> UserRole {
        match self {
            TypedRole::Reader => UserRole::Reader,
            TypedRole::Writer => UserRole::Writer,
            TypedRole::Admin => UserRole::Admin,
        }
    }
}

async fn list(caller: Caller) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "seeing who has a login")?;
    let users = caller.client.accounts().await?.into_iter();
    let users = users.map(
        |user| json!({ "name": user.name, "role": user.role.name(), "added_at": Instant(user.added_at) }),
    );
    Ok(Json(json!({ "users": Value::from_iter(users) })))
}

async fn add(caller: Caller, Input(user): Input<User>) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "adding a user")?;
    let login = caller.client.add_user_as(&user.name, user.role.into()).await?;
    Ok(Json(json!({ "name": user.name, "login": login.to_line() })))
}

async fn set_role(caller: Caller, Input(user): Input<User>) -> Result<Json<Done>> {
    caller.who.need(Role::Admin, "changing a role")?;
    caller.client.set_cluster_role(&user.name, user.role.into()).await?;
    Ok(DONE)
}

async fn remove(caller: Caller, Params(user): Params<Named>) -> Result<Json<Done>> {
    caller.who.need(Role::Admin, "removing a user")?;
    caller.client.remove_user(&user.name).await?;
    Ok(DONE)
}
