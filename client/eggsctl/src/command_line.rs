//! The top-level command line, with the list of all commands. Only `main` and `absolute_paths` import this module.

mod guesses;
mod short_help;

use std::ffi::OsString;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use eggs_daemon::config::{self, ConfigError};
use futures_util::future::LocalBoxFuture;

use crate::commands;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::global::Global;
use crate::output::complain;
use crate::{moment, terminal};

/// EggsFS: a filesystem spread over many disks.
///
/// `eggsctl up` runs a whole cluster in one process. The other commands use that cluster, or the one that
/// --shuckle (or EGGS_SHUCKLE) names. A path in the cluster is written /path or eggs:/path. A path in a mount
/// works too.
#[derive(Debug, Parser)]
#[command(
    name = "eggsctl",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    propagate_version = true,
    max_term_width = 100,
    after_help = "Exit codes: 0 success; 1 refused, or something was found; 2 usage error; 3 no cluster responded in time.\nNames can contain any bytes: they are escaped on a terminal, and raw in a pipe. In JSON, names that are not\nUTF-8 have their bytes in `name_hex` next to `name`; inodes are hexadecimal strings; times are\nnanoseconds since 1970 (`…_ns`) and RFC 3339."
)]
pub struct EggsctlCli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Parses the arguments, and exits after printing help or a usage error. `mount` and `up` also read settings
/// from a file and from environment variables. An error in those settings is returned with the name of its
/// command.
pub fn parse(arguments: &mut Vec<OsString>) -> Result<EggsctlCli, (&'static str, ConfigError)> {
    let cli = short_help::try_parse(arguments).or_else(|error| guesses::retry(arguments, error));
    let cli = cli.unwrap_or_else(|error| exit_with(&error));
    // A background process gets its arguments from the process that the user has started.
    let is_typed = match &cli.command {
        Command::Mount(mount) => mount.is_typed(),
        Command::Up(up) => up.is_typed(),
        _ => true,
    };
    if is_typed && arguments.iter().any(|argument| moment::bare_minutes(argument).is_some()) {
        let command = EggsctlCli::command();
        if let Ok(given) = command.clone().try_get_matches_from(&*arguments) {
            moment::note_minutes(&command, &given);
        }
    }
    let (name, prefix) = match &cli.command {
        Command::Mount(_) if is_typed => ("mount", "EGGS_MOUNT_"),
        Command::Up(_) if is_typed => ("up", "EGGS_UP_"),
        _ => return Ok(cli),
    };
    let mut all = EggsctlCli::command();
    let given = all.try_get_matches_from_mut(&*arguments).unwrap_or_else(|error| error.exit());
    let at = arguments.iter().skip(1).position(|argument| argument == name);
    if let (Some(command), Some(given), Some(at)) =
        (all.find_subcommand(name), given.subcommand_matches(name), at)
    {
        let more = config::as_arguments(command, given, prefix, &|name| std::env::var_os(name));
        let more = more.map_err(|error| (name, error))?;
        arguments.splice(at + 2..at + 2, more);
    }
    let given = all.get_matches_from(&*arguments);
    let mut cli = EggsctlCli::from_arg_matches(&given).unwrap_or_else(|error| error.exit());
    if let (Command::Up(up), Some(given)) = (&mut cli.command, given.subcommand_matches(name)) {
        up.note_defaults(given);
    }
    Ok(cli)
}

/// Prints help or a usage error, and exits. Unlike clap, this wraps the long lines of an error.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let wrapped = terminal::wrap(&text, terminal::width(std::io::stderr()), 7);
    if !error.use_stderr() || wrapped == text {
        error.exit();
    }
    complain(wrapped.trim_end());
    std::process::exit(error.exit_code())
}

