//! `s3`: manages the access keys with which programs use the cluster through an S3 gateway.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use eggs_client::{AccessKey, Client, ClusterRole, NewAccessKey, UserRole};
use eggs_trees::path::escape;
use eggs_trees::{About, ClusterPath, DirectoryPaths, times};
use rustix::process::{getgid, getuid};
use serde_json::{Value, json};

use crate::args::{JsonFlag, SecretArgs};
use crate::context::{CommandContext, failure};
use crate::failure::{CommandFailure, Outcome};
use crate::output::{extend, json_time, table};
use crate::roles::ClusterRoleArg;
use crate::roles::state;
use crate::start_notes;

/// Fallback endpoint for the printed profile: the default of `eggsctl up --s3`. The cluster does not know
/// where its gateways are.
const ENDPOINT: &str = "http://127.0.0.1:9000";

/// Manage access through S3
///
/// `eggsctl up --s3` and `eggs-s3` serve the S3 API. Buckets are directories, and object keys are paths.
#[derive(Debug, Args)]
pub struct S3Args {
    #[command(subcommand)]
    command: S3Command,
}

#[derive(Debug, Subcommand)]
enum S3Command {
    /// Manage access keys: your own, or as an admin the keys of all users. A key has its user's rights in
    /// directories
    #[command(subcommand)]
    Key(AccessKeyCommand),
}

