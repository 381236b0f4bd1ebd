//! `logout`: removes the login of this user.

use std::io::ErrorKind;

use clap::Args;
use eggs_client::Login;

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

/// Remove the login that `eggsctl login` has saved
///
/// Running programs keep their access. `eggsctl user rm` revokes a login permanently.
#[derive(Debug, Args)]
pub struct LogoutArgs {}

impl LogoutArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let Some(file) = Login::file() else { return Ok(()) };
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                context.out.remark("you were not logged in");
                Ok(())
            }
            removed => removed.map_err(|error| CommandFailure::io(file.display(), &error)),
        }
    }
}
