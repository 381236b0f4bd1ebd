//! `login`: saves the user's login, with which commands and programs authenticate to a closed cluster.

use clap::Args;
use eggs_client::{Client, UserRole};

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::prompt;

/// Log in to a cluster
///
/// Takes the line that `eggsctl user add` printed for you. The line also contains the cluster's address: your
/// commands then use that cluster, unless --shuckle or EGGS_SHUCKLE names another. The login is saved in
/// ~/.config/eggsfs/login, or in the file that EGGS_LOGIN_FILE names, and replaces any login saved there. If
/// the cluster is reachable at the address in --shuckle or EGGS_SHUCKLE, such as a forwarded port, that
/// address is saved with the login too.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// The login line. If omitted, it is read from standard input, which keeps it out of your shell's history
    #[arg(value_name = "LINE")]
    line: Option<String>,
}

impl LoginArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let question =
            "Paste the line that `eggsctl user add` has printed, then press Enter (it is not shown):";
        let line = match self.line {
            Some(line) => line,
            None => prompt::pasted(question).await?,
        };
        let mut login = eggs_client::Login::parse(&line)?;
        let file = eggs_client::Login::file();
        let file = file.ok_or_else(|| {
            CommandFailure::Usage("HOME is not set: set EGGS_LOGIN_FILE to the file for the login".to_owned())
        })?;
        let named = context.global.named().unwrap_or_default();
        let new: Vec<String> =
            named.iter().filter(|address| !login.addresses.contains(address)).cloned().collect();
        let role = if new.is_empty() {
            role_at(context, &login, &login.addresses).await?
        } else {
            match role_at(context, &login, named).await {
                Ok(role) => {
                    login.addresses.splice(..0, new);
                    role
                }
                // EGGS_SHUCKLE may still name a previously used cluster, so fall back to the login's own
                // addresses.
                Err(there) => {
                    let role = role_at(context, &login, &login.addresses).await;
                    role.inspect_err(|_| there.print(context.out.command))?
                }
            }
        };
        login.save(&file)?;
        let addresses = login.addresses.join(", ");
        let is_unclear = context.out.is_terminal() && role == "none";
        let role = if is_unclear { "with access to granted directories only" } else { role };
        context.out.line(format_args!("logged in as {} ({role}) at {addresses}", login.name))
    }
}

/// Connects to `addresses` with `login`, and returns the name of the role that the cluster grants.
async fn role_at(
    context: &CommandContext,
    login: &eggs_client::Login,
    addresses: &[String],
) -> Outcome<&'static str> {
    let mut login = login.clone();
    let timeout = context.global.timeout();
    login.addresses = addresses.to_vec();
    let connecting = Client::builder().login(login).timeout(timeout).connect();
    let client = context.with_waiting_message(addresses, timeout, connecting).await;
    // A successful connection does not prove that the login is valid, because an open cluster accepts every
    // client.
    let client = client?;
    let name = |role: UserRole| if role == UserRole::Unknown { "none" } else { role.name() };
    client.role().map(name).ok_or_else(|| {
        let why = "permission denied: the cluster does not accept this login, which may have expired; ask an admin for a new one";
        CommandFailure::refused("", why)
    })
}
