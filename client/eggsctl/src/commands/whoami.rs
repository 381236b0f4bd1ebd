//! `whoami`: prints the identity under which the cluster knows this user.

use clap::Args;
use serde_json::json;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;

/// Print your name and role, as the cluster knows them
///
/// Without a login you are `local user` if you run the cluster on this host, and `daemon` if EGGS_SECRET_FILE
/// has its secret.
#[derive(Debug, Args)]
pub struct WhoamiArgs {
    #[command(flatten)]
    json: JsonFlag,
}

impl WhoamiArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let identity = client.whoami().await?;
        let cluster = client.cluster_id().to_string();
        if self.json.json {
            let (name, role) = identity.map(|known| (known.name, known.role)).unzip();
            return context
                .out
                .json(&json!({ "name": name, "role": role, "closed": role.is_some(), "cluster": cluster }));
        }
        if client.is_limited() {
            context.out.remark("you have no role in the cluster; `eggsctl grants` lists your directories");
        }
        let at = client.options().shuckle.join(", ");
        context.out.line(match identity {
            Some(known) => format!("{} ({}) at {at}", known.name, known.role),
            None => format!("anonymous: the cluster at {at} is open, and does not identify users"),
        })
    }
}
