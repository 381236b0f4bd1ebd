//! `share`: manages links that give access to a file or a directory without a login.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::{Args, Subcommand};
use eggs_client::{Client, NewShareLink, ShareLink, ShareOptions};
use eggs_proto::limits::SHARE_LINK_LIFETIME_MAX;
use eggs_proto::{Time, pb};
use eggs_trees::path::escape;
use eggs_trees::{About, ClusterPath, DirectoryPaths, times};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::args::{AtArg, JsonFlag, typed_path};
use crate::context::{CommandContext, failure};
use crate::failure::{CommandFailure, Outcome};
use crate::output::{extend, json_time, table, warn, with_path};
use crate::roles::state;

/// Print a link that shows a file or a directory without a login
///
/// The link is served on the dashboard's port. It shows the file or directory as it is at each visit, or as
/// it was with --at, and nothing else. The page of a directory shows your user name. A link works only while
/// you yourself may read its target, and cannot be printed again. Example: eggsctl share /lab/results --for
/// 7d
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct ShareArgs {
    #[command(subcommand)]
    command: Option<ShareCommand>,
    /// The file or directory
    #[arg(value_name = "PATH", required = true)]
    // The path is parsed after clap has run, so that `--password mine /a` gets the error from
    // `typed_password` instead of an error about the path.
    path: Option<OsString>,
    /// How long the link works, or until when: 12h, 30d, 2027-06-30; at most 366d
    #[arg(long = "for", visible_alias = "expires", value_name = "TIME", value_parser = lifetime, default_value = "7d")]
    lasts: Duration,
    #[command(flatten)]
    at: AtArg,
    /// Protect the link with a random password, and print the password
    #[arg(long)]
    password: bool,
    /// Catches a password that was typed after --password, which clap would otherwise treat as a subcommand.
    #[arg(hide = true, value_name = "VALUE", value_parser = typed_password)]
    typed_password: Option<String>,
    /// The address at which others reach the dashboard, or the URL of the port for links, as in
    /// https://files.example.org [default: the address of a registry host]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    address: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Subcommand)]
enum ShareCommand {
    /// List your links, and the links in directories that you administer
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Revoke a link. Downloads in progress end within ten seconds
    #[command(visible_aliases = ["remove", "revoke"])]
    Rm {
        /// The id, as `eggsctl share ls` prints it, or a path to revoke all links to that path
        #[arg(value_name = "ID")]
        id: String,
    },
}

fn is_url(address: &str) -> bool {
    address.starts_with("http://") || address.starts_with("https://")
}

fn address(text: &str) -> Result<String, String> {
    if is_url(text) {
        Ok(text.trim_end_matches('/').to_owned())
    } else {
        eggs_daemon::args::advertised_address(text)
    }
}

fn shared_path(typed: &OsStr) -> Outcome<ClusterPath> {
    typed_path(typed).map_err(|why| {
        CommandFailure::Usage(format!("invalid path '{}': {why}", escape(typed.as_encoded_bytes())))
    })
}

fn typed_password(_: &str) -> Result<String, &'static str> {
    Err("share takes one path, and --password takes no value: the password is random")
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetimes = Duration::from_secs(1)..=SHARE_LINK_LIFETIME_MAX;
    let lifetime = Some(crate::moment::typed_lifetime(text)?).filter(|lifetime| lifetimes.contains(lifetime));
    lifetime.ok_or_else(|| "must be from 1s to 366d".to_owned())
}

