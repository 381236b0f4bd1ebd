//! `user`: manages the people and programs that may access a closed cluster.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use eggs_client::{Account, ClusterRole, Expiry, Login, UserSettings};
use eggs_proto::Time;
use eggs_trees::{About, times};
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::{CommandContext, failure};
use crate::failure::Outcome;
use crate::output::{complain, json_time, table};
use crate::roles::ClusterRoleArg;

/// Manage the users of a closed cluster
///
/// A user is a person, or a program that needs a login of its own. Logins work in open clusters, too, so they
/// can be given out before `eggsctl close`.
#[derive(Debug, Args)]
#[command(visible_alias = "users")]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user, and print the login: one line, which gives access to anyone who has it
    ///
    /// People type `eggsctl login` and paste the line. For a program, write it into a file that only the
    /// program can read, and name the file in EGGS_LOGIN_FILE. The line cannot be printed again. Example:
    /// eggsctl user add ann --role writer
    Add(UserAdd),
    /// Remove a user with its grants and access keys: the login is revoked, and programs that use it are
    /// rejected within seconds
    #[command(visible_alias = "remove")]
    Rm {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Print a new login for a user, to replace a login that was lost or has leaked. The role and grants stay
    ///
    /// The old login is revoked within seconds, with the links and access keys that the user has created.
    /// Keys that others have created for the user stay valid. `eggsctl user set` extends a login without
    /// replacing it. Example: eggsctl user renew ann
    Renew {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        /// When the user expires: 90d (from now), 2027-06-30, or `never` [default: as before]
        #[arg(long, value_name = "DURATION", value_parser = lifetime)]
        expires: Option<UserLifetime>,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Give a user another role: the login stays valid, and programs that use it have the new role within
    /// seconds
    Role {
        /// The name, as `eggsctl user ls` prints it
        #[arg(value_name = "NAME")]
        name: String,
        /// The user's new role
        #[arg(value_name = "ROLE", value_enum)]
        role: ClusterRoleArg,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Set the uid and gid of a user, or when it expires. The login stays valid
    ///
    /// Extending an expired user restores its access. Example: eggsctl user set ann --expires 90d
    Set(UserSet),
    /// List users with their roles and their last use
    #[command(visible_alias = "list")]
    Ls(UserList),
}

#[derive(Debug, Args)]
struct UserAdd {
    /// A name that no other user has: letters, digits and . _ - @
    #[arg(value_name = "NAME")]
    name: String,
    /// The user's role
    #[arg(long, value_name = "ROLE", value_enum, required_unless_present = "gateway")]
    role: Option<ClusterRoleArg>,
    /// Create a login for `eggs-s3`, which can act as every user that has an access key
    #[arg(long, conflicts_with = "role")]
    gateway: bool,
    #[command(flatten)]
    settings: UserSettingsArgs,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").args(["uid", "expires", "no_owner"]).multiple(true).required(true)))]
struct UserSet {
    /// The name, as `eggsctl user ls` prints it
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    settings: UserSettingsArgs,
    /// Remove the user's uid and gid
    #[arg(long, conflicts_with = "uid")]
    no_owner: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
struct UserSettingsArgs {
    /// The owner of the files that the user creates
    #[arg(long, value_name = "NUMBER", requires = "gid")]
    uid: Option<u32>,
    /// The group of the files that the user creates
    #[arg(long, value_name = "NUMBER", requires = "uid")]
    gid: Option<u32>,
    /// When the login, access keys and links of the user expire: 90d (from now), 2027-06-30, or `never`
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<UserLifetime>,
}

#[derive(Debug, Clone, Copy)]
enum UserLifetime {
    Endless,
    Of(Duration),
}

fn lifetime(text: &str) -> Result<UserLifetime, String> {
    if text == "never" {
        Ok(UserLifetime::Endless)
    } else {
        crate::moment::typed_lifetime(text).map(UserLifetime::Of)
    }
}

impl UserLifetime {
    fn end(self, now: Time) -> Expiry {
        match self {
            UserLifetime::Endless => Expiry::Never,
            UserLifetime::Of(duration) => Expiry::At(now.saturating_add(duration)),
        }
    }
}

impl UserSettingsArgs {
    fn at(&self, now: Time) -> UserSettings {
        let mut settings = UserSettings::default();
        if let Some(owner) = self.uid.zip(self.gid) {
            settings = settings.owner(Some(owner));
        }
        if let Some(lifetime) = self.expires {
            settings = settings.expiry(lifetime.end(now));
        }
        settings
    }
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
    uid: Option<u32>,
    gid: Option<u32>,
    expires_at_ns: Option<u64>,
    expires_at: Option<String>,
    used_at_ns: Option<u64>,
    used_at: Option<String>,
}

impl UserArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            UserCommand::Add(add) => add.run(context).await,
            UserCommand::Rm { name, secret } => {
                let client = context.admin(&secret).await?;
                client.remove_user(&name).await.map_err(|error| failure(&name, error))
            }
            UserCommand::Set(UserSet { name, settings, no_owner, secret }) => {
                let client = context.admin(&secret).await?;
                let settings = settings.at(client.date());
                let settings = if no_owner { settings.owner(None) } else { settings };
                Ok(client.change_user(&name, &settings).await.about(&name)?)
            }
            UserCommand::Renew { name, expires, secret } => {
                let client = context.admin(&secret).await?;
                let expiry = expires.map(|lifetime| lifetime.end(client.date()));
                let login = client.renew_user_with(&name, expiry).await.about(&name)?;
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
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let role = self.role.map_or(ClusterRole::Gateway, Into::into);
        let settings = self.settings.at(client.date());
        let login = client.add_user_with(&self.name, role, &settings).await.about(&self.name)?;
        let taker = if self.gateway { "eggs-s3 --login-file" } else { "eggsctl login" };
        print_login(context, &login, &self.name, taker)
    }
}

/// Prints the login line. `taker` names the command that accepts the line, for the hint shown on a terminal.
fn print_login(context: &CommandContext, login: &Login, name: &str, taker: &str) -> Outcome {
    context.out.line(login.to_line())?;
    context.out.flush()?;
    if std::io::stdout().is_terminal() {
        let dashboard = login.addresses.first().filter(|_| taker == "eggsctl login");
        let dashboard =
            dashboard.map(|address| format!(", or in a browser at https://{address}/")).unwrap_or_default();
        complain(&format!(
            "This line is the login of {name}: send it as you would a password. Use it with `{taker}`{dashboard}."
        ));
    }
    Ok(())
}

impl UserList {
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let users = client.accounts().await?;
        if self.json.json {
            let json = |user: &Account| JsonUser {
                name: user.name.clone(),
                role: user.role.name(),
                added_at_ns: user.added_at.0,
                added_at: json_time(user.added_at),
                uid: user.owner.map(|(uid, _)| uid),
                gid: user.owner.map(|(_, gid)| gid),
                expires_at_ns: user.expires_at.map(|at| at.0),
                expires_at: user.expires_at.and_then(json_time),
                used_at_ns: user.used_at.map(|at| at.0),
                used_at: user.used_at.and_then(json_time),
            };
            context.out.json(&users.iter().map(json).collect::<Vec<_>>())
        } else if users.is_empty() {
            context.out.line("no users")
        } else {
            let rows = users.iter().map(|user| row(user, client.now(), client.date()));
            context.out.line(table(["NAME", "ROLE", "ADDED", "USED", "EXPIRES", "OWNER"], &[], rows))
        }
    }
}

fn row(user: &Account, now: Time, date: Time) -> [String; 6] {
    let expires = match user.expires_at {
        None => "never".to_owned(),
        Some(at) if at <= date => "expired".to_owned(),
        Some(at) => format!("in {}", eggs_proto::text::short_duration(at.since(date).as_secs())),
    };
    [
        user.name.clone(),
        user.role.name().to_owned(),
        times::age(user.added_at, now),
        user.used_at.map_or("-".to_owned(), |at| times::age(at, now)),
        expires,
        user.owner.map_or("-".to_owned(), |(uid, gid)| format!("{uid}:{gid}")),
    ]
}
