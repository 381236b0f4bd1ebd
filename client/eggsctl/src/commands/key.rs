//! `key`: small values with lifetimes, conditions and watches.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use eggs_client::{KeyChange, KeyValue};
use eggs_proto::lease::VALUE_BYTES_MAX;
use eggs_trees::path::escape;
use eggs_trees::{About as _, ClusterPath};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use crate::args::{self, JsonFlag};
use crate::context::{CommandContext, failure_in_directory};
use crate::failure::{CommandFailure, Outcome};
use crate::locked_command;
use crate::output::{extend, hex, table, with_path};

/// Read, set and watch keys: values of up to 4 KiB that can expire
///
/// A key has a path in an existing directory, but it is not a file: ls and mounts do not show it, and it has
/// no history. Every put gives the key a higher version number.
#[derive(Debug, Args)]
pub struct KeyArgs {
    #[command(subcommand)]
    command: KeySubcommand,
}

#[derive(Debug, Subcommand)]
enum KeySubcommand {
    /// Print the value of a key
    Get {
        /// The key
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Set a key and print its number, or hold it while a command runs
    ///
    /// With a command, the key is renewed while the command runs, and removed when it exits. The command runs
    /// as under `eggsctl lock`, and is killed if the key is replaced or removed. Example: eggsctl key put
    /// --if-absent /workers/ada 10.0.0.7:80 -- ./worker
    Put(KeyPut),
    /// Remove a key
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove the key only if it has this version number
        #[arg(long = "if", value_name = "NUMBER")]
        number: Option<u64>,
        /// The key
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// List the keys of a directory
    #[command(visible_alias = "list")]
    Ls {
        /// The directory
        #[arg(value_name = "PATH", default_value = "/", value_parser = args::path())]
        path: ClusterPath,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print the current keys, and then follow their changes
    ///
    /// The lines are `put PATH NUMBER VALUE` and `rm PATH`, with tabs between the fields. If a key changes
    /// several times in quick succession, intermediate changes may be skipped.
    Watch {
        /// The key; with a / at its end, all keys of that directory
        #[arg(value_name = "PATH", value_parser = args::path())]
        path: ClusterPath,
        /// Print each change as one line of JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
struct KeyPut {
    /// Set the key only if it has this version number
    #[arg(long = "if", value_name = "NUMBER")]
    number: Option<u64>,
    /// Set the key only if it does not exist
    #[arg(long, conflicts_with = "number")]
    if_absent: bool,
    /// Remove the key when it was not put or renewed for this time [default: never; with a command 30s]
    #[arg(long, value_name = "TIME", value_parser = args::lifetime)]
    ttl: Option<Duration>,
    #[command(flatten)]
    json: JsonFlag,
    /// The key
    #[arg(value_name = "PATH", value_parser = args::path())]
    path: ClusterPath,
    /// The value; - reads it from standard input
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    value: OsString,
    /// A program and its arguments
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "json")]
    command: Vec<OsString>,
}

impl KeyArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            KeySubcommand::Get { path, json } => get(context, &path, json.json).await,
            KeySubcommand::Put(put) => put.run(context).await,
            KeySubcommand::Rm { number, path, json } => {
                key(context, &path, number).await?.remove().await.about(&path)?;
                if json.json { context.out.json(&removed(&path)) } else { Ok(()) }
            }
            KeySubcommand::Ls { path, json } => list(context, &path, json.json).await,
            KeySubcommand::Watch { path, json } => watch(context, &path, json).await,
        }
    }
}

async fn key(context: &CommandContext, path: &ClusterPath, number: Option<u64>) -> Outcome<eggs_client::Key> {
    if path.means_directory() {
        return Err(CommandFailure::Usage(format!("{path}: a key's path must not end with /")));
    }
    let client = context.client().await?;
    let key = match client.key(path.as_bytes()).await {
        Ok(key) => key,
        Err(error) => return Err(failure_in_directory(client, path, error).await),
    };
    Ok(match number {
        Some(number) => key.if_number(number),
        None => key,
    })
}