#[derive(Debug, Subcommand)]
enum AccessKeyCommand {
    /// Create an access key, and print it as a profile for ~/.aws/config
    ///
    /// The secret cannot be printed again. In a cluster without users, the user is added as a writer.
    /// Example: eggsctl s3 key add ann >> ~/.aws/config
    Add(KeyAdd),
    /// List access keys, without their secrets
    #[command(visible_alias = "ls")]
    List(KeyList),
    /// Remove an access key: gateways reject it within ten seconds
    #[command(visible_alias = "remove")]
    Rm {
        /// The id, as `eggsctl s3 key list` prints it
        #[arg(value_name = "ID")]
        id: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
}

#[derive(Debug, Args)]
struct KeyAdd {
    /// The user whose rights the key has [default: the user of your login]
    #[arg(value_name = "USER")]
    user: Option<String>,
    /// Add the user with this role, and without a login, if there is no such user
    #[arg(long, value_name = "ROLE", value_enum)]
    role: Option<ClusterRoleArg>,
    /// The directory whose children are the buckets
    #[arg(long, value_name = "PATH", value_parser = crate::args::path(), default_value = "/")]
    root: ClusterPath,
    /// Make the key read-only, even if the user may write
    #[arg(long)]
    read_only: bool,
    /// The owner of new files. If the user has a uid, that replaces the default [default: you]
    #[arg(long, value_name = "NUMBER")]
    uid: Option<u32>,
    /// The group of new files. If the user has a gid, that replaces the default [default: yours]
    #[arg(long, value_name = "NUMBER")]
    gid: Option<u32>,
    /// The permission bits to clear on new files and directories, in octal. A file that is replaced keeps its
    /// permissions
    #[arg(long, value_name = "MASK", default_value = "022", value_parser = umask)]
    umask: u32,
    /// Choose the key's id, such as the name that a program already uses. Needs an admin
    #[arg(long, value_name = "ID", requires = "secret_key_file")]
    access_key: Option<String>,
    /// Choose the key's secret: a file with 8 to 128 characters, or - for standard input
    #[arg(long, value_name = "FILE")]
    secret_key_file: Option<PathBuf>,
    #[arg(long, value_name = "URL", help = format!("The address of the gateway, for the profile [default: that of a cluster on this machine, else {ENDPOINT}]"))]
    endpoint: Option<String>,
    /// The name of the profile [default: USER; for a further key, USER and the start of the key's id]
    #[arg(long, value_name = "NAME", value_parser = profile_name)]
    profile: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
struct KeyList {
    /// List only the keys of this user
    #[arg(value_name = "USER")]
    user: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

fn umask(typed: &str) -> Result<u32, &'static str> {
    let mask = crate::modes::octal_mode(typed).ok().filter(|mask| *mask <= 0o777);
    mask.ok_or("an octal number up to 777 is expected, as in 027")
}

fn profile_name(typed: &str) -> Result<String, &'static str> {
    let is_valid = eggs_proto::names::user_name(typed);
    is_valid.then(|| typed.to_owned()).ok_or("a short name of letters, digits and . _ - @ is expected")
}

/// Reads a chosen secret. There is no flag for the secret itself, because all users can read a command line.
fn read_secret(file: &Path) -> Outcome<String> {
    let text = if file == Path::new("-") {
        std::io::read_to_string(std::io::stdin())
    } else {
        std::fs::read_to_string(file)
    };
    let text = text.map_err(|error| CommandFailure::io(file.display(), &error))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

impl S3Args {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let S3Command::Key(command) = self.command;
        match command {
            AccessKeyCommand::Add(add) => add.run(context).await,
            AccessKeyCommand::List(list) => list.run(context).await,
            AccessKeyCommand::Rm { id, secret } => context
                .admin(&secret)
                .await?
                .remove_access_key(&id)
                .await
                .map_err(|error| failure(&id, error)),
        }
    }
}

impl KeyAdd {
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let out = &context.out;
        let user = self.user.as_ref().or(client.login().map(|login| &login.name));
        let user = user.ok_or_else(|| {
            CommandFailure::Usage("USER is required, since you are not logged in; `eggsctl s3 key add NAME --role writer` adds a user with a key".to_owned())
        })?;
        // Check the options first, so that an invalid one fails before a user is added.
        let chosen = self.chosen_credentials()?;
        let policies = client.policies(&self.root).await.about(&self.root)?.effective;
        let (uid, gid) = self.owner(self.ensure_user(context, client, user).await?);
        let new = chosen.root(&self.root).owner(uid, gid).umask(self.umask).read_only(self.read_only);
        let endpoint = match &self.endpoint {
            Some(typed) => Some(typed.clone()),
            None => endpoint_of_up(client).await,
        };
        let is_first = client.access_keys(Some(user.as_str())).await.about(user)?.is_empty();
        let (key, secret) = client.add_access_key(user, &new).await.about(user)?;
        if self.json.json {
            let mut document = document(&key, Some(true));
            extend(&mut document, json!({ "secret_access_key": secret, "endpoint": endpoint }));
            return out.json(&document);
        }
        // The AWS tools reject the whole file if two profiles have the same name.
        let profile = match &self.profile {
            Some(profile) => profile.clone(),
            None if is_first => user.clone(),
            None => {
                let profile = format!("{user}-{:.8}", key.id);
                out.remark(format_args!(
                    "{user} already has a key, so this profile is called {profile}; use --profile to choose a name"
                ));
                profile
            }
        };
        // Specify `s3v4`, because otherwise boto3 signs URLs with SigV2, which covers less of a request.
        out.line(format_args!(
            "[profile {profile}]\naws_access_key_id = {}\naws_secret_access_key = {secret}\nendpoint_url = {}\nregion = us-east-1\n\
             s3 =\n  signature_version = s3v4\n  addressing_style = path",
            key.id, endpoint.as_deref().unwrap_or(ENDPOINT)
        ))?;
        out.flush()?;
        out.remark(format_args!(
            "put this into ~/.aws/config, in place of any profile of this name, and set AWS_PROFILE={profile}; the secret cannot be printed again"
        ));
        if endpoint.is_none() {
            out.remark(
                "endpoint_url is the default of `eggsctl up --s3`: change it if your gateway is elsewhere",
            );
        }
        let keep = policies.retention.and_then(|retention| retention.kept?.keep_ns);
        if keep != Some(0) && !self.read_only {
            let keep = match keep {
                // No retention policy is set yet. A new cluster gets its first policy within seconds.
                None => "in history".to_owned(),
                Some(eggs_proto::retention::ALL_TIME) => "for good".to_owned(),
                Some(keep) => format!("for {}", times::duration_text(std::time::Duration::from_nanos(keep))),
            };
            out.remark(format_args!(
                "deleted and replaced objects are kept {keep}, and use space; `eggsctl policy set PATH keep=…` changes that"
            ));
        }
        Ok(())
    }