impl ShareArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let path = self.path.as_deref().map(shared_path).transpose()?;
        let client = context.client().await?;
        match (&self.command, &path) {
            (Some(ShareCommand::Ls { json }), _) => list(context, client, *json).await,
            (Some(ShareCommand::Rm { id }), _) => revoke(client, id).await,
            (None, Some(path)) => self.make(context, client, path).await,
            (None, None) => Err(CommandFailure::Usage("a path is expected".to_owned())),
        }
    }

    async fn make(&self, context: &CommandContext, client: &Client, path: &ClusterPath) -> Outcome {
        let address = match &self.address {
            Some(address) => address.clone(),
            None => dashboard_address(client).await?,
        };
        let at = self.at.time(client, std::slice::from_ref(path)).await?;
        let options = ShareOptions::default().lifetime(self.lasts).at(at).password(self.password);
        let NewShareLink { link, route, password, kept_until, .. } =
            client.share(path, options).await.about(path)?;
        let url =
            if is_url(&address) { format!("{address}{route}") } else { format!("https://{address}{route}") };
        if let Some(until) = kept_until {
            warn(&format!(
                "the shared version may be removed from history before the link expires, as early as {}: create a snapshot with the same --at, and share that",
                local(until)
            ));
        }
        if self.json.json {
            let mut document = document(&link, Some(true));
            extend(&mut document, json!({ "url": url, "password": password }));
            return context.out.json(&document);
        }
        context.out.line(url)?;
        let mut needed = "this link";
        if let Some(password) = password {
            context.out.line(format!("password: {password}"))?;
            needed = "this link and its password";
        }
        context.out.flush()?;
        context.out.remark(format_args!(
            "anyone with {needed} can read it until {}; `eggsctl share rm {}` revokes it",
            local(link.expires_at),
            link.id
        ));
        if !is_url(&address) && eggs_proto::address::is_local(&address) {
            warn(
                "only this machine can reach that address. Never point a tunnel at it, because anyone using the tunnel would be an admin: start the cluster with a port that serves only links, as in `eggsctl up --links-listen 127.0.0.1:8080`, and use that port",
            );
        }
        Ok(())
    }
}

/// Returns the dashboard address to put in a link. Prefers the address that a registry host advertises,
/// because other users are more likely to reach it than the address that this client was given.
async fn dashboard_address(client: &Client) -> Outcome<String> {
    let stores = client.cluster_map().await?.stores.into_iter();
    let registries = stores.filter(|store| store.kind() == pb::StoreKind::StoreShuckle);
    let advertised = registries.min_by_key(|store| !store.alive).map(|store| store.address);
    let address = advertised.or_else(|| client.options().shuckle.first().cloned());
    address.ok_or_else(|| {
        CommandFailure::Usage("the dashboard's address is not known: specify --address".to_owned())
    })
}

/// Revokes the link with the id `typed`, or all links to the path `typed`.
async fn revoke(client: &Client, typed: &str) -> Outcome {
    let Some(path) = typed_path(typed.as_ref()).ok().filter(|_| typed.contains(['/', '.'])) else {
        return client.revoke_share_link(typed).await.map_err(|error| failure(typed, error));
    };
    let mut links = DirectoryPaths::new(client).of_share_links(client.share_links().await?).await?;
    links.retain(|(link, _)| link.path == path.as_bytes());
    if links.is_empty() {
        return Err(CommandFailure::refused(
            path,
            "no link shows this path; `eggsctl share ls` lists the links",
        ));
    }
    for (link, _) in links {
        client.revoke_share_link(&link.id).await.about(&path)?;
    }
    Ok(())
}

async fn list(context: &CommandContext, client: &Client, json: JsonFlag) -> Outcome {
    let links = DirectoryPaths::new(client).of_share_links(client.share_links().await?).await?;
    if json.json {
        let documents = links.iter().map(|(link, is_found)| document(link, *is_found));
        return context.out.json(&documents.collect::<Value>());
    }
    if links.is_empty() {
        return context.out.line("no links");
    }
    let rows = links.into_iter().map(|(link, is_found)| {
        let user = link.user.unwrap_or_else(|| "-".to_owned());
        let shows = link.at.map_or_else(|| "now".to_owned(), local);
        [link.id, user, local(link.expires_at), shows, state(is_found, true).to_owned(), escape(&link.path)]
    });
    context.out.line(table(["ID", "BY", "UNTIL", "SHOWS", "STATE", "PATH"], &[], rows))
}

fn local(time: Time) -> String {
    times::local(time, &TimeZone::system())
}

fn document(link: &ShareLink, is_found: Option<bool>) -> Value {
    let fields = json!({
        "id": link.id,
        "user": link.user,
        "found": is_found,
        "at": link.at.and_then(json_time),
        "made_at": json_time(link.made_at),
        "expires_at": json_time(link.expires_at),
    });
    with_path(&link.path, fields)
}