macro_rules! commands {
    ($($heading:literal { $($(#[$doc:meta])* $variant:ident($module:ident::$args:ident) = $name:literal;)* })*) => {
        /// The headings of `eggsctl -h`, each with the names of its commands.
        const HEADINGS: &[(&str, &[&str])] = &[$(($heading, &[$($name),*]),)*];

        /// One variant per command, in the order of the help.
        #[derive(Debug, Subcommand)]
        pub enum Command {
            $($($(#[$doc])* #[command(name = $name)] $variant(commands::$module::$args),)*)*
        }

        impl Command {
            /// Returns the command's name, which prefixes its messages.
            pub fn name(&self) -> &'static str {
                match self { $($(Command::$variant(_) => $name,)*)* }
            }

            /// Runs the command. The future is a trait object, because a future that could be any command
            /// would duplicate the code of all commands wherever it is polled or dropped.
            pub fn run(self, context: &CommandContext) -> LocalBoxFuture<'_, Outcome> {
                match self { $($(Command::$variant(command) => Box::pin(command.run(context)),)*)* }
            }
        }
    };
}

commands! {
    "Start" {
        Up(up::UpArgs) = "up";
        #[command(aliases = ["stop"])]
        Down(down::DownArgs) = "down";
        #[command(aliases = ["health"])]
        Status(status::StatusArgs) = "status";
        Doctor(doctor::DoctorArgs) = "doctor";
        Dashboard(dashboard::DashboardCommandArgs) = "dashboard";
        Login(login::LoginArgs) = "login";
        Logout(logout::LogoutArgs) = "logout";
        Whoami(whoami::WhoamiArgs) = "whoami";
    }
    "Files" {
        #[command(aliases = ["list", "dir"])]
        Ls(ls::LsArgs) = "ls";
        Tree(tree::TreeArgs) = "tree";
        #[command(aliases = ["search"])]
        Find(find::FindArgs) = "find";
        Stat(stat::StatArgs) = "stat";
        Cat(cat::CatArgs) = "cat";
        #[command(aliases = ["upload"])]
        Put(put::PutArgs) = "put";
        #[command(aliases = ["download"])]
        Get(get::GetArgs) = "get";
        Sync(sync::SyncArgs) = "sync";
        #[command(aliases = ["copy"])]
        Cp(cp::CpArgs) = "cp";
        #[command(aliases = ["move", "rename"])]
        Mv(mv::MvArgs) = "mv";
        #[command(aliases = ["remove", "delete", "del"])]
        Rm(rm::RmArgs) = "rm";
        Mkdir(mkdir::MkdirArgs) = "mkdir";
        Rmdir(rmdir::RmdirArgs) = "rmdir";
        Ln(ln::LnArgs) = "ln";
        Readlink(readlink::ReadlinkArgs) = "readlink";
        Chmod(chmod::ChmodArgs) = "chmod";
        Chown(chown::ChownArgs) = "chown";
        Touch(touch::TouchArgs) = "touch";
        Publish(publish::PublishArgs) = "publish";
        Checksum(checksum::ChecksumArgs) = "checksum";
    }
    "History" {
        #[command(aliases = ["history", "versions"])]
        Log(log::LogArgs) = "log";
        Diff(diff::DiffArgs) = "diff";
        Watch(watch::WatchArgs) = "watch";
        Undelete(undelete::UndeleteArgs) = "undelete";
        #[command(aliases = ["snapshots", "snap"])]
        Snapshot(snapshot::SnapshotArgs) = "snapshot";
        ObjectLock(object_lock::ObjectLockArgs) = "object-lock";
        Purge(purge::PurgeArgs) = "purge";
        Gc(gc::GcArgs) = "gc";
    }
    "Space" {
        Df(df::DfArgs) = "df";
        Du(du::DuArgs) = "du";
        Quota(quota::QuotaArgs) = "quota";
        Policy(policy::PolicyArgs) = "policy";
        Restripe(restripe::RestripeArgs) = "restripe";
    }
    "Mounts and programs" {
        Mount(mount::MountArgs) = "mount";
        #[command(aliases = ["unmount"])]
        Umount(umount::UmountArgs) = "umount";
        Mounts(mounts::MountsArgs) = "mounts";
        Cache(cache::CacheCommandArgs) = "cache";
        S3(s3::S3Args) = "s3";
        Export(export::ExportArgs) = "export";
        Lock(lock::LockArgs) = "lock";
        Key(key::KeyArgs) = "key";
        Chaos(chaos::ChaosArgs) = "chaos";
    }
    "Access" {
        User(user::UserArgs) = "user";
        Group(group::GroupArgs) = "group";
        Grant(grant::GrantArgs) = "grant";
        Revoke(revoke::RevokeArgs) = "revoke";
        Grants(grants::GrantsArgs) = "grants";
        Share(share::ShareArgs) = "share";
        Close(close::CloseArgs) = "close";
    }
    "Cluster" {
        Host(host::HostCommandArgs) = "host";
        Disk(disk::DiskArgs) = "disk";
        Drain(host::Drain) = "drain";
        Shard(shard::ShardArgs) = "shard";
        Repairs(repairs::RepairsArgs) = "repairs";
        Scrub(scrub::ScrubArgs) = "scrub";
        Backup(backup::BackupArgs) = "backup";
        Restore(restore::RestoreArgs) = "restore";
        Recover(recover::RecoverArgs) = "recover";
    }
    "Diagnose" {
        Top(top::TopArgs) = "top";
        Events(events::EventsArgs) = "events";
        Verify(verify::VerifyArgs) = "verify";
        Why(why::WhyArgs) = "why";
        Fsck(fsck::FsckArgs) = "fsck";
        Txn(txn::TxnArgs) = "txn";
        Bench(bench::BenchArgs) = "bench";
    }
    "Other" {
        #[command(hide = true)]
        Complete(complete::CompleteArgs) = "complete";
        Completions(completions::CompletionsArgs) = "completions";
        Man(man::ManArgs) = "man";
        CreateTestFile(create_test_file::CreateTestFileArgs) = "create-test-file";
    }
}

/// The commands that only describe the files that they are given.
const DESCRIBING: [&str; 12] =
    ["ls", "tree", "find", "stat", "readlink", "log", "diff", "watch", "du", "verify", "why", "grants"];
/// The commands that take paths, apart from those for files, history and space.
const WITH_PATHS: [&str; 10] =
    ["cache", "s3", "export", "lock", "key", "grant", "revoke", "grants", "share", "verify"];

impl Command {
    /// Returns whether this is a long-running service. Services shut down gracefully on a signal and set up
    /// their own logging. Every other command is simply dropped on a signal.
    pub fn is_service(&self) -> bool {
        matches!(self, Command::Up(_) | Command::Mount(_) | Command::Chaos(_))
            || matches!(self, Command::Cache(cache) if cache.serves())
    }

    /// Returns whether the command waits for a cluster on this machine that has not been started yet.
    pub fn waits_for_start(&self) -> bool {
        self.is_service()
            || matches!(self, Command::Status(status) if status.waits())
            || self.is_under(&["Cluster"])
    }

    /// Returns whether the command may take paths in a read-only mount, which can show an earlier time. Such a
    /// command neither changes a file that exists nor hands out its current contents.
    pub fn takes_read_only_mounts(&self) -> bool {
        DESCRIBING.contains(&self.name())
            || matches!(self, Command::Undelete(undelete) if !undelete.replaces())
    }

    /// Returns whether the command, as typed, could create a name in the cluster before it took local paths.
    pub fn may_create(&self) -> bool {
        match self {
            Command::Cp(cp) => !cp.has_relative_operand(),
            Command::Cat(_) | Command::Get(_) | Command::Checksum(_) | Command::Share(_) => false,
            _ => !DESCRIBING.contains(&self.name()),
        }
    }

    /// Returns whether the command's operands can be absolute paths in mounts.
    pub fn takes_paths(&self) -> bool {
        let is_other = matches!(self, Command::Sync(_) | Command::Df(_)) || self.is_service();
        (self.is_under(&["Files", "History", "Space"]) || WITH_PATHS.contains(&self.name())) && !is_other
    }

    /// Returns whether the command succeeds with a path in the cluster whose parent does not exist.
    pub fn accepts_missing_parent(&self) -> bool {
        matches!(self, Command::Mkdir(mkdir) if mkdir.makes_parents())
            || matches!(self, Command::Rm(rm) if rm.ignores_missing())
    }

    fn is_under(&self, headings: &[&str]) -> bool {
        HEADINGS.iter().any(|(heading, names)| headings.contains(heading) && names.contains(&self.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        EggsctlCli::command().debug_assert();
    }

    #[test]
    fn every_group_accepts_both_spellings_of_list_and_remove() {
        let root = EggsctlCli::command();
        let mut groups: Vec<_> = root.get_subcommands().collect();
        while let Some(group) = groups.pop() {
            let find = |name: &str| group.find_subcommand(name).map(clap::Command::get_name);
            assert_eq!(find("ls"), find("list"), "{group}");
            assert_eq!(find("rm"), find("remove"), "{group}");
            groups.extend(group.get_subcommands());
        }
    }

    #[test]
    fn broken_config_file_is_reported_with_its_command_name() {
        let arguments = ["eggsctl", "up", "--config", "/dev/null/none"].map(OsString::from);
        assert_eq!(parse(&mut arguments.to_vec()).unwrap_err().0, "up");
    }

    fn code(arguments: &[&str]) -> i32 {
        match EggsctlCli::try_parse_from(std::iter::once(&"eggsctl").chain(arguments)) {
            Ok(_) => 0,
            Err(error) => error.exit_code(),
        }
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for arguments in [
            &["mkdir"][..],
            &["mkdir", "relative"],
            &["nonsense"],
            &["ls", "--since", "5m", "/"],
            &["ls", "--since", "1/2/3", "--dead", "/"],
            &["ls", "--shuckle", "nowhere", "/"],
            &["ls", "--timeout", "0", "/"],
            &["put", "only-source"],
            &["mv", "/only"],
            &["mkdir", "-m", "99", "/a"],
            &["mkdir", "--no-spread", "/a"],
            &["mkdir", "-p", "--spread", "--no-spread", "/a"],
            &["up", "--replicas", "2"],
            &["shard"],
            &["shard", "replicas", "256"],
            &["shard", "add-replica", "7"],
            &["shard", "move-replica", "7", "a"],
            &["drain"],
            &["host", "join", "eggs-invite-x"],
            &["user"],
            &["user", "role", "ann", "daemon"],
            &["backup", "add", "/disk"],
            &["backup", "verify", "--read", "1"],
            &["backup", "verify", "--read", "101%"],
            &["restore", "--data", "d"],
            &["restore", "s4://b/p"],
            &["restore", "/a", "--at", "nightly"],
            &["chown", "1:", "/a"],
            &["chown", "", "/a"],
            &["chown", "4294967295", "/a"],
            &["chown", "no such user", "/a"],
            &["bench", "--files", "0"],
            &["top", "--interval", "0"],
            &["user", "add", "ann"],
            &["user", "set", "ann"],
            &["user", "set", "ann", "--uid", "7"],
            &["user", "add", "ann", "--gateway", "--role", "reader"],
            &["grant", "ann", "/a", "none"],
            &["s3", "key"],
            &["user", "add", "ann", "--role", "daemon"],
            &["drain", "a", "--undo", "--no-wait", "b"],
            &["undelete"],
            &["undelete", "/a", "--to", "relative"],
            &["policy", "set", "/a"],
            &["policy", "set", "/a", "span=64M:4-2"],
            &["policy", "unset", "/a", "spam"],
            &["policy", "set", "/a", "keep=soon"],
            &["snapshot", "create"],
            &["snapshot", "create", "a", "relative"],
            &["gc"],
            &["gc", "status", "/a"],
            &["checksum", "-a", "md5", "/a"],
            &["verify"],
            &["purge"],
            &["purge", "/a", "--older-than", "1d", "--before", "now"],
            &["disk"],
            &["disk", "drain"],
            &["disk", "drain", "a", "--undo", "--wait"],
            &["disk", "set-flags", "a", "--set", "LOST"],
            &["restripe"],
            &["restripe", "cancel", "0"],
            &["up", "--scrub-period", "1s"],
            &["sync", "only-source"],
            &["sync", "--follow", "eggs:/a", "eggs:/a"],
            &["sync", "--follow", "--source-login", "f", "--at", "1h", "eggs:/a", "eggs:/a"],
            &["sync", "--follow", "--source-login", "f", "--exclude", "x", "eggs:/a", "eggs:/a"],
            &["sync", "--yes", "a", "eggs:/a"],
            &["watch"],
            &["watch", "/a", "--every", "0"],
            &["find", "/", "--name", "[a"],
            &["du", "-s", "-d", "1", "/"],
            &["cat", "--at", "", "/a"],
            &["put", "--at", "10min", "a", "/a"],
            &["log"],
            &["log", "-n", "0", "/a"],
            &["publish", "/a"],
            &["publish", "a", "/a"],
            &["undelete", "/a", "--dry-run", "--json"],
            &["mount"],
            &["mount", "/m", "relative"],
            &["mount", "/m", "--uid", "me"],
            &["umount"],
            &["cache", "warm"],
            &["cache", "drop"],
            &["cache", "drop", "--all", "/a"],
        ] {
            assert_eq!(code(arguments), 2, "{arguments:?}");
        }
    }

    #[test]
    fn valid_arguments_are_accepted() {
        for arguments in [
            &["up", "--data", "d", "--listen", "127.0.0.1:0", "--disks", "3", "--detach"][..],
            &["up", "--replicas", "3", "--read-lease"],
            &["down"],
            &["status", "--shuckle", "a:5000,b:5000,c:5000", "--check"],
            &["shard", "replicas"],
            &["shard", "replicas", "0-15", "crossdir,shuckle", "--json"],
            &["shard", "add-replica", "7", "d", "--no-wait", "--secret-file", "s"],
            &["shard", "remove-replica", "all", "d", "--force"],
            &["shard", "move-replica", "0..255", "a", "d", "--timeout", "10m"],
            &["shard", "transfer-leader", "crossdir", "b"],
            &["drain", "a", "--no-wait"],
            &["drain", "a", "--undo", "--json"],
            &["host", "drain", "a", "--undo", "--json"],
            &["host", "ls", "--json"],
            &["host", "invite", "--secret-file", "s"],
            &["host", "join", "eggs-invite-x", "--secret-file", "s"],
            &["user", "add", "ann", "--role", "writer"],
            &["user", "rm", "ann"],
            &["user", "renew", "ann"],
            &["user", "set", "ann", "--uid", "7", "--gid", "8", "--expires", "never"],
            &["group", "leave", "lab", "ann"],
            &["shard", "set-replicas", "3"],
            &["backup", "now", "--json"],
            &["backup", "verify", "s3://b/p", "--read", "0.5%", "--scratch", "d"],
            &["restore", "/a", "s3://b/p", "az://c/p:CLOUD", "--data", "d", "--at", "2h", "--yes"],
            &["backup", "add", "s3://b/p", "--keep", "30d", "--yes", "--plain"],
            &["user", "ls", "--json"],
            &["login"],
            &["login", "eggs-login-x"],
            &["logout"],
            &["close", "--yes"],
            &["disk", "ls", "--json"],
            &["disk", "drain", "0x12", "/disks/01", "--wait"],
            &["disk", "remove", "12", "--yes"],
            &["disk", "decommission", "12", "--yes"],
            &["disk", "set-flags", "12", "--set", "no_read,NO_WRITE", "--clear", "decommissioned"],
            &["repairs", "--watch"],
            &["scrub", "--json"],
            &["restripe", "/a", "--wait"],
            &["restripe", "ls"],
            &["restripe", "cancel", "3"],
            &["up", "--lost-after", "2min", "--no-rebalance", "--repair-rate", "100"],
            &["hosts"],
            &["mkdir", "-p", "-m", "0750", "/a/b", "/c"],
            &["mkdir", "-p", "--no-spread", "/a"],
            &["ls"],
            &["ls", "-lR", "--json", "/a"],
            &["ls", "--dead", "--since", "5m ago", "--until", "now", "/a"],
            &["ls", "-d", "/a", "--shuckle", "localhost:5000", "--timeout", "2s"],
            &["put", "-r", "a", "b", "/c/"],
            &["put", "-", "/c"],
            &["get", "-r", "/a", "."],
            &["cat", "/a", "-", "--offset", "3", "--length", "9"],
            &["rm", "-rf", "/a"],
            &["undelete", "/a"],
            &["undelete", "-r", "/a", "--at", "5m ago", "--to", "/b", "--json"],
            &["purge", "/a", "--older-than", "30d", "--yes", "--json"],
            &["purge", "/", "--before", "2026-01-01"],
            &["ls", "--dead", "--deleted", "/a"],
            &["ls", "--deleted", "--since", "5m ago", "/a"],
            &["ln", "-s", "target", "/link"],
            &["policy", "get", "/a"],
            &["policy", "set", "/a", "span=64K:mirror3,64M:4+2", "stripe=1M", "--json"],
            &["policy", "unset", "/a", "span", "all"],
            &["policy", "set", "/a", "keep=30d", "versions=100", "daily=7", "weekly=5", "--now"],
            &["policy", "set", "/a", "snapshot=30d,5v"],
            &["policy", "unset", "/a", "keep", "snapshot"],
            &["snapshot", "create", "before", "/a", "--for", "7d", "--at", "10min"],
            &["snapshot", "ls", "--json"],
            &["snapshot", "rm", "before"],
            &["snapshot", "rm", "daily-2026-12-22", "inode", "0x1ee0000000000002"],
            &["gc", "run", "--dry-run", "--json", "/a"],
            &["gc", "pause"],
            &["checksum", "-a", "blake3", "/a", "/b", "--json"],
            &["verify", "-r", "/", "--report=false", "--json"],
            &["why", "/a", "--offset", "3", "--length", "9", "--json"],
            &["txn", "list", "--json"],
            &["complete", "--", "eggsctl ls --he", "--he"],
            &["complete", "--", "eggsctl ls ", ""],
            &["completions", "bash"],
            &["man", "/tmp/x"],
            &["ls", "-lh", "--sort", "size", "-r", "/logs/*.gz"],
            &["du", "-sh", "/a"],
            &["du", "-h", "-d", "1"],
            &["df", "-h"],
            &["tree", "-L", "2", "/a"],
            &["find", "/a", "--name", "*.gz", "--min-size", "1M", "--type", "f", "-0"],
            &["rm", "-i", "--glob", "/a/*"],
            &["sync", "a/", "eggs:/b", "--delete", "--exclude", "*.tmp", "--dry-run"],
            &["sync", "eggs:/b", "a", "--checksum", "--bwlimit", "10M", "--json"],
            &["ls", "--at", "10min", "/a"],
            &["stat", "--at", "yesterday 18:00", "/a"],
            &["cat", "--offset", "1M", "--length", "4K", "/a"],
            &["why", "--offset", "1M", "--length", "4K", "/a"],
            &["bench", "--files", "10k"],
            &["quota", "set", "/a", "--files", "1M", "--bytes", "unlimited"],
            &["user", "set", "ann", "--expires", "2200-06-30"],
            &["cat", "--at", "2026-12-01", "/a"],
            &["get", "--at", "2h30m", "-r", "/a", "b"],
            &["cp", "--at", "monday", "/a", "/a"],
            &["sync", "--at", "today 9:00", "eggs:/a", "b"],
            &["find", "--at", "2026-12-01 18:00", "/a", "--older", "1960-01-01"],
            &["tree", "--at", "2026-12-01T18:00:00Z"],
            &["du", "--at", "now", "/a"],
            &["checksum", "--at", "1700000000000000000", "/a"],
            &["log", "-n", "5", "-h", "/a", "--json"],
            &["log", "--at", "2h", "/a"],
            &["watch", "/a", "--from", "2h", "--cursor", "c", "--json", "--", "wc", "-l"],
            &["sync", "--follow", "--source-login", "f", "--every", "1min", "--yes", "eggs:/a", "eggs:/a"],
            &["publish", "/new", "/a"],
            &["undelete", "-r", "/a", "--at", "5min", "--copy", "--dry-run"],
            &["touch", "-d", "1969-07-20", "/a"],
            &["mount", "m"],
            &[
                "mount",
                "/m",
                "/a",
                "--at",
                "yesterday",
                "--read-only",
                "--allow-other",
                "--uid",
                "0",
                "--gid",
                "7",
            ],
            &["mount", "/m", "--foreground", "--meta-ttl", "0", "--grace", "2min"],
            &["umount", "--lazy", "/m", "n"],
            &["mounts", "--json"],
            &["mounts", "--here"],
            &["mount", "/m", "--cache-size", "500G", "--cache", "all", "--prune-every", "never", "--offline"],
            &["cache", "ls"],
            &["cache", "drop", "--all"],
        ] {
            assert_eq!(code(arguments), 0, "{arguments:?}");
        }
    }
}
