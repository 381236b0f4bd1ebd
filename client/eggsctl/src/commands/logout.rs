//! `logout`: removes the login of this user.

use std::io::ErrorKind;

use clap::Args;
use eggs_client::Login;

use crate::context::Context;
use crate::failure::{Failure, Outcome};

/// Remove the login that `eggsctl login` has saved
///
/// Running programs keep their access. `eggsctl user rm` revokes a login permanently.
#[derive(Debug, Args)]
pub struct Logout {}

impl Logout {
    pub async fn run(self, context: &Context) -> Outcome {
        let Some(file) = Login::file() else { return Ok(()) };
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                context.out.remark("you were not logged in");
                Ok(())
            }
            removed => removed.map_err(|error| Failure::io(file.display(), &error)),
        }
    }
}