async fn get(context: &CommandContext, path: &ClusterPath, json: bool) -> Outcome {
    let found = key(context, path, None).await?.get().await.about(path)?;
    let found = found.ok_or_else(|| CommandFailure::refused(path, "no such key"))?;
    if json {
        return context.out.json(&document(path, &found));
    }
    context.out.bytes(&found.value)?;
    if std::io::stdout().is_terminal() && !found.value.ends_with(b"\n") {
        context.out.line("")
    } else {
        Ok(())
    }
}

impl KeyPut {
    async fn run(self, context: &CommandContext) -> Outcome {
        let path = &self.path;
        let value = self.value().await?;
        let mut key = key(context, path, self.number.or(self.if_absent.then_some(0))).await?;
        if let Some(ttl) = self.ttl {
            key = key.lifetime(ttl);
        }
        if !self.command.is_empty() {
            return locked_command::run(context, path, key.hold(value).await.about(path)?, &self.command)
                .await;
        }
        let number = key.put(value).await.about(path)?;
        if self.json.json { context.out.json(&numbered(path, number)) } else { context.out.line(number) }
    }

    async fn value(&self) -> Outcome<Vec<u8>> {
        if self.value != "-" {
            return Ok(self.value.as_bytes().to_vec());
        }
        // Read at most one byte beyond the limit, which is enough to get an oversized value rejected.
        let mut input = tokio::io::stdin().take(VALUE_BYTES_MAX as u64 + 1);
        let mut value = Vec::new();
        input.read_to_end(&mut value).await.map_err(|error| CommandFailure::io("standard input", &error))?;
        Ok(value)
    }
}

async fn list(context: &CommandContext, path: &ClusterPath, json: bool) -> Outcome {
    let directory = context.client().await?.directory(path.as_bytes()).await.about(path)?;
    let keys = directory.keys().await.about(path)?;
    if json {
        keys.iter().try_for_each(|key| context.out.json_row(&document(&path.join(&key.name), key)))?;
        return context.out.json_end();
    }
    if keys.is_empty() {
        return Ok(());
    }
    let rows = keys.iter().map(|key| {
        let ttl =
            key.lifetime.map_or_else(|| "-".to_owned(), |ttl| humantime::format_duration(ttl).to_string());
        [escape(&key.name), key.number.to_string(), ttl, escape(&key.value)]
    });
    context.out.line(table(["NAME", "NUMBER", "TTL", "VALUE"], &[], rows))
}

async fn watch(context: &CommandContext, path: &ClusterPath, json: bool) -> Outcome {
    let (directory, mut watch) = if path.means_directory() || path.is_root() {
        (path.clone(), context.client().await?.directory(path.as_bytes()).await.about(path)?.watch_keys())
    } else {
        (path.parent(), key(context, path, None).await?.watch())
    };
    loop {
        match watch.changes().await {
            Err(error) if error.is_unreachable() => context.out.remark(format_args!("{error}; trying again")),
            changes => {
                for change in changes.about(path)? {
                    context.out.line(line(&directory, &change, json))?;
                }
                context.out.flush()?;
            }
        }
    }
}

fn line(directory: &ClusterPath, change: &KeyChange, json: bool) -> String {
    let (KeyChange::Put(KeyValue { name, .. }) | KeyChange::Removed(name)) = change;
    let path = directory.join(name);
    match change {
        KeyChange::Put(key) if json => document(&path, key).to_string(),
        KeyChange::Put(key) => format!("put\t{path}\t{}\t{}", key.number, escape(&key.value)),
        KeyChange::Removed(_) if json => removed(&path).to_string(),
        KeyChange::Removed(_) => format!("rm\t{path}"),
    }
}

/// Returns a JSON object with the key's path and version number. The number is a string, because many JSON
/// parsers would round it.
fn numbered(path: &ClusterPath, number: u64) -> Value {
    with_path(path.as_bytes(), json!({ "number": number.to_string() }))
}

fn document(path: &ClusterPath, key: &KeyValue) -> Value {
    let mut document = numbered(path, key.number);
    let ttl_ns = key.lifetime.map(|ttl| ttl.as_nanos() as u64);
    extend(&mut document, json!({ "value": String::from_utf8_lossy(&key.value), "ttl_ns": ttl_ns }));
    if str::from_utf8(&key.value).is_err() {
        extend(&mut document, json!({ "value_hex": hex(&key.value) }));
    }
    document
}

fn removed(path: &ClusterPath) -> Value {
    with_path(path.as_bytes(), json!({ "removed": true }))
}
