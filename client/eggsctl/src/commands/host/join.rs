//! Commands that set up a machine as a host: `host init` and `host invite` on the first machine, and
//! `host join` or `host replace` on the other machines.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::Args;
use eggs_client::Invitation;
use eggs_daemon::args::host_name;
use eggs_setup::{Disk, Host, Joined};
use eggs_trees::path::quoted;

use crate::args::SecretArgs;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{complain, count};
use crate::prompt;
use crate::tables::{self, close_advice};

#[derive(Debug, Args)]
struct MachineArgs {
    /// The directory of a disk, ideally the mount point of a dedicated file system, as in /disks/0 or
    /// /disks/0:HDD. Can be repeated, or followed by several disks. The default class is FLASH
    #[arg(long, value_name = "PATH[:CLASS]", required = true, num_args = 1..)]
    disk: Vec<Disk>,
    /// The name or address at which other hosts and clients reach this host
    /// [default: its name if that leads here, else its address]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<String>,
    /// Run a single service, eggs-host, on port 5000, instead of five services
    #[arg(long)]
    one_process: bool,
    /// Show the files that would be written, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct HostNameArg {
    /// The name of this host in the cluster [default: the system's host name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    name: Option<String>,
}

#[derive(Debug, Args)]
struct InvitationArg {
    /// The invitation line printed by `eggsctl host init` or `host invite`. If omitted, it is read from
    /// standard input, which keeps it out of your shell's history
    #[arg(value_name = "LINE")]
    line: Option<String>,
}

#[derive(Debug, Args)]
pub struct HostInit {
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    named: HostNameArg,
    /// How many hosts have a copy of all metadata: 1, 3 or 5. The cluster becomes available once it has that
    /// many hosts. The number can be raised later, but not lowered
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = crate::args::replicas)]
    replicas: u32,
}

#[derive(Debug, Args)]
pub struct HostInvite {
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("disk", |disk| disk.required(false).required_unless_present("secret_file")))]
pub struct HostJoin {
    #[command(flatten)]
    invited: InvitationArg,
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    named: HostNameArg,
    /// Only write the cluster's secret to this new file, for services that you set up yourself
    #[arg(long, value_name = "FILE", conflicts_with_all = ["MachineArgs", "HostNameArg"])]
    secret_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct HostReplace {
    /// The lost host. This machine takes over its name
    #[arg(value_name = "NAME", value_parser = host_name)]
    name: String,
    #[command(flatten)]
    invited: InvitationArg,
    #[command(flatten)]
    machine: MachineArgs,
}

impl MachineArgs {
    fn host(&self, name: Option<String>) -> Host {
        tables::name_missing(&self.disk);
        let mut host = Host::default();
        (host.name, host.advertise) = (name, self.advertise.clone());
        (host.disks, host.one_process) = (self.disk.clone(), self.one_process);
        host
    }
}

impl InvitationArg {
    async fn read(self) -> Outcome<Invitation> {
        let line = match self.line {
            Some(line) => line,
            None => prompt::pasted("Paste the invitation line, then press Enter (it is not shown):").await?,
        };
        Ok(Invitation::parse(&line)?)
    }
}

impl HostInit {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let host = self.machine.host(self.named.name);
        if self.machine.dry_run {
            return context.out.line(host.plan_init(self.replicas)?);
        }
        let joined = tables::setup(context).init(&host, self.replicas).await?;
        context.out.line(what_comes_next(&joined))
    }
}

impl HostInvite {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let invitation = client.invite_host().await?;
        context.out.line(invitation.to_line())?;
        context.out.flush()?;
        if !client.is_closed() {
            complain(&close_advice(&context.global.shuckle()));
        }
        if io::stdout().is_terminal() {
            complain(
                "This line lets one host join, within an hour. Run on that host: eggsctl host join LINE --disk PATH…",
            );
        }
        Ok(())
    }
}

