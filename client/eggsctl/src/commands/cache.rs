//! `cache`: manages the cache of file contents on this host's disk.

mod serve;

use std::io;

use clap::{Args, Subcommand};
use eggs_client::{CacheSettings, CacheUsage, Pruned};
use eggs_trees::{CacheAction, CacheTotals, ClusterPath, Event, glob, times};
use serde_json::json;

use crate::args::{self, AtArg, JsonFlag};
use crate::cache::{CacheArgs, CacheDir};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{count, percent, size, with_path};

/// Show, fill and empty the cache on this host's disk
///
/// The cache is created by a mount, by `cache set` or by `cache warm`. From then on, all commands of this
/// user read from it and add to it. They locate it through EGGS_CACHE_DIR. The cache survives restarts, and
/// may be deleted at any time.
#[derive(Debug, Args)]
pub struct CacheCommandArgs {
    #[command(subcommand)]
    command: CacheCommand,
}

#[derive(Debug, Subcommand)]
enum CacheCommand {
    /// Print how full the cache is; with paths, how much of each file is cached
    #[command(visible_alias = "list")]
    Ls(CacheFilesArgs),
    /// Create the cache, or change its settings
    Set {
        #[command(flatten)]
        settings: CacheArgs,
        #[command(flatten)]
        place: CacheLocationArgs,
    },
    /// Read files and directories into the cache
    #[command(mut_arg("paths", |paths| paths.required(true)))]
    Warm(CacheFilesArgs),
    /// Remove files and directories from the cache, not from the cluster
    #[command(visible_aliases = ["rm", "remove"])]
    Drop {
        /// Remove everything, for all clusters
        #[arg(long, required_unless_present = "paths", conflicts_with = "paths")]
        all: bool,
        #[command(flatten)]
        files: CacheFilesArgs,
    },
    /// Remove data that has not been read for a long time, or that exceeds the size limit
    Prune(CacheLocationArgs),
    Serve(serve::CacheServeArgs),
    Token(serve::CacheTokenArgs),
}

#[derive(Debug, Args)]
struct CacheLocationArgs {
    #[command(flatten)]
    directory: CacheDir,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Args)]
struct CacheFilesArgs {
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    place: CacheLocationArgs,
    /// Files and directories of the cluster
    #[arg(value_name = "PATH", value_parser = args::path())]
    paths: Vec<ClusterPath>,
}

impl CacheCommandArgs {
    pub fn serves(&self) -> bool {
        matches!(self.command, CacheCommand::Serve(_))
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            CacheCommand::Ls(files) if files.paths.is_empty() => files.place.show(context),
            CacheCommand::Ls(files) => files.visit(context, CacheAction::Look).await,
            CacheCommand::Set { settings, place } => {
                place.checked(place.open(settings.settings())?.prune())?;
                place.show(context)
            }
            CacheCommand::Warm(files) => {
                files.place.open(CacheSettings::default())?;
                files.visit(context, CacheAction::Warm).await
            }
            CacheCommand::Drop { all: true, files } => {
                files.place.removed(context, files.place.cache().clear())
            }
            CacheCommand::Drop { files, .. } => files.visit(context, CacheAction::Drop).await,
            CacheCommand::Prune(place) => place.removed(context, place.cache().prune()),
            CacheCommand::Serve(serve) => Box::pin(serve.run(context)).await,
            CacheCommand::Token(token) => token.run(context).await,
        }
    }
}

impl CacheLocationArgs {
    fn cache(&self) -> eggs_client::Cache {
        eggs_client::Cache::existing(self.directory.path())
    }

    fn open(&self, settings: CacheSettings) -> Outcome<eggs_client::Cache> {
        self.checked(eggs_client::Cache::open(self.directory.path(), settings))
    }

