//! `grants`: lists the roles that users have in directories.

use clap::Args;
use eggs_trees::DirectoryPaths;
use eggs_trees::path::escape;
use serde_json::{Value, json};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{table, with_path};
use crate::roles::{or_group, state};

/// List the roles that users have in directories
///
/// Admins see the grants of all users. Other users see their own grants, the grants of their groups, and the
/// grants in directories that they administer. The state is "path not checked" if a shard has not replied
/// within a few seconds.
#[derive(Debug, Args)]
pub struct GrantsArgs {
    /// List only the grants of this user and its groups, or of group:NAME
    #[arg(value_name = "USER")]
    user: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

impl GrantsArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let is_admin = client.role() == Some(eggs_client::UserRole::Admin);
        let grants = match (client.login().filter(|_| !is_admin), self.user.as_deref()) {
            (Some(_), None) => client.visible_grants().await?,
            (Some(login), Some(user)) if user == login.name => client.own_grants().await?,
            (_, user) => {
                client.grants(user).await.map_err(|error| or_group(error.into(), user.unwrap_or_default()))?
            }
        };
        let grants = DirectoryPaths::new(client).of_grants(grants).await?;
        if self.json.json {
            context.out.json(&grants.iter().map(document).collect::<Value>())
        } else if grants.is_empty() {
            context.out.line("no grants")
        } else {
            context.out.line(table(["USER", "PATH", "ROLE", "STATE", "INODE"], &[], grants.iter().map(row)))
        }
    }
}

fn row((grant, is_found): &(eggs_client::Grant, Option<bool>)) -> [String; 5] {
    let role = if grant.is_unlisted { "reader (no listing)" } else { grant.role.name() }.to_owned();
    let state = state(*is_found, grant.is_ready).to_owned();
    [grant.user.clone(), escape(&grant.path), role, state, grant.directory.to_string()]
}

fn document((grant, is_found): &(eggs_client::Grant, Option<bool>)) -> Value {
    let user = &grant.user;
    let inode = grant.directory.to_string();
    let role = grant.role.name();
    let mut fields =
        json!({ "user": user, "inode": inode, "role": role, "ready": grant.is_ready, "found": is_found });
    if grant.is_unlisted {
        fields["unlisted"] = true.into();
    }
    with_path(&grant.path, fields)
}