impl HostJoin {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (invitation, host) = (self.invited.read().await?, self.machine.host(self.named.name));
        if let Some(path) = &self.secret_file {
            let timeout = context.global.timeout();
            let accepting = eggs_setup::accept(&invitation, path, timeout);
            let cluster = context.with_waiting_message(&invitation.addresses, timeout, accepting).await?;
            return context.out.line(next_steps(&cluster.to_string(), path, &invitation.addresses));
        }
        if self.machine.dry_run {
            return context.out.line(host.plan_join(&invitation)?);
        }
        let joined = tables::setup(context).join(&host, &invitation).await?;
        context.out.line(what_comes_next(&joined))
    }
}

impl HostReplace {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (invitation, host) = (self.invited.read().await?, self.machine.host(Some(self.name.clone())));
        if self.machine.dry_run {
            context.out.line(host.plan_join(&invitation)?)?;
            return context.out.line(format_args!(
                "would remove the lost disks of {}, and rebuild their blocks",
                self.name
            ));
        }
        let joined = tables::setup(context).replace(&host, &invitation).await?;
        let Joined { name, address, .. } = joined;
        context.out.sentence(format_args!("{name} is replaced by this machine, at {address}, and the cluster is healthy\nnever start the old machine with its data again"))
    }
}

fn what_comes_next(joined: &Joined) -> String {
    let Joined { name, address, cluster, .. } = joined;
    let mut lines = vec![format!("{name} is a host of cluster {cluster}, at {address}")];
    lines.extend(joined.login.iter().map(|login| format!("you are logged in as {login} (admin)")));
    let hosts = count(joined.hosts_missing as u64, "more host", "more hosts");
    if joined.login.is_some() || !joined.invitations.is_empty() {
        lines.push(
            "keep a copy of /var/lib/eggsfs/secret in a safe place: anyone who has it has full access"
                .to_owned(),
        );
    }
    if !joined.invitations.is_empty() {
        lines.push(format!("next, on {hosts}, with their own disks; each line works once, within an hour:"));
        let join = |line: &Invitation| format!("  eggsctl host join {} --disk PATH…", line.to_line());
        lines.extend(joined.invitations.iter().map(join));
    } else if joined.hosts_missing > 0 {
        lines.push(format!(
            "next: the cluster is waiting for {hosts}. `eggsctl host invite` prints an invitation for one host"
        ));
    } else if joined.disks < 2 {
        lines.push(
            "next: files need two drives to survive the loss of one: `eggsctl disk add PATH`".to_owned(),
        );
    } else {
        lines.push(
            "next: `eggsctl status`, and `eggsctl user add NAME --role writer` for each person and program"
                .to_owned(),
        );
    }
    lines.join("\n")
}

/// Returns the manual setup instructions that are printed after `--secret-file` has fetched only the secret.
fn next_steps(cluster: &str, path: &Path, addresses: &[String]) -> String {
    let file = quoted(path.as_os_str().as_encoded_bytes());
    format!(
        "{file} contains the secret of cluster {cluster}\nnext, on this host:\n  chown eggsfs: {file}\n  in /etc/eggsfs, set `peers` (shuckle.toml) and `shuckle` (the other files) to the addresses of all hosts, including this one; the other hosts: {addresses:?}\n  in each file there, set `listen` and `advertise` to this host's own address\n  start the services"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_next_steps() {
        let addresses = ["eggs1:5000".to_owned(), "eggs2:5000".to_owned()];
        assert_eq!(
            next_steps("07", Path::new("/var/lib/eggsfs/secret"), &addresses),
            "/var/lib/eggsfs/secret contains the secret of cluster 07\n\
             next, on this host:\n  \
               chown eggsfs: /var/lib/eggsfs/secret\n  \
               in /etc/eggsfs, set `peers` (shuckle.toml) and `shuckle` (the other files) to the addresses of all hosts, including this one; the other hosts: [\"eggs1:5000\", \"eggs2:5000\"]\n  \
               in each file there, set `listen` and `advertise` to this host's own address\n  \
               start the services"
        );
    }
}