    fn checked<T>(&self, result: io::Result<T>) -> Outcome<T> {
        let directory = self.directory.path();
        result.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => CommandFailure::refused(
                directory.display(),
                "there is no cache; `eggsctl cache set` creates one",
            ),
            _ => CommandFailure::io(directory.display(), &error),
        })
    }

    fn show(&self, context: &CommandContext) -> Outcome {
        let directory = self.directory.path();
        let usage = self.checked(self.cache().usage())?;
        let CacheUsage { size: limit, ttl, flash, used, capacity, .. } = usage;
        if self.json.json {
            return context.out.json(&json!({
                "directory": directory.to_string_lossy(),
                "used_bytes": used,
                "capacity_bytes": capacity,
                "size_bytes": limit,
                "ttl_seconds": ttl.as_secs(),
                "cache": if flash { "all" } else { "slow" },
            }));
        }
        let why = if capacity == limit { "" } else { ", reduced to leave a tenth of its disk free" };
        let which = if flash { "all contents" } else { "contents that are not on flash" };
        context.out.line(format_args!(
            "{}: {} of {}{why}",
            directory.display(),
            size(used),
            size(capacity)
        ))?;
        context
            .out
            .line(format_args!("keeps {which}, for {} after their last use", times::duration_text(ttl)))
    }

    fn removed(&self, context: &CommandContext, pruned: io::Result<Pruned>) -> Outcome {
        let Pruned { removed_bytes, left_bytes, .. } = self.checked(pruned)?;
        if self.json.json {
            context.out.json(&json!({ "freed_bytes": removed_bytes, "used_bytes": left_bytes }))
        } else {
            context.out.line(format_args!("{} freed, {} left", size(removed_bytes), size(left_bytes)))
        }
    }
}

impl CacheFilesArgs {
    async fn visit(&self, context: &CommandContext, action: CacheAction) -> Outcome {
        let cache = self.place.cache();
        let json = self.place.json.json;
        let usage = self.place.checked(cache.usage())?;
        context.use_cache(cache);
        let view = self.at.view(context, &self.paths).await?;
        let paths = glob::expand(&view, &self.paths).await?;
        let trees = context.printing(view.client(), move |out, event| match event {
            Event::Cached { path, cached } if action == CacheAction::Look && json => {
                let fields = json!({ "cacheable_bytes": cached.cacheable, "cached_bytes": cached.cached });
                out.json_row(&with_path(&path.to_bytes(), fields))
            }
            Event::Cached { path, cached } if action == CacheAction::Look => {
                let share = percent(cached.cached, cached.cacheable);
                let bytes = size(cached.cached);
                out.named_line(&format!("{share:>5} {bytes:>10}  "), &path.to_bytes(), None, b"")
            }
            _ => Ok(()),
        });
        let (progress, shown) = crate::progress::start();
        let sum = context.out.summary(trees.progress(&progress).cache(&view, &paths, action).await)?;
        drop(shown);
        if action == CacheAction::Warm && sum.cacheable_bytes > usage.capacity {
            context.out.refuse(&CommandFailure::refused(
                "",
                format!("only {} fit into the cache", size(usage.capacity)),
            ));
        } else if action == CacheAction::Warm && sum.cacheable_bytes == 0 && sum.bytes > 0 && !usage.flash {
            context.out.remark("contents on flash are cached only after `eggsctl cache set --cache all`");
        }
        match action {
            CacheAction::Look if json => context.out.json_end(),
            _ if json => context.out.json(&json!({
                "files": sum.files,
                "bytes": sum.bytes,
                "cacheable_bytes": sum.cacheable_bytes,
                "cached_bytes": sum.cached_bytes,
                "freed_bytes": sum.freed_bytes,
            })),
            _ => context.out.line(last_line(&sum, action)),
        }
    }
}

fn last_line(sum: &CacheTotals, action: CacheAction) -> String {
    let files = count(sum.files, "file", "files");
    match action {
        CacheAction::Drop => format!("{files}, {} freed", size(sum.freed_bytes)),
        _ => format!("{files}, {} of {} cached", size(sum.cached_bytes), size(sum.bytes)),
    }
}
