//! `user`: the people and programs that a closed cluster lets in.

use std::io::IsTerminal as _;

use clap::{Args, Subcommand};
use eggs_client::{Account, ClusterRole, Login};
use eggs_trees::{About, times};
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::{Context, failure};
use crate::failure::Outcome;
use crate::output::{complain, json_time, table};
use crate::roles::TypedRole;

/// Manage the users of a closed cluster
///
/// A user is a person, or a program that needs a login of its own. Logins work in open clusters, too, so they can be given out before
/// `eggsctl close`.
#[derive(Debug, Args)]
#[command(visible_alias = "users")]
pub struct User {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user, and print the login: one line, which gives access to anyone who has it
    ///
    /// People type `eggsctl login` and paste the line. For a program, write it into a file that only the program can read, and name the
    /// file in EGGS_LOGIN_FILE. The line cannot be printed again. Example: eggsctl user add ann --role writer
    Add(UserAdd),
    /// Remove a user with its grants and access keys: the login ends, and programs that use it are refused within seconds
    #[command(visible_alias = "remove")]
    Rm {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Print a new login for a user, in place of one that was lost or has leaked. The role, grants and access keys stay
    ///
    /// The old login ends, and programs that use it are refused within seconds. Example: eggsctl user renew ann
    Renew {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Give a user another role: the login stays valid, and programs that use it have the new role within seconds
    Role {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        /// What the user may do from now on
        #[arg(value_name = "ROLE", value_enum)]
        role: TypedRole,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// List users with their roles
    #[command(visible_alias = "list")]
    Ls(UserList),
}

#[derive(Debug, Args)]
struct UserAdd {
    /// A name that no other user has: letters, digits and . _ - @
    #[arg(value_name = "NAME")]
    name: String,
    /// What the user may do
    #[arg(long, value_name = "ROLE", value_enum, required_unless_present = "gateway")]
    role: Option<TypedRole>,
    /// The login is for `eggs-s3`, which can act as every user that has an access key
    #[arg(long, conflicts_with = "role")]
    gateway: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
struct UserList {
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Serialize)]
struct JsonUser {
    name: String,
    role: &'static str,
    added_at_ns: u64,
    added_at: Option<String>,
}

impl User {
    pub async fn run(self, context: &Context) -> Outcome {
        match self.command {
            UserCommand::Add(add) => add.run(context).await,
            UserCommand::Rm { name, secret } => {
                let client = context.admin(&secret).await?;
                client.remove_user(&name).await.map_err(|error| failure(&name, error))
            }
            UserCommand::Renew { name, secret } => {
                let login = context.admin(&secret).await?.renew_user(&name).await.about(&name)?;
                print_login(context, &login, &name, "eggsctl login")
            }
            UserCommand::Role { name, role, secret } => {
                let client = context.admin(&secret).await?;
                client.set_cluster_role(&name, role.into()).await.map_err(|error| failure(&name, error))
            }
            UserCommand::Ls(list) => list.run(context).await,
        }
    }
}

impl UserAdd {
    async fn run(self, context: &Context) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let login = client
            .add_user_as(&self.name, self.role.map_or(ClusterRole::Gateway, Into::into))
            .await
            .about(&self.name)?;
        let taker = if self.gateway { "eggs-s3 --login-file" } else { "eggsctl login" };
        print_login(context, &login, &self.name, taker)
    }
}

/// `taker` is the command that takes the line.
fn print_login(context: &Context, login: &Login, name: &str, taker: &str) -> Outcome {
    context.out.line(login.to_line())?;
    context.out.flush()?;
    if std::io::stdout().is_terminal() {
        complain(&format!(
            "This line is the login of {name}: send it as you would a password. `{taker}` takes it."
        ));
    }
    Ok(())
}

impl UserList {
    async fn run(self, context: &Context) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let users = client.accounts().await?;
        if self.json.json {
            let json = |user: &Account| JsonUser {
                name: user.name.clone(),
                role: user.role.name(),
                added_at_ns: user.added_at.0,
                added_at: json_time(user.added_at),
            };
            context.out.json(&users.iter().map(json).collect::<Vec<_>>())
        } else if users.is_empty() {
            context.out.line("no users")
        } else {
            let now = client.now();

            let rows = users.iter().map(|user| {
                let added = times::age(user.added_at, now);
                [user.name.clone(), user.role.name().to_owned(), added]
            });
            context.out.line(table(["NAME", "ROLE", "ADDED"], &[], rows))
        }
    }
}