    /// Returns the settings of a key that has the chosen id and secret, if there are any.
    fn chosen_credentials(&self) -> Outcome<NewAccessKey> {
        let mut new = NewAccessKey::default();
        if let Some(id) = &self.access_key {
            new = new.id(id);
        }
        if let Some(file) = &self.secret_key_file {
            new = new.secret(read_secret(file)?);
        }
        new.check().map_err(|error| CommandFailure::Usage(error.to_string()))?;
        Ok(new)
    }

    /// Returns the uid and gid to store with the key. `(0, 0)` means that the key uses its user's uid and
    /// gid.
    fn owner(&self, of_user: Option<(u32, u32)>) -> (u32, u32) {
        if of_user.is_some() && self.uid.is_none() && self.gid.is_none() {
            return (0, 0);
        }
        let (uid, gid) = of_user.unwrap_or((getuid().as_raw(), getgid().as_raw()));
        (self.uid.unwrap_or(uid), self.gid.unwrap_or(gid))
    }

    /// Adds the user if it does not exist, and returns the user's uid and gid.
    ///
    /// A missing user is added only if `--role` was given or the cluster has no users, so that a mistyped
    /// name does not get write access everywhere.
    async fn ensure_user(
        &self,
        context: &CommandContext,
        client: &Client,
        name: &str,
    ) -> Outcome<Option<(u32, u32)>> {
        // Skip the lookup for the caller's own user, because only admins may list users.
        if self.role.is_none() && client.login().is_some_and(|login| login.name == name) {
            return Ok(client.owner());
        }
        let users = client.accounts().await?;
        let typed = self.role.map(ClusterRole::from);
        let role = match (users.iter().find(|user| user.name == name), typed) {
            (Some(user), Some(role)) if user.role != role => {
                let why =
                    format!("the user has the role {}; `eggsctl user role` changes it", user.role.name());
                return Err(CommandFailure::refused(name, why));
            }
            (Some(user), _) => return Ok(user.owner),
            (None, Some(role)) => role,
            (None, None) if users.is_empty() => UserRole::Writer.into(),
            (None, None) => {
                return Err(CommandFailure::refused(name, "there is no such user; add one with --role ROLE"));
            }
        };
        client.add_user_as(name, role).await.about(name)?;
        if !self.json.json {
            context.out.remark(format_args!("added the user {name} with the role {}", role.name()));
        }
        Ok(None)
    }
}

/// Returns the endpoint of the gateway that `up` last ran for this cluster, if the cluster's data directory
/// is on this machine.
async fn endpoint_of_up(client: &Client) -> Option<String> {
    let map = client.cluster_map().await.ok()?;
    start_notes::s3_endpoint(&eggs_embedded::data_of(client.cluster_id(), &map)?)
}

impl KeyList {
    async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let keys = client.access_keys(self.user.as_deref()).await?;
        let keys = DirectoryPaths::new(client).of_keys(keys).await?;
        if self.json.json {
            let documents = keys.iter().map(|(key, is_found)| document(key, *is_found));
            return context.out.json(&documents.collect::<Value>());
        }
        if keys.is_empty() {
            return context.out.line("no access keys");
        }
        let rows = keys.into_iter().map(|(key, is_found)| {
            let access = if key.read_only { "read-only" } else { "as the user" }.to_owned();
            let owner = format!("{}:{}", key.uid, key.gid);
            let added = times::age(key.added_at, client.now());
            [key.id, key.user, escape(&key.root_path), access, owner, added, state(is_found, true).to_owned()]
        });
        context.out.line(table(["ID", "USER", "ROOT", "ACCESS", "OWNER", "ADDED", "STATE"], &[], rows))
    }
}

fn document(key: &AccessKey, is_found: Option<bool>) -> Value {
    json!({
        "access_key_id": key.id,
        "user": key.user,
        "root": String::from_utf8_lossy(&key.root_path),
        "found": is_found,
        "uid": key.uid,
        "gid": key.gid,
        "umask": format!("{:04o}", key.umask),
        "read_only": key.read_only,
        "added_at_ns": key.added_at.0,
        "added_at": json_time(key.added_at),
    })
}
